//! Automatic compaction: `--auto-compaction-mode` and `--auto-compaction-retention`, by etcd's rules.
//!
//! - *periodic*: the revision is sampled ten times a period, or ten times an hour if the period is longer.
//!   The member compacts up to the revision of one period ago. It does so once a period, or once an hour if
//!   the period is longer.
//! - *revision*: every five minutes, the member compacts all but the latest N revisions, where N is the
//!   retention.
//!
//! Every member samples revisions, so that a new leader can continue. Only the leader compacts. [`Schedule`]
//! gets the time as an argument.
//!
//! The samples use the monotonic clock and are lost at a restart. During the first period after a start, the
//! revision comes from the member's stored time index instead. Otherwise a member that restarts more often
//! than its period would never compact.

use std::collections::VecDeque;
use std::time::Duration;

use api::etcdserverpb::CompactionRequest;
use apply::Rejection;

use super::CompactionHost;
use crate::waits::{self, Work};
use crate::{AutoCompaction, ProposalError};

/// The interval between two compactions in the mode *revision* (etcd's figure).
const REVISION_INTERVAL: Duration = Duration::from_secs(300);
/// The longest time between two compactions (etcd's figure).
const HOUR: Duration = Duration::from_secs(3600);
/// The number of samples between two periodic compactions (etcd's figure).
const SAMPLES: u32 = 10;
/// The shortest time between two samples. Without it, a tiny period would cause a division by zero, as it
/// does in etcd.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// The schedule of compactions. In each turn, the caller calls [`Schedule::sample`], sleeps for
/// [`Schedule::pause`], and calls [`Schedule::due`].
#[derive(Debug)]
#[expect(missing_docs, reason = "the variants are those of `AutoCompaction`")]
pub enum Schedule {
    Periodic {
        period: Duration,
        /// The revisions at the beginning of the turns. Once a period has passed, the first sample is one
        /// period old.
        samples: VecDeque<i64>,
        /// When the member started.
        started: Duration,
        /// The time of the last compaction.
        last: Option<Duration>,
        /// The revision of the last compaction.
        done: i64,
    },
    Revision {
        /// The number of latest revisions that are kept.
        kept: i64,
        /// The revision of the last compaction.
        done: i64,
    },
}

impl Schedule {
    /// The schedule of a member that starts; none if it does not compact.
    pub fn new(kind: AutoCompaction, now: Duration) -> Option<Self> {
        match kind {
            AutoCompaction::Off => None,
            AutoCompaction::Periodic(period) => {
                Some(Self::Periodic { period, samples: VecDeque::new(), started: now, last: None, done: 0 })
            }
            AutoCompaction::Revision(kept) => Some(Self::Revision { kept, done: 0 }),
        }
    }

    /// The length of a turn.
    pub fn pause(&self) -> Duration {
        match self {
            Self::Periodic { period, .. } => ((*period).min(HOUR) / SAMPLES).max(MIN_SAMPLE_INTERVAL),
            Self::Revision { .. } => REVISION_INTERVAL,
        }
    }

    /// Begins a turn, and samples the revision `current`.
    pub fn sample(&mut self, current: i64) {
        let turn_length = self.pause();
        if let Self::Periodic { period, samples, .. } = self {
            samples.push_back(current);
            // Enough samples to reach back one period.
            let max_samples = period.as_nanos() / turn_length.as_nanos() + 1;
            if samples.len() as u128 > max_samples {
                samples.pop_front();
            }
        }
    }

    /// The revision to compact at the end of a turn, if this member leads and there is one. `recall` takes a
    /// duration, and returns the revision that was current that long ago, if it is known.
    pub fn due(
        &self,
        now: Duration,
        leads: bool,
        current: i64,
        recall: impl FnOnce(Duration) -> Option<i64>,
    ) -> Option<i64> {
        if !leads {
            return None;
        }
        match self {
            Self::Periodic { period, samples, started, last, done } => {
                if last.is_some_and(|last| now.saturating_sub(last) < (*period).min(HOUR)) {
                    return None;
                }
                let has_full_period = now.saturating_sub(*started) >= *period;
                let revision = if has_full_period { *samples.front()? } else { recall(*period)? };
                (revision > *done).then_some(revision)
            }
            Self::Revision { kept, done } => {
                let revision = current.saturating_sub(*kept);
                (revision > 0 && revision != *done).then_some(revision)
            }
        }
    }

