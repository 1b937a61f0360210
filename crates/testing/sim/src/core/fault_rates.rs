//! Kinds of faults, their rates, and their counts.

use std::fmt;

use crate::Random;

macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident => $text:literal,)*) => {
        /// What can go wrong.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Fault { $($(#[$doc])* $name,)* }

        impl Fault {
            /// All of them.
            pub const ALL: &[Fault] = &[$(Fault::$name,)*];

            /// As it is printed.
            pub fn name(self) -> &'static str {
                match self { $(Fault::$name => $text,)* }
            }
        }
    };
}

faults! {
    /// A message does not arrive.
    Loss => "messages lost",
    /// A message arrives twice.
    Duplicate => "messages doubled",
    /// A message takes up to a second more.
    Delay => "messages delayed",
    /// A message is overtaken by later ones.
    Reorder => "messages reordered",
    /// Two groups of members cannot reach each other.
    Partition => "symmetric partitions",
    /// Some links lose everything, in one direction each.
    OneWay => "asymmetric partitions",
    /// A process ends; what its disk had not synced is lost.
    Crash => "crashes",
    /// A crash that leaves a part of what was being written.
    Torn => "torn writes",
    /// Acknowledged writes that needed no sync are gone after a crash.
    Unsynced => "unsynced writes lost",
    /// A process is paused, and with it its clock.
    Pause => "pauses",
    /// A disk takes up to two seconds for a sync.
    SlowDisk => "slow disks",
    /// A machine takes up to two seconds to apply.
    SlowApply => "slow machines",
    /// A clock that runs up to a tenth too fast or too slow.
    Drift => "drifting clocks",
    /// Leadership is transferred.
    Transfer => "transfers",
    /// A leader is cut off, or crashes, right after its election.
    LeaderLoss => "leaders lost at once",
    /// A member campaigns although there is a leader.
    Campaign => "needless campaigns",
    /// A change of the members.
    Change => "membership changes",
    /// A member gets a hint that the leader's process has ended, which may be wrong.
    Hint => "hints that a leader is gone",
    /// A snapshot is sent to a member that is behind the log.
    Snapshot => "snapshots sent",
    /// A snapshot could not be made, or got lost.
    SnapshotLost => "snapshots lost",
    /// Entries are read from the disk for a member that is behind.
    LogRead => "reads of the log",
    /// A disk releases the log up to a flush.
    Release => "log compactions",
}

/// The number of faults of each kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultCounts([u64; Fault::ALL.len()]);

impl Default for FaultCounts {
    fn default() -> FaultCounts {
        FaultCounts([0; Fault::ALL.len()])
    }
}

impl FaultCounts {
    /// One more of this kind.
    pub fn count(&mut self, fault: Fault) {
        self.0[fault as usize] += 1;
    }

    /// The number of faults of this kind.
    pub fn get(&self, fault: Fault) -> u64 {
        self.0[fault as usize]
    }

    /// The number of kinds that came at least once.
    pub fn kinds(&self) -> usize {
        self.0.iter().filter(|n| **n > 0).count()
    }

    /// Adds those of another run.
    pub fn add(&mut self, other: &FaultCounts) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, n)| *sum += n);
    }
}

impl fmt::Display for FaultCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for fault in Fault::ALL {
            writeln!(f, "{:>14}  {}", self.get(*fault), fault.name())?;
        }
        Ok(())
    }
}

