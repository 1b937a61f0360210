//! Ranks the voters as leaders: first by the number of voters that they reach, and then by the time in which
//! they would commit a write. A voter that lacks the encryption key of the backups (`--backup-key-file`)
//! comes after those that have it, and is not made the leader merely because it is faster.
//!
//! The leader polls the voters for their [`Report`]s. A member has a *gain* if it would be a better leader
//! than the present one, and a *move* is a leadership transfer for that reason. [`Gains`] decides on moves to
//! a faster member, and [`Escapes`] on moves away from a bad link.
//!
//! All times are the shortest of several samples, so queues and a busy CPU hardly count. A link has one time
//! for both of its ends, so every leader computes the same ranking.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use backup::Protection;
use peer::Quality;
use raft::quorum::majority;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

/// The time between two regular polls.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);

/// A gain is large if it is at least half of the leader's commit time, and at least this long.
const MIN_GAIN: Duration = Duration::from_millis(10);

/// The number of regular polls in a day.
const DAY: u64 = 86_400 / INTERVAL.as_secs();

/// What a voter has measured. Times are in microseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) member: u64,
    /// False while the voter starts, stops, is damaged or declines the leadership.
    pub(crate) is_fit: bool,
    /// The voter's applied index.
    pub(crate) applied: u64,
    /// The duration of a sync of its WAL.
    pub(crate) sync: u64,
    /// The round-trip times to the other voters, by ID.
    pub(crate) round_trips: BTreeMap<u64, u64>,
    /// The quality of the links to the other voters, by ID. `Bad` < `Unsteady` < `Uncertain` < `Good`.
    pub(crate) links: BTreeMap<u64, Quality>,
    /// The voter's flags for backups, if it reports them.
    #[serde(default)]
    pub(crate) backups: Option<Protection>,
}

impl Report {
    fn has_key_file(&self) -> Option<bool> {
        self.backups.map(|flags| flags.has_key_file)
    }
}

/// The result of one poll: what a leader knows about the voters, itself included.
#[derive(Debug, Default)]
pub(super) struct VoterPoll {
    pub(super) leader: u64,
    pub(super) voters: Vec<u64>,
    pub(super) connected: Vec<u64>,
    pub(super) reports: BTreeMap<u64, Report>,
    /// True if the leader has not synced since the last poll. Its sync time is then ignored, so that a few
    /// slow syncs before an idle period do not count as lasting.
    pub(super) is_idle: bool,
}

impl VoterPoll {
    /// The voters, best first. A voter is not ranked lower for being down, because it may be back when the
    /// next leader is needed.
    pub(super) fn ranking(&self) -> Vec<u64> {
        let mut voters = self.voters.clone();
        voters.sort_by_key(|id| {
            let is_unfit = self.reports.get(id).is_some_and(|report| !report.is_fit);
            // A voter that is down is assumed to reach as many voters as the leader.
            let reach =
                self.reach(if self.connected.contains(id) { *id } else { self.leader }, Quality::Uncertain);
            (is_unfit, self.lacks_key(*id), Reverse(reach), self.commit_time(*id).unwrap_or(Duration::MAX))
        });
        voters
    }

    /// The voters with `--backup-key-file` that could lead.
    pub(super) fn key_holders(&self) -> impl Iterator<Item = u64> {
        let holders =
            self.reports.values().filter(|report| report.is_fit && report.has_key_file() == Some(true));
        holders
            .map(|report| report.member)
            .filter(|id| self.reach(*id, Quality::Uncertain) >= majority(self.voters.len()))
    }

    /// Whether `id` lacks `--backup-key-file`, although a voter that could lead has it. Backups might then
    /// stop if `id` became the leader.
    pub(super) fn lacks_key(&self, id: u64) -> bool {
        self.reports.get(&id).and_then(Report::has_key_file) == Some(false)
            && self.key_holders().next().is_some()
    }