    /// Records that `revision` is compacted.
    pub fn done(&mut self, now: Duration, revision: i64) {
        match self {
            Self::Periodic { last, done, .. } => (*last, *done) = (Some(now), revision),
            Self::Revision { done, .. } => *done = revision,
        }
    }
}

/// Compacts by the schedule, if there is one.
pub(crate) async fn run(host: &impl CompactionHost) {
    let kind = host.settings().auto_compaction;
    let Some(mut schedule) = Schedule::new(kind, host.now()) else { return };
    let (name, kept) = match kind {
        AutoCompaction::Revision(kept) => ("revision", kept.to_string()),
        AutoCompaction::Periodic(period) => ("periodic", format!("{period:?}")),
        AutoCompaction::Off => return,
    };
    loop {
        schedule.sample(host.store().current_revision());
        host.sleep(schedule.pause()).await;
        let leads = host.raft().is_leader();
        let current = host.store().current_revision();
        let began = host.now();
        let recall = |ago| host.revision_ago(ago);
        let Some(revision) = schedule.due(began, leads, current, recall) else { continue };
        tracing::info!(revision, retention = kept, "starting auto {name} compaction");
        // While history is kept or tenants exist, a compaction only raises a floor, and the data is removed
        // later. The empty user name selects the floor that all clients share.
        let outcome = match host.cluster().tenancy.raise_floor("", revision) {
            Some(raise) => host.commit(raise, None).await,
            None => host.commit(CompactionRequest { revision, physical: false }, None).await,
        };
        match outcome {
            // The rejection means that another request has compacted this revision already.
            Ok(()) | Err(ProposalError::Rejected(Rejection::Compacted)) => {
                let took = host.now() - began;
                tracing::info!(revision, retention = kept, ?took, "completed auto {name} compaction");
                schedule.done(host.now(), revision);
                waits::report(host, Work::Compaction, None);
            }
            Err(error) => {
                waits::report(host, Work::Compaction, Some(&error));
                tracing::warn!(
                    revision,
                    retention = kept,
                    "retry-interval" = ?schedule.pause(),
                    %error,
                    "failed auto {name} compaction"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// A schedule and its time. The revision grows by one with every turn unless it is held.
    struct World {
        schedule: Schedule,
        now: Duration,
        revision: i64,
        held: bool,
        leads: bool,
        fails: bool,
        /// The stored map of times, if the member has one.
        stored: Option<Vec<(Duration, i64)>>,
    }

    impl World {
        fn new(kind: AutoCompaction) -> Self {
            let now = Duration::from_secs(1_000_000);
            let schedule = Schedule::new(kind, now).unwrap();
            World { schedule, now, revision: 0, held: false, leads: true, fails: false, stored: None }
        }

        /// What is compacted in so many turns, and in which of them (from 1).
        fn turns(&mut self, turns: usize) -> Vec<(usize, i64)> {
            let mut compacted = Vec::new();
            for turn in 1..=turns {
                self.revision += i64::from(!self.held);
                self.schedule.sample(self.revision);
                self.stored.iter_mut().for_each(|stored| stored.push((self.now, self.revision)));
                self.now += self.schedule.pause();
                let recall =
                    |ago| Some(self.stored.as_ref()?.iter().rfind(|(time, _)| *time + ago <= self.now)?.1);
                let Some(revision) = self.schedule.due(self.now, self.leads, self.revision, recall) else {
                    continue;
                };
                compacted.push((turn, revision));
                if !self.fails {
                    self.schedule.done(self.now, revision);
                }
            }
            compacted
        }
    }

    #[test]
    fn without_retention_nothing_is_compacted() {
        assert!(Schedule::new(AutoCompaction::Off, Duration::ZERO).is_none());
    }

    #[test]
    fn a_period_of_hours_is_compacted_every_hour() {
        let mut world = World::new(AutoCompaction::Periodic(2 * HOUR));
        assert_eq!(world.schedule.pause(), 6 * MINUTE);
        assert_eq!(world.turns(20), [(20, 1)], "not before the first two hours are over");
        for hour in 1..=3 {
            assert_eq!(world.turns(10), [(10, hour * 10)], "what was current two hours ago");
        }
    }

    #[test]
    fn a_period_of_minutes_is_compacted_every_period() {
        let mut world = World::new(AutoCompaction::Periodic(5 * MINUTE));
        assert_eq!(world.schedule.pause(), MINUTE / 2);
        assert_eq!(world.turns(10), [(10, 1)]);
        for period in 1..=5 {
            assert_eq!(world.turns(10), [(10, period * 10)]);
        }
    }

    #[test]
    fn a_period_of_a_day_is_recorded_hourly() {
        let mut world = World::new(AutoCompaction::Periodic(24 * HOUR));
        assert_eq!(world.turns(240), [(240, 1)]);
        assert_eq!(world.turns(10), [(10, 10)]);
    }

    #[test]
    fn the_retention_holds_however_often_a_member_restarts() {
        for (period, period_turns) in [(5 * MINUTE, 10), (24 * HOUR, 240)] {
            for uptime in [1, 3, 9, 80, 239, 250] {
                let mut world = World::new(AutoCompaction::Periodic(period));
                world.stored = Some(Vec::new());
                let mut compacted = 0;
                for turn in 1..=1000 {
                    compacted = world.turns(1).last().map_or(compacted, |(_, revision)| *revision);
                    let kept = world.revision - compacted + 1;
                    let is_right = kept >= period_turns.min(turn) && kept <= period_turns + 11;
                    assert!(
                        is_right,
                        "{period:?}, restarted every {uptime} turns: {kept} revisions in turn {turn}"
                    );
                    if turn % uptime == 0 {
                        world.schedule = Schedule::new(AutoCompaction::Periodic(period), world.now).unwrap();
                    }
                }
            }
        }
    }

    #[test]
    fn only_the_leader_compacts() {
        let mut world = World::new(AutoCompaction::Periodic(HOUR));
        world.leads = false;
        assert_eq!(world.turns(33), []);
        world.leads = true;
        assert_eq!(world.turns(1), [(1, 24)], "at once, and what was current an hour ago");
        assert_eq!(world.turns(10), [(10, 34)]);
    }

    #[test]
    fn a_revision_is_compacted_once() {
        let mut world = World::new(AutoCompaction::Periodic(5 * MINUTE));
        (world.held, world.revision) = (true, 101);
        assert_eq!(world.turns(10), [(10, 101)]);
        assert_eq!(world.turns(50), []);
        world.held = false;
        assert_eq!(world.turns(11), [(11, 102)]);
    }

    #[test]
    fn a_failed_compaction_is_retried() {
        let mut world = World::new(AutoCompaction::Periodic(5 * MINUTE));
        world.fails = true;
        assert_eq!(world.turns(12), [(10, 1), (11, 1), (12, 2)]);
        world.fails = false;
        assert_eq!(world.turns(2), [(1, 3)]);
    }

    #[test]
    fn retention_by_revisions_is_checked_every_five_minutes() {
        let mut world = World::new(AutoCompaction::Revision(10));
        world.held = true;
        assert_eq!(world.schedule.pause(), 5 * MINUTE);
        for (revision, compacted) in
            [(1, None), (10, None), (11, Some(1)), (100, Some(90)), (100, None), (200, Some(190))]
        {
            world.revision = revision;
            assert_eq!(world.turns(1).first().map(|(_, to)| *to), compacted, "at {revision}");
        }
        world.leads = false;
        world.revision = 300;
        assert_eq!(world.turns(36), []);
        world.leads = true;
        assert_eq!(world.turns(1), [(1, 290)]);
        world.fails = true;
        world.revision = 400;
        assert_eq!(world.turns(2), [(1, 390), (2, 390)]);
    }

    #[test]
    fn very_short_periods_are_kept() {
        let mut world = World::new(AutoCompaction::Periodic(Duration::from_nanos(5)));
        assert_eq!(world.schedule.pause(), MIN_SAMPLE_INTERVAL);
        assert_eq!(world.turns(2), [(1, 1), (2, 2)]);
    }
}
