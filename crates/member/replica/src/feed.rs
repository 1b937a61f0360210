//! What a source keeps for its replicas: the last applied entries, and the replicas' status reports. A
//! *follower* is a replica that fetches directly from this source.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::cairnpb::Replica;
use clock::Clock;
use parking_lot::Mutex;
use raft::Entry;
use tokio::sync::watch;

use crate::series::Turns;
use crate::wire::Position;

/// The most bytes of entries in the [`Tail`]. A replica that is further behind is served from the log on
/// disk.
const TAIL_BYTES: usize = 4 << 20;
/// The time after which a silent replica counts as gone.
const GONE_AFTER: Duration = Duration::from_secs(60);
/// The time after which a silent replica is no longer listed.
const FORGET_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// How long the log is kept for a silent replica. One that installs a large snapshot is silent for minutes.
const KEEP_LOG: Duration = Duration::from_secs(600);
/// The longest time that [`Feed::drain`] waits for followers. A follower also counts as active for this long
/// after a request.
const DRAIN: Duration = Duration::from_secs(1);
/// The interval at which [`Feed::drain`] checks the followers.
const DRAIN_POLL: Duration = Duration::from_millis(10);
/// The interval at which a replica reports. Once a report is older than three intervals, its age is added to
/// the replica's lag.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The most replicas that are listed.
const MAX_REPORTS: usize = 10_000;

/// The recent entries and the known replicas of a source. On a member without replicas it stays empty.
#[derive(Default)]
pub struct Feed {
    /// Whether applied entries are kept in `tail`. That is so only while replicas send requests.
    is_active: AtomicBool,
    tail: Mutex<Tail>,
    /// The last index that was pushed or skipped to.
    last: watch::Sender<u64>,
    /// The reports by the follower that has sent them, with the time of their arrival.
    reports: Mutex<BTreeMap<Identity, (Duration, Vec<Replica>)>>,
    /// By the ID of each follower: the time of its last request, and the index after which it needs the log.
    positions: Mutex<BTreeMap<u64, (Duration, u64)>>,
    /// The peer URLs of the direct followers, and when each was last reported.
    follower_urls: Mutex<BTreeMap<String, Duration>>,
    /// The progress of each series of requests, so that they are served in order.
    pub(crate) turns: Turns,
}

/// The ID and the name of a replica. Copies of a data directory share an ID.
type Identity = (u64, String);

/// The most recently applied entries, which are served from memory.
#[derive(Default)]
struct Tail {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// When the feed becomes inactive, unless a replica sends another request.
    active_until: Duration,
}

/// Whether a replica has stopped reporting for good, as far as its source can tell.
pub fn is_gone(replica: &Replica) -> bool {
    replica.silence >= GONE_AFTER.as_secs_f64()
}

impl Feed {
    /// Adds an entry that was applied. `now` is called only if there are replicas.
    pub fn push(&self, entry: &Entry, now: impl FnOnce() -> Duration) {
        if !self.is_active.load(Ordering::Acquire) {
            return;
        }
        let mut tail = self.tail.lock();
        if now() > tail.active_until {
            *tail = Tail::default();
            return self.is_active.store(false, Ordering::Release);
        }
        if tail.entries.back().is_some_and(|last| last.index.next() != entry.index) {
            (tail.entries, tail.bytes) = (VecDeque::new(), 0);
        }
        tail.bytes += entry.size();
        tail.entries.push_back(entry.clone());
        while tail.bytes > TAIL_BYTES
            && let Some(oldest) = tail.entries.pop_front()
        {
            tail.bytes -= oldest.size();
        }
        drop(tail);
        self.last.send_replace(entry.index.0);
    }

    /// Records that a snapshot at `index` is installed, and drops the entries from before it.
    pub fn skip_to(&self, index: u64) {
        let mut tail = self.tail.lock();
        (tail.entries, tail.bytes) = (VecDeque::new(), 0);
        drop(tail);
        self.positions.lock().clear();
        self.last.send_replace(index);
    }

    /// Activates the feed permanently, from the entry after `applied`. A replica needs that to wait for its
    /// own entries.
    pub fn activate_at(&self, applied: u64) {
        self.activate_until(Duration::MAX);
        self.last.send_replace(applied);
    }

