//! Ranks the voters by the time in which they would commit a write, and decides when a gain is worth a move.
//!
//! All times are the shortest of several samples, so queues and a busy CPU hardly count. A link has one time for both of its ends,
//! so every leader computes the same ranking.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::quorum::majority;
use serde::{Deserialize, Serialize};

/// The time between two surveys.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);

/// A gain is large if it is half of the commit time, and at least this.
const MIN_GAIN: Duration = Duration::from_millis(10);

/// The surveys of a day.
const DAY: u64 = 86_400 / INTERVAL.as_secs();

/// What a voter has measured. Times are in microseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) member: u64,
    /// False while it starts, stops, is damaged or declines the leadership.
    pub(crate) is_fit: bool,
    pub(crate) applied: u64,
    pub(crate) sync: u64,
    pub(crate) round_trips: BTreeMap<u64, u64>,
}

/// What a leader knows of the voters, itself included.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) leader: u64,
    pub(super) voters: Vec<u64>,
    pub(super) connected: Vec<u64>,
    pub(super) reports: BTreeMap<u64, Report>,
    /// True if the leader has not synced since the last survey. A few slow syncs before a calm must not count as lasting.
    pub(super) is_idle: bool,
}

impl Survey {
    /// The voters, best first. One that is down keeps its place, because it may be back when a successor is needed.
    pub(super) fn ranking(&self) -> Vec<u64> {
        let mut voters = self.voters.clone();
        voters.sort_by_key(|id| {
            let is_unfit = self.reports.get(id).is_some_and(|report| !report.is_fit);
            (is_unfit, self.commit_time(*id).unwrap_or(Duration::MAX))
        });
        voters
    }

    /// The time until an entry of the leader `id` is on its own disk and on those of a quorum. None if too few links are known.
    pub(super) fn commit_time(&self, id: u64) -> Option<Duration> {
        let others = self.connected.iter().filter(|other| **other != id);
        let response = |other: &u64| Some(self.round_trip(id, *other)?.saturating_add(self.sync(*other)));
        let mut times: Vec<u64> = others.filter_map(response).chain([0]).collect();
        times.sort_unstable();
        let own = if id == self.leader && self.is_idle { 0 } else { self.sync(id) };
        Some(Duration::from_micros(own.max(*times.get(majority(self.voters.len()) - 1)?)))
    }

    fn round_trip(&self, one: u64, other: u64) -> Option<u64> {
        let measured = |from, to| self.reports.get(&from)?.round_trips.get(&to).copied();
        measured(one, other).into_iter().chain(measured(other, one)).min()
    }

    /// A disk without a report counts as the slowest one.
    fn sync(&self, id: u64) -> u64 {
        let slowest = || self.reports.values().max_by_key(|report| report.sync);
        self.reports.get(&id).or_else(slowest).map_or(0, |report| report.sync)
    }

    fn has_large_gain(&self, id: u64) -> bool {
        let times = self.commit_time(id).zip(self.commit_time(self.leader));
        times.is_some_and(|(theirs, own)| theirs + theirs.max(MIN_GAIN) <= own)
    }
}

/// The number of consecutive surveys that must show a large gain before a leader moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Patience(u64);

impl Patience {
    /// That of a leader which an election or a stop has chosen: 20 seconds.
    const FIRST: Patience = Patience(5);
    /// That of a leader which the operator has chosen.
    pub(crate) const UNLIMITED: Patience = Patience(u64::MAX);

    /// That of the next leader: ten minutes, four hours, four days. A leader cannot tell whether its machine has become slow, or
    /// whether leading would saturate any member's link or disk. In the second case this ends the moves.
    pub(super) fn after_move(self) -> Patience {
        Patience(self.0.saturating_mul(24))
    }
}

/// The large gains that the surveys of one term have shown.
#[derive(Debug)]
pub(super) struct Gains {
    pub(super) patience: Patience,
    /// The number of consecutive surveys with a gain, by member.
    streaks: BTreeMap<u64, u64>,
    /// The number of consecutive surveys without any.
    calm: u64,
}

impl Gains {
    pub(super) fn new() -> Gains {
        Gains { patience: Patience::FIRST, streaks: BTreeMap::new(), calm: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.streaks.is_empty()
    }

    /// Adds a survey. Returns the members whose gain has lasted.
    pub(super) fn add(&mut self, survey: &Survey) -> Vec<u64> {
        let faster =
            survey.reports.iter().filter(|(id, report)| report.is_fit && survey.has_large_gain(**id));
        self.streaks = faster.map(|(id, _)| (*id, self.streaks.get(id).unwrap_or(&0) + 1)).collect();
        self.calm = if self.is_empty() { self.calm + 1 } else { 0 };
        if self.calm >= DAY && self.patience != Patience::UNLIMITED {
            self.patience = Patience::FIRST;
        }
        self.streaks.iter().filter(|(_, surveys)| **surveys >= self.patience.0).map(|(id, _)| *id).collect()
    }

    /// Delays the next attempt after a failed one, during which writes had to wait.
    pub(super) fn back_off(&mut self) {
        *self = Gains { patience: Patience(self.patience.0.saturating_mul(2)), ..Gains::new() };
    }
}

#[cfg(test)]
mod tests;
