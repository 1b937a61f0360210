//! Records the *remarkable* calls of one thread for `cairn slow`: those that are slow, large or frequent, or
//! that fail. Calls with the same reason and the same client, key or error are summed in a *group*.
//!
//! An ordinary call costs a few comparisons. A remarkable one allocates only if it begins a group, or is
//! among the slowest.

use std::hash::BuildHasher as _;
use std::net::SocketAddr;
use std::time::{Duration, UNIX_EPOCH};

use api::Method;
use api::activity::{GROUPS_PER_REASON, Grouping, SLOW_REQUEST, keep_slowest};
use api::cairnpb::request_group::Reason;
use api::cairnpb::{Activity, RequestGroup, Requester, TimedRequest};
use bytes::Bytes;
use http::HeaderMap;
use server::Member;
use service::CallDetails;
use service::operations::{KeyOperation, OperationKind};
use tonic::{Code, Status};
use transport::calls::code_name;

use super::SLOWEST_PER_SLICE;
use super::stages::StageTimes;
use crate::load::{self, HOT_KEY_STEP, KEY_BYTES, Who};

/// The size in bytes from which a response counts as large.
const LARGE_RESPONSE: usize = 1 << 20;

/// One in this many calls is sampled, to find the client that sends the most.
const SAMPLE_STEP: u64 = 256;

/// The length in bytes to which a user name, a user agent or an error message is truncated.
const TEXT_BYTES: usize = 200;

/// A finished call whose duration was measured.
pub(crate) struct EndedCall<'a> {
    pub(crate) member: &'a Member,
    pub(crate) method: Method,
    pub(crate) who: Who<'a>,
    pub(crate) remote: Option<SocketAddr>,
    pub(crate) details: &'a CallDetails,
    /// When the call arrived, on the member's clock.
    pub(crate) began: Duration,
    pub(crate) took: Duration,
    pub(crate) code: Code,
    /// The headers of the response, which have the text of an error.
    pub(crate) headers: Option<&'a HeaderMap>,
}

#[derive(Default)]
pub(crate) struct Journal {
    requests: u64,
    slow_requests: u64,
    /// The time in each stage, summed over the slow requests.
    stages: StageTimes,
    /// The slowest calls. Whenever the list reaches twice [`SLOWEST_PER_SLICE`] calls, its faster half is
    /// dropped.
    slowest: Vec<TimedRequest>,
    /// The duration that a call must exceed to enter `slowest`: that of the fastest call which remained when
    /// the list was last halved.
    least_of_slowest: Duration,
    /// The groups, each with a hash of what its requests have in common.
    groups: Vec<(u64, RequestGroup)>,
}

impl Journal {
    /// Records a finished call. A frequently used key is reported once per [`HOT_KEY_STEP`] uses. If this
    /// call completes such a step for a key, `frequent` is the call's operation on that key.
    #[inline]
    pub(crate) fn add(&mut self, call: &EndedCall<'_>, frequent: Option<&KeyOperation>) {
        self.requests += 1;
        let is_ordinary = call.took < SLOW_REQUEST && call.code == Code::Ok && call.bytes() < LARGE_RESPONSE;
        if !is_ordinary || frequent.is_some() || self.requests.is_multiple_of(SAMPLE_STEP) {
            self.add_remarkable(call, frequent);
        }
    }

    #[cold]
    fn add_remarkable(&mut self, call: &EndedCall<'_>, frequent: Option<&KeyOperation>) {
        let first = call.details.operations.first();
        if self.requests.is_multiple_of(SAMPLE_STEP) {
            self.add_to_group(Reason::Sample, call, &[], SAMPLE_STEP, Duration::ZERO);
        }
        if let Some(operation) = frequent {
            // A transaction whose comparison has failed only reads, but has gone through the log like a
            // write.
            let reason =
                if call.details.times.has_proposed { Reason::FrequentWrite } else { Reason::FrequentRead };
            self.add_to_group(reason, call, &operation.key, HOT_KEY_STEP, Duration::ZERO);
        }
        let key = first.map_or(&[][..], |operation| &operation.key);
        // A canceled call is no failure: clients cancel what they no longer need.
        if !matches!(call.code, Code::Ok | Code::Cancelled) {
            self.add_to_group(Reason::Failed, call, key, 1, Duration::ZERO);
        }
        let is_list = |one: &&KeyOperation| one.kind == OperationKind::Range && !one.range_end.is_empty();
        // The call's duration without the time in which it waited for the client to read.
        let busy = call.took.saturating_sub(call.details.times.client);
        // A large response counts only if the client has read it, because an unread response costs almost
        // nothing. A call that has failed or was canceled counts as read if it was busy for over a tenth of
        // its duration.
        let was_read = call.code == Code::Ok || busy > call.took / 10;
        if call.bytes() >= LARGE_RESPONSE
            && was_read
            && let Some(list) = call.details.operations.iter().find(is_list)
        {
            match call.details.is_paged {
                true => self.add_to_group(Reason::LargePage, call, load::folder(&list.key), 1, busy),
                false => self.add_to_group(Reason::UnpagedList, call, &list.key, 1, busy),
            }
        }
        if call.took >= SLOW_REQUEST {
            self.add_slow(call, key);
        }
    }