    /// Keeps the feed active for another [`GONE_AFTER`], because a replica has sent a request.
    pub(crate) fn activate(&self, now: Duration) {
        self.activate_until(now + GONE_AFTER);
    }

    /// Records that a follower has the entry `index`, or is fetching a snapshot at that index.
    pub(crate) fn note_position(&self, replica: u64, index: u64, now: Duration) {
        self.positions.lock().insert(replica, (now, index));
    }

    /// The entry after which followers need the log.
    pub fn needed_after(&self, now: Duration) -> Option<u64> {
        let mut positions = self.positions.lock();
        positions.retain(|_, (at, _)| now.saturating_sub(*at) < KEEP_LOG);
        positions.values().map(|(_, index)| *index).min()
    }

    /// Whether the log is kept for this follower.
    pub fn has_follower(&self, replica: u64) -> bool {
        self.positions.lock().contains_key(&replica)
    }

    /// Whether a follower has sent a request within the last second.
    pub fn has_followers(&self, now: Duration) -> bool {
        self.positions.lock().values().any(|(at, _)| *at + DRAIN > now)
    }

    /// Waits briefly until the active followers have fetched all entries up to `index`. That spares them a
    /// snapshot after a planned promotion.
    pub async fn drain(&self, clock: &impl Clock, index: u64) {
        let began = clock.now();
        let is_behind = |(at, position): &(Duration, u64)| *position < index && *at + DRAIN > began;
        while self.positions.lock().values().any(is_behind) && clock.now() < began + DRAIN {
            clock.sleep(DRAIN_POLL).await;
        }
    }

    fn activate_until(&self, time: Duration) {
        let mut tail = self.tail.lock();
        tail.active_until = tail.active_until.max(time);
        self.is_active.store(true, Ordering::Release);
    }

    pub(crate) fn last(&self) -> u64 {
        *self.last.borrow()
    }

    /// Waits until the entry `index` is applied. The feed must be active.
    pub async fn wait_for(&self, index: u64) {
        // The sender lives as long as `self`.
        let _ = self.last.subscribe().wait_for(|last| *last >= index).await;
    }

    /// Returns the position of the entry `after`, and up to `count` entries that follow it. They total at
    /// most `bytes`, except that the first may have any size. `None` if the entry `after` is not in memory.
    pub(crate) fn read(&self, after: u64, count: usize, bytes: usize) -> Option<(Position, Vec<Entry>)> {
        let tail = self.tail.lock();
        let at = usize::try_from(after.checked_sub(tail.entries.front()?.index.0)?).ok()?;
        let base = tail.entries.get(at)?.clone();
        let mut taken = 0;
        let fits = |entry: &&Entry| {
            let is_first = taken == 0;
            taken += entry.size();
            is_first || taken <= bytes
        };
        let entries = tail.entries.range(at + 1..).take(count).take_while(fits).cloned().collect();
        drop(tail);
        Some((Position::of(&base), entries))
    }

    /// Stores the reports of the follower `from`: its own, and then those of the replicas that copy from it.
    pub(crate) fn note_reports(&self, from: u64, mut replicas: Vec<Replica>, now: Duration) {
        let from = (from, replicas.first().map(|sender| sender.name.clone()).unwrap_or_default());
        let mut reports = self.reports.lock();
        // A replica without a persistent disk restarts with the same name and a new ID. So old reports with
        // the sender's name are forgotten much sooner than others.
        let is_kept = |id: &Identity, age| age < if id.1 == from.1 { GONE_AFTER } else { FORGET_AFTER };
        reports.retain(|id, (at, _)| *id != from && is_kept(id, now.saturating_sub(*at)));
        replicas.truncate(MAX_REPORTS.saturating_sub(reports.values().map(|(_, known)| known.len()).sum()));
        reports.insert(from, (now, replicas));
    }

    /// Records the peer URLs that a direct follower has reported.
    pub(crate) fn note_follower_urls(&self, urls: Vec<String>, now: Duration) {
        if !urls.is_empty() {
            let mut known = self.follower_urls.lock();
            known.retain(|_, at| now.saturating_sub(*at) < GONE_AFTER);
            let room = MAX_REPORTS.saturating_sub(known.len());
            known.extend(urls.into_iter().take(room).map(|url| (url, now)));
        }
    }

