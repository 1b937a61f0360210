//! What has been slow in this process during the last hour, for `cairn slow`.
//!
//! Each thread records its slow, large, frequent and failed calls in a [`Journal`]. Every five seconds, the
//! journals and the measurements of the machine are merged into one *slice*, which is kept in its encoded
//! form. [`api::slowness`] derives the causes from the slices.

mod journal;
mod stages;

use std::collections::VecDeque;
use std::time::{Duration, UNIX_EPOCH};

use api::KeyRange;
use api::activity::{GROUPS_PER_REASON, MEMORY, WINDOW, keep_slowest};
use api::cairnpb::request_group::Reason;
use api::cairnpb::{Activity, ProcessActivity, RequestGroup, SlowRequest, SlowResponse};
use parking_lot::Mutex;
use prost::Message as _;
use server::Member;

pub(crate) use self::journal::{EndedCall, Journal};
use crate::load::Load;

/// How many of its slowest requests a slice keeps.
const SLOWEST_PER_SLICE: usize = 10;

/// The most bytes of all slices. An hour fits, unless it is full of slow requests with long keys.
const MAX_BYTES: usize = 2 << 20;

/// If a client does not read its responses, the report names its watch that is furthest behind. At most about
/// this many of its watches are searched.
const VISITED_WATCHES: usize = 1_000;

/// The slices of a process.
#[derive(Default)]
pub(crate) struct History(Mutex<Slices>);

#[derive(Default)]
struct Slices {
    /// The slice that is being filled.
    current: Activity,
    /// When `current` was last brought up to date, on the member's clock.
    measured: Duration,
    /// The completed slices, encoded and oldest first, each with the time of its end on the member's clock.
    past: VecDeque<(Duration, Box<[u8]>)>,
    /// The total size of `past`.
    bytes: usize,
}

impl History {
    /// Brings the current slice up to date. `load` has the journals of all threads.
    pub(crate) fn update(&self, member: &Member, load: &Load) {
        // `find_unread` must run before the slices are locked: it takes locks of shards, whose tasks may be
        // waiting for the lock of the slices.
        let groups = find_unread(member);
        let mut slices = self.0.lock();
        let now = member.now();
        let seconds = now.saturating_sub(std::mem::replace(&mut slices.measured, now)).as_secs_f64();
        let end = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64);
        let machine = Activity { seconds, end, groups, ..server::measure_vitals(member) };
        for activity in load.take_journals().chain([machine]) {
            slices.current.add(activity, SLOWEST_PER_SLICE);
        }
    }

    /// Completes the current slice, and drops the oldest slices while they are too old or all slices exceed
    /// [`MAX_BYTES`].
    pub(crate) fn end_slice(&self, member: &Member, load: &Load) {
        self.update(member, load);
        let slices = &mut *self.0.lock();
        let encoded = std::mem::take(&mut slices.current).encode_to_vec().into_boxed_slice();
        slices.bytes += encoded.len();
        slices.past.push_back((slices.measured, encoded));
        while let Some((end, oldest)) = slices.past.front()
            // `MEMORY` is the time for which slices are kept.
            && (slices.bytes > MAX_BYTES || *end + MEMORY < slices.measured)
        {
            slices.bytes -= oldest.len();
            slices.past.pop_front();
        }
    }

    /// The measurements and the slowest requests of this process, without their causes. Do not call this
    /// function on a shard.
    pub(crate) fn report(&self, member: &Member, load: &Load, request: &SlowRequest) -> SlowResponse {
        self.update(member, load);
        let period = Duration::from_secs(if request.seconds == 0 { 60 } else { request.seconds.into() });
        // The slices are copied, so that the task that completes slices does not wait for the lock during the
        // decoding.
        let (current, past) = {
            let slices = self.0.lock();
            let aged = slices.past.iter().rev().map(|(end, slice)| (slices.measured - *end, slice.clone()));
            (slices.current.clone(), Vec::from_iter(aged.take_while(|(age, _)| *age < period)))
        };
        let past = past.into_iter().map(|(age, slice)| (age, Activity::decode(&*slice).unwrap_or_default()));
        // The slices are summed in windows of the length `WINDOW`, the newest first.
        let mut windows: Vec<Activity> = Vec::new();
        let mut requests = Vec::new();
        for (age, mut slice) in std::iter::once((Duration::ZERO, current)).chain(past) {
            requests.append(&mut slice.slowest);
            let window = (age.as_secs() / WINDOW.as_secs()) as usize;
            windows.resize_with(windows.len().max(window + 1), Activity::default);
            // A window keeps none of the slowest requests, which are collected in `requests`.
            windows[window].add(slice, 0);
        }
        keep_slowest(&mut requests, request.request_limit());

        let name = member.config().duties.name.clone();
        requests.iter_mut().for_each(|request| request.process.clone_from(&name));
        let peers = server::peer_names(member).into_iter();
        let is_replica = member.replication.is_replica();
        let process = ProcessActivity {
            name,
            is_replica,
            has_leader: if is_replica {
                server::replica_lag_reason(member).is_none()
            } else {
                member.raft().leader() != 0
            },
            disconnected: peers
                .filter(|(id, _)| member.active_since(*id).is_none())
                .map(|(_, name)| name)
                .collect(),
            windows,
        };
        SlowResponse { requests, processes: vec![process], ..SlowResponse::default() }
    }
}

/// Finds the connections whose clients do not read their responses, and records in each connection for how
/// long. Returns one entry of the report (a *group*) for each of the few connections that have not read for
/// the longest time.
fn find_unread(member: &Member) -> Vec<RequestGroup> {
    let unread = member.memory().budget().take_unread().into_iter();
    let mut unread =
        Vec::from_iter(unread.filter_map(|(id, seconds)| Some((member.clients.get(id)?, seconds))));
    unread.iter().for_each(|(connection, seconds)| connection.record_unread(*seconds, member.now()));
    unread.sort_by_key(|(_, seconds)| std::cmp::Reverse(*seconds));
    unread.truncate(GROUPS_PER_REASON);
    let groups = unread.into_iter().map(|(connection, seconds)| {
        let described = connection.describe(member, &KeyRange::all(), 1, VISITED_WATCHES);
        let watch = described.watches.into_iter().find(|watch| watch.behind > 0);
        RequestGroup {
            reason: Reason::Unread.into(),
            client: described.client,
            key: watch.map(|watch| watch.key).unwrap_or_default(),
            seconds: seconds.into(),
            ..RequestGroup::default()
        }
    });
    groups.collect()
}