    fn add_slow(&mut self, call: &EndedCall<'_>, key: &[u8]) {
        let times = &call.details.times;
        let mut stages = StageTimes::of(call.method, call.began, call.took, times);
        self.slow_requests += 1;
        self.stages.add(&stages);
        let waiting = if times.is_throttled { Reason::Throttled } else { Reason::Waiting };
        let candidates = [
            (waiting, stages.waiting),
            (Reason::DiskRead, stages.disk),
            (Reason::Applying, stages.applying),
            (Reason::Reading, stages.reading),
            (Reason::Sending, stages.sending),
        ];
        // A stage counts as the reason if it has occupied more than half of the call.
        if let Some((reason, time)) = candidates.into_iter().find(|(_, time)| *time > call.took / 2) {
            self.add_to_group(reason, call, key, 1, time);
        }
        if call.took <= self.least_of_slowest {
            return;
        }
        // The wait for the quorum includes this member's own WAL sync, which is moved to the stage `disk`.
        if let Some((proposed, agreed)) = times.quorum.filter(|_| times.has_proposed) {
            let own_wal = call.member.recent.wal_wait(proposed, agreed).min(stages.quorum);
            stages.quorum -= own_wal;
            stages.disk += own_wal;
        }
        self.slowest.push(call.described(&stages));
        if self.slowest.len() == 2 * SLOWEST_PER_SLICE {
            keep_slowest(&mut self.slowest, SLOWEST_PER_SLICE);
            self.least_of_slowest = Duration::from_secs_f64(self.slowest[SLOWEST_PER_SLICE - 1].seconds);
        }
    }

    /// Adds `requests` requests like `call` to their group. If that group does not exist and the reason has
    /// reached its limit of groups, the requests are not recorded. Little is lost, since a group with many
    /// requests has probably begun before the limit was reached.
    fn add_to_group(
        &mut self,
        reason: Reason,
        call: &EndedCall<'_>,
        key: &[u8],
        requests: u64,
        time: Duration,
    ) {
        let hasher = foldhash::fast::FixedState::with_seed(reason as u64);
        let hash = match reason.grouping() {
            Grouping::Error => {
                let message = call.headers.and_then(|headers| headers.get(Status::GRPC_MESSAGE));
                hasher.hash_one((call.method as usize, call.code as i32, message))
            }
            Grouping::Key => hasher.hash_one(key),
            Grouping::Client | Grouping::Connection => {
                hasher.hash_one((call.who.address, call.who.agent, call.who.user))
            }
        };
        let at = self.groups.iter().position(|(own, _)| *own == hash).or_else(|| {
            let same_reason = self.groups.iter().filter(|(_, group)| group.reason == reason as i32).count();
            (same_reason < 2 * GROUPS_PER_REASON).then(|| {
                self.groups.push((hash, call.new_group(reason, key)));
                self.groups.len() - 1
            })
        });
        if let Some((_, group)) = at.map(|at| &mut self.groups[at]) {
            group.requests += requests as i64;
            group.bytes += call.bytes() as i64;
            group.seconds += time.as_secs_f64();
        }
    }

    pub(crate) fn into_activity(self) -> Activity {
        Activity {
            requests: self.requests as i64,
            slow_requests: self.slow_requests as i64,
            stages: (self.slow_requests > 0).then(|| self.stages.in_seconds()),
            slowest: self.slowest,
            groups: self.groups.into_iter().map(|(_, group)| group).collect(),
            ..Activity::default()
        }
    }
}

impl EndedCall<'_> {
    /// The bytes of keys and values that were sent or returned.
    fn bytes(&self) -> usize {
        self.details.bytes + self.details.operations.iter().map(|operation| operation.bytes).sum::<usize>()
    }

    fn client(&self) -> Requester {
        Requester {
            address: self.remote.map(|remote| remote.to_string()).unwrap_or_default(),
            user: text(self.who.user.as_bytes()),
            user_agent: text(self.who.agent),
        }
    }

    /// The call's error message, or else the name of its code. It is empty if the call has succeeded.
    fn error(&self) -> String {
        match self.headers.and_then(Status::from_header_map) {
            _ if self.code == Code::Ok => String::new(),
            Some(status) if !status.message().is_empty() => text(status.message().as_bytes()),
            _ => code_name(self.code).to_owned(),
        }
    }

    fn new_group(&self, reason: Reason, key: &[u8]) -> RequestGroup {
        RequestGroup {
            reason: reason.into(),
            client: Some(self.client()),
            method: self.method.name().to_owned(),
            key: key_prefix(key),
            error: self.error(),
            ..RequestGroup::default()
        }
    }

    fn described(&self, stages: &StageTimes) -> TimedRequest {
        let first = self.details.operations.first();
        TimedRequest {
            process: String::new(),
            time: UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64),
            seconds: self.took.as_secs_f64(),
            stages: Some(stages.in_seconds()),
            client: Some(self.client()),
            method: self.method.name().to_owned(),
            key: first.map(|operation| key_prefix(&operation.key)).unwrap_or_default(),
            range_end: first.map(|operation| key_prefix(&operation.range_end)).unwrap_or_default(),
            operations: self.details.operations.len() as i64,
            bytes: self.bytes() as i64,
            code: code_name(self.code).to_owned(),
            error: self.error(),
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_BYTES)]).into_owned()
}

/// Copies the beginning of a key. A slice of the key would keep the read buffer of its connection in memory.
fn key_prefix(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES)])
}