    /// The peer URLs of the direct followers that are not gone.
    pub(crate) fn follower_urls(&self, now: Duration) -> Vec<String> {
        let known = self.follower_urls.lock();
        known
            .iter()
            .filter(|(_, at)| now.saturating_sub(**at) < GONE_AFTER)
            .map(|(url, _)| url.clone())
            .collect()
    }

    /// The replicas that follow this process, directly or not, by ID. A replica that has changed its source
    /// is listed once. A replica that is gone is listed for a day, since a standby can fail unnoticed.
    pub fn replicas(&self, now: Duration) -> Vec<Replica> {
        let mut newest: BTreeMap<Identity, Replica> = BTreeMap::new();
        for (at, replicas) in self.reports.lock().values() {
            let age = now.saturating_sub(*at);
            let overdue = age.saturating_sub(3 * REPORT_INTERVAL);
            for replica in replicas {
                // `silence` is the number of seconds since the replica itself made the report.
                let silence = replica.silence + age.as_secs_f64();
                let identity = (replica.id, replica.name.clone());
                if silence < FORGET_AFTER.as_secs_f64()
                    && newest.get(&identity).is_none_or(|known| silence < known.silence)
                {
                    let lag = if overdue.is_zero() { replica.lag } else { replica.lag + age.as_secs_f64() };
                    let is_current = replica.is_current && overdue.is_zero();
                    let mut aged = Replica { silence, lag, is_current, ..replica.clone() };
                    if !overdue.is_zero() {
                        // A silent replica may have been switched off on purpose. So its last problems, its
                        // number of revoked certificates and its standby flag are cleared.
                        (aged.problems, aged.revoked, aged.is_standby) = Default::default();
                    }
                    newest.insert(identity, aged);
                }
            }
        }
        newest.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use raft::{EntryKind, Index, Term};

    use super::*;

    fn entry(index: u64) -> Entry {
        Entry { term: Term(1), index: Index(index), kind: EntryKind::Normal, data: vec![0; 1 << 20].into() }
    }

    #[test]
    fn recent_entries_are_kept_only_while_a_replica_fetches() {
        let feed = Feed::default();
        let start = Duration::ZERO;
        feed.push(&entry(1), || unreachable!("no replica has asked"));
        feed.activate(start);
        (2..=9).for_each(|index| feed.push(&entry(index), || start));
        assert!(feed.read(6, 10, usize::MAX).is_none());
        assert_eq!(feed.read(7, 10, usize::MAX).map(|(_, entries)| entries.len()), Some(2));
        assert_eq!(feed.read(7, 10, 1).map(|(_, entries)| entries.len()), Some(1));
        feed.push(&entry(10), || 2 * GONE_AFTER);
        assert!(feed.read(9, 10, usize::MAX).is_none());
    }

    #[test]
    fn copies_of_a_data_directory_are_listed_apart() {
        let feed = Feed::default();
        for name in ["original", "copy", "original"] {
            feed.note_reports(
                1,
                vec![Replica { id: 1, name: name.into(), ..Replica::default() }],
                Duration::ZERO,
            );
        }
        assert_eq!(feed.replicas(Duration::ZERO).len(), 2);
    }

    #[test]
    fn a_silent_replica_lags_and_is_then_forgotten() {
        let feed = Feed::default();
        feed.note_reports(1, vec![Replica { id: 1, is_current: true, ..Replica::default() }], Duration::ZERO);
        let at = |seconds| {
            feed.replicas(Duration::from_secs(seconds)).first().map(|one| (one.is_current, one.lag))
        };
        assert_eq!([at(1), at(3_600), at(86_400)], [Some((true, 0.0)), Some((false, 3_600.0)), None]);
    }

    #[test]
    fn the_log_is_kept_for_the_slowest_active_follower() {
        let feed = Feed::default();
        feed.note_position(1, 5, Duration::ZERO);
        feed.note_position(2, 9, GONE_AFTER);
        let needed = [GONE_AFTER, KEEP_LOG, 2 * KEEP_LOG].map(|now| feed.needed_after(now));
        assert_eq!(needed, [Some(5), Some(9), None]);
    }
}