    /// The quality of the link between two voters: the worse of the ratings from its two ends.
    pub(super) fn link(&self, one: u64, other: u64) -> Quality {
        let rating = |from, to| self.reports.get(&from)?.links.get(&to).copied();
        rating(one, other).into_iter().chain(rating(other, one)).min().unwrap_or(Quality::Uncertain)
    }

    /// The number of voters that `id` reaches with at least the quality `least`, itself included.
    pub(super) fn reach(&self, id: u64, least: Quality) -> usize {
        self.voters.iter().filter(|other| **other == id || self.link(id, **other) >= least).count()
    }

    pub(super) fn reaches_quorum(&self, id: u64) -> bool {
        self.reach(id, Quality::Unsteady) >= majority(self.voters.len())
    }

    /// The members that reach a quorum over good links, and that reach more voters than the leader does. A
    /// faulty follower lowers the reach of the leader and of all other members alike, and so gives no member
    /// a gain.
    pub(super) fn better_connected(&self) -> Vec<u64> {
        let needed = majority(self.voters.len()).max(self.reach(self.leader, Quality::Unsteady) + 1);
        let fit = self.reports.values().filter(|report| report.is_fit).map(|report| report.member);
        let fit = fit.filter(|id| !self.lacks_key(*id));
        // A leader without a quorum has little to lose, so links of uncertain quality count too.
        let least = if self.reaches_quorum(self.leader) { Quality::Good } else { Quality::Uncertain };
        fit.filter(|id| self.reach(*id, least) >= needed).collect()
    }

    /// The time until an entry of the leader `id` is on its own disk and on those of a quorum. None if too
    /// few links are known.
    pub(super) fn commit_time(&self, id: u64) -> Option<Duration> {
        let others = self.connected.iter().filter(|other| **other != id);
        let response = |other: &u64| Some(self.round_trip(id, *other)?.saturating_add(self.sync(*other)));
        // The 0 stands for the leader's own vote, which needs no round trip.
        let mut times: Vec<u64> = others.filter_map(response).chain([0]).collect();
        times.sort_unstable();
        let own = if id == self.leader && self.is_idle { 0 } else { self.sync(id) };
        Some(Duration::from_micros(own.max(*times.get(majority(self.voters.len()) - 1)?)))
    }

    fn round_trip(&self, one: u64, other: u64) -> Option<u64> {
        let measured = |from, to| self.reports.get(&from)?.round_trips.get(&to).copied();
        measured(one, other).into_iter().chain(measured(other, one)).min()
    }

    /// The sync time of the voter `id`, in microseconds. A voter without a report counts as having the
    /// slowest disk.
    fn sync(&self, id: u64) -> u64 {
        let slowest = || self.reports.values().max_by_key(|report| report.sync);
        self.reports.get(&id).or_else(slowest).map_or(0, |report| report.sync)
    }

    /// Whether `id` would commit much faster than the leader, and reaches at least as many voters.
    fn has_large_gain(&self, id: u64) -> bool {
        let reaches_as_many = [Quality::Uncertain, Quality::Good]
            .iter()
            .all(|least| self.reach(id, *least) >= self.reach(self.leader, *least));
        reaches_as_many
            && !self.lacks_key(id)
            && self.link(self.leader, id) >= Quality::Uncertain
            && self.is_much_faster(id, self.leader)
    }

    /// Whether `one` would commit in at most half the time of `other`, and at least [`MIN_GAIN`] sooner.
    fn is_much_faster(&self, one: u64, other: u64) -> bool {
        let times = self.commit_time(one).zip(self.commit_time(other));
        times.is_some_and(|(one, other)| one + one.max(MIN_GAIN) <= other)
    }
}

/// The number of consecutive polls that must show a large gain before a leader transfers the leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Patience(u64);

impl Patience {
    /// The patience of a leader that was elected, or that got the leadership from a stopping leader: five
    /// polls, which span 20 seconds.
    pub(super) const FIRST: Patience = Patience(5);
    /// The patience of a leader that the operator has chosen. Such a leader never transfers the leadership to
    /// a faster member.
    pub(crate) const UNLIMITED: Patience = Patience(u64::MAX);