/// How often each fault comes. Zero: never.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultRates {
    /// Of so many messages one is lost.
    pub lose: u64,
    /// Of so many messages one is doubled.
    pub double: u64,
    /// Of so many messages one is delayed.
    pub delay: u64,
    /// Of so many messages one is overtaken.
    pub reorder: u64,
    /// A clock's rate is off by this many thousandths at most.
    pub drift: u64,
    /// Of so many snapshots one cannot be made.
    pub no_snapshot: u64,
    /// Of so many leaders one is lost right after its election.
    pub leader_loss: u64,
    /// Microseconds between two of a kind, on the average.
    pub partition: u64,
    /// See `partition`.
    pub one_way: u64,
    /// See `partition`.
    pub crash: u64,
    /// See `partition`.
    pub pause: u64,
    /// See `partition`.
    pub slow_disk: u64,
    /// See `partition`.
    pub slow_apply: u64,
    /// See `partition`.
    pub transfer: u64,
    /// See `partition`.
    pub campaign: u64,
    /// See `partition`.
    pub change: u64,
    /// See `partition`.
    pub hint: u64,
    /// Microseconds between two flushes of one machine, on the average.
    pub flush: u64,
    /// Microseconds between two batches of proposals, on the average.
    pub write: u64,
    /// Microseconds between two reads, on the average.
    pub read: u64,
}

const SECOND: u64 = 1_000_000;

impl FaultRates {
    /// At least six kinds of faults, chosen at random. Members change if there are any `outsiders`.
    pub fn random(random: &mut Random, outsiders: bool) -> FaultRates {
        let mut rates = FaultRates {
            flush: [SECOND, 4 * SECOND, 20 * SECOND][random.below(3) as usize],
            write: [SECOND / 4, SECOND / 2, SECOND][random.below(3) as usize],
            read: [SECOND / 2, SECOND][random.below(2) as usize],
            ..FaultRates::default()
        };
        if outsiders {
            rates.change = [SECOND, 4 * SECOND][random.below(2) as usize];
        }
        let often = |random: &mut Random| [2 * SECOND, 5 * SECOND, 15 * SECOND][random.below(3) as usize];
        while rates.kinds() < 8 + random.below(4) {
            match random.below(16) {
                0 => rates.lose = [5, 20, 100][random.below(3) as usize],
                1 => rates.double = [5, 50][random.below(2) as usize],
                2 => rates.delay = [5, 50, 200][random.below(3) as usize],
                3 => rates.reorder = [3, 30][random.below(2) as usize],
                4 => rates.drift = [20, 100][random.below(2) as usize],
                5 => rates.no_snapshot = 4,
                6 => rates.partition = often(random),
                7 => rates.one_way = often(random),
                8 | 9 => rates.crash = often(random),
                10 => rates.pause = often(random),
                11 => rates.slow_disk = often(random),
                12 => rates.slow_apply = often(random),
                13 => rates.transfer = often(random),
                14 => rates.leader_loss = [1, 3][random.below(2) as usize],
                _ => (rates.campaign, rates.hint) = (3 * often(random), often(random)),
            }
        }
        rates
    }

    /// Microseconds between two of a kind, on the average; zero for those that never come by themselves.
    pub(crate) fn mean(&self, fault: Fault) -> u64 {
        match fault {
            Fault::Partition => self.partition,
            Fault::OneWay => self.one_way,
            Fault::Crash => self.crash,
            Fault::Pause => self.pause,
            Fault::SlowDisk => self.slow_disk,
            Fault::SlowApply => self.slow_apply,
            Fault::Transfer => self.transfer,
            Fault::Campaign => self.campaign,
            Fault::Change => self.change,
            Fault::Hint => self.hint,
            _ => 0,
        }
    }

    /// How many kinds of faults can come.
    pub fn kinds(&self) -> u64 {
        let FaultRates { lose, double, delay, reorder, drift, no_snapshot, partition, one_way, .. } = *self;
        let FaultRates {
            leader_loss, crash, pause, slow_disk, slow_apply, transfer, campaign, change, ..
        } = *self;
        let mild = [lose, double, delay, reorder, drift, no_snapshot, partition, one_way];
        let harsh = [leader_loss, crash, pause, slow_disk, slow_apply, transfer, campaign, change];
        mild.into_iter().chain(harsh).filter(|n| *n > 0).count() as u64
    }
}