    /// The patience of the next leader, which grows with each move: ten minutes, four hours, four days. A
    /// leader cannot know whether its machine has become slow, or whether leading would saturate any member's
    /// link or disk. In the second case, the growth stops the moves.
    pub(super) fn after_move(self) -> Patience {
        Patience(self.0.saturating_mul(24))
    }
}

/// The large gains in latency that the polls of one term have shown.
#[derive(Debug, SmartDefault)]
pub(super) struct Gains {
    #[default(Patience::FIRST)]
    pub(super) patience: Patience,
    /// The number of consecutive polls with a gain, by member.
    streaks: BTreeMap<u64, u64>,
    /// The number of consecutive polls without a gain for any member.
    polls_without_gain: u64,
}

impl Gains {
    pub(super) fn is_empty(&self) -> bool {
        self.streaks.is_empty()
    }

    /// Adds the result of a poll. Returns the members whose gain has lasted long enough for a move.
    pub(super) fn add(&mut self, poll: &VoterPoll) -> Vec<u64> {
        let faster = poll.reports.iter().filter(|(id, report)| report.is_fit && poll.has_large_gain(**id));
        self.streaks = faster.map(|(id, _)| (*id, self.streaks.get(id).unwrap_or(&0) + 1)).collect();
        self.polls_without_gain = if self.is_empty() { self.polls_without_gain + 1 } else { 0 };
        if self.polls_without_gain >= DAY && self.patience != Patience::UNLIMITED {
            self.patience = Patience::FIRST;
        }
        self.streaks.iter().filter(|(_, polls)| **polls >= self.patience.0).map(|(id, _)| *id).collect()
    }

    /// Doubles the patience after a failed move, because writes have to wait during each attempt.
    pub(super) fn back_off(&mut self) {
        *self = Gains { patience: Patience(self.patience.0.saturating_mul(2)), ..Gains::default() };
    }
}

/// Decides when a leader with a bad link transfers the leadership to a better connected member.
#[derive(Debug, Default)]
pub(super) struct Escapes {
    /// The number of recent moves and attempted moves, including those of earlier leaders. Each quadruples
    /// the wait before the next one, since the same fault may affect whichever member leads.
    pub(super) count: u32,
    /// The number of polls with a gain since the leader's links were last all good. `last_gain` is the time
    /// of the last such poll.
    polls: u64,
    last_gain: Option<Duration>,
}

impl Escapes {
    /// The time without a gain after which earlier moves are forgotten.
    const CALM: Duration = Duration::from_secs(600);

    /// The number of polls before a move to a much slower member, so that a brief outage of a link does not
    /// slow all clients.
    const FOR_SLOWER: u64 = 4;

    /// Adds the result of a poll. Returns the better connected members, if their gain has lasted long enough.
    pub(super) fn add(&mut self, poll: &VoterPoll, now: Duration) -> Vec<u64> {
        let better = poll.better_connected();
        let last_gain = self.last_gain.get_or_insert(now);
        if now - *last_gain >= Self::CALM {
            (self.count, self.polls) = (0, 0);
        }
        if !better.is_empty() {
            (self.polls, *last_gain) = (self.polls + 1, now);
        } else if poll.reach(poll.leader, Quality::Good) == poll.voters.len() {
            // `polls` is reset only if all of the leader's links are `Good`. A flapping link does not reset
            // it: that link has a new connection after each outage, and so is only `Uncertain`.
            self.polls = 0;
        }
        let needed = |id: &u64| {
            let is_slower = poll.reaches_quorum(poll.leader) && poll.is_much_faster(poll.leader, *id);
            4u64.saturating_pow(self.count).max(if is_slower { Self::FOR_SLOWER } else { 0 })
        };
        better.into_iter().filter(|id| self.polls > needed(id)).collect()
    }

    /// Records an attempt to move.
    pub(super) fn back_off(&mut self) {
        (self.count, self.polls) = (self.count.saturating_add(1), 0);
    }
}

#[cfg(test)]
mod tests;
