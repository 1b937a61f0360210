//! What one seed decides before the run: sizes, timers, and which faults there are.

use std::time::Duration;

use apply::snapshot::Format;

use crate::Random;

/// A point or span of simulated time, in microseconds.
pub type Time = u64;

/// A millisecond.
pub(crate) const MILLISECOND: Time = 1_000;
/// A second.
pub(crate) const SECOND: Time = 1_000_000;

/// Kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Fault {
    Loss,
    Duplication,
    Delay,
    Reordering,
    Partition,
    OneWayPartition,
    ProcessKill,
    PowerLoss,
    TornFlush,
    FsyncError,
    WriteError,
    FullDisk,
    SlowDisk,
    Pause,
    ClockJump,
    ClockDrift,
    SlowApply,
    FalseGone,
    Transfer,
    AddMember,
    RemoveMember,
    PromoteMember,
    ReplaceMember,
    Compaction,
    Snapshot,
    WatchLoss,
    WatchLag,
    LostAnswer,
    LeaseExpiry,
    LateReturn,
}

impl Fault {
    /// All of them.
    pub const ALL: [Fault; 30] = [
        Fault::Loss,
        Fault::Duplication,
        Fault::Delay,
        Fault::Reordering,
        Fault::Partition,
        Fault::OneWayPartition,
        Fault::ProcessKill,
        Fault::PowerLoss,
        Fault::TornFlush,
        Fault::FsyncError,
        Fault::WriteError,
        Fault::FullDisk,
        Fault::SlowDisk,
        Fault::Pause,
        Fault::ClockJump,
        Fault::ClockDrift,
        Fault::SlowApply,
        Fault::FalseGone,
        Fault::Transfer,
        Fault::AddMember,
        Fault::RemoveMember,
        Fault::PromoteMember,
        Fault::ReplaceMember,
        Fault::Compaction,
        Fault::Snapshot,
        Fault::WatchLoss,
        Fault::WatchLag,
        Fault::LostAnswer,
        Fault::LeaseExpiry,
        Fault::LateReturn,
    ];
}

/// The number of faults of each kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultCounts(pub(crate) [u64; Fault::ALL.len()]);

impl FaultCounts {
    pub(crate) fn count(&mut self, fault: Fault) {
        self.0[fault as usize] += 1;
    }

    /// The number of faults of this kind.
    pub fn get(&self, fault: Fault) -> u64 {
        self.0[fault as usize]
    }

    /// The number of kinds that came at least once.
    pub fn kinds(&self) -> usize {
        self.0.iter().filter(|count| **count > 0).count()
    }

    /// Adds another run's.
    pub fn add(&mut self, other: &FaultCounts) {
        self.0.iter_mut().zip(other.0).for_each(|(mine, theirs)| *mine += theirs);
    }
}

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Members that bootstrap the cluster.
    pub members: usize,
    /// How long faults are injected.
    pub fault_time: Time,
    /// After faults have ended: half of it for progress, half of it until clients have stopped.
    pub recovery_time: Time,
    /// The interval of ticks.
    pub tick: Time,
    /// Ticks to an election.
    pub election_ticks: u64,
    /// Clients that read and write.
    pub clients: usize,
    /// Clients that only read, so that none waits for a write at a member that cannot commit.
    pub readers: usize,
    /// Clients that keep a lease alive.
    pub lease_clients: usize,
    /// Clients that watch.
    pub watchers: usize,
    /// The mean pause of a client between two requests.
    pub think_time: Time,
    /// The mean time between two faults.
    pub fault_interval: Time,
    /// The kinds of faults that are injected.
    pub faults: Vec<Fault>,
    /// Where machines find their cluster by themselves: every learner is promoted.
    pub auto_promote: bool,
    /// Bytes of a segment of the log.
    pub segment_bytes: u64,
    /// Bytes of the log that are kept for backups.
    pub log_kept: u64,
    /// Applied entries between two records in the log that they are flushed.
    pub snapshot_count: u64,
    /// Applied entries that memory and log keep for followers.
    pub catch_up: u64,
    /// The bytes of those entries that stay in memory.
    pub log_cache: usize,
    /// The age at which applied changes are flushed.
    pub flush_age: Time,
    /// The interval of lease checkpoints.
    pub checkpoint: Time,
    /// The most that a member's clock may run fast or slow, in permille.
    pub drift: u64,
    /// Bounds of watch streams are small.
    pub small_streams: bool,
    /// Threads of each member for clients.
    pub shards: usize,
    /// Rows per step of a compaction.
    pub compaction_batch: usize,
    /// The history that automatic compaction keeps, if it is on.
    pub retention: Option<Duration>,
    /// The interval at which the leader compares the hashes of all members; zero means never.
    pub corrupt_check: Duration,
    /// `--scrub-interval`.
    pub scrub_interval: Time,
    /// The format of snapshots. etcd's is sent to members that run etcd.
    pub snapshot_format: Format,
    /// Random bits, of which each process takes one as its `--compression`.
    pub compression: u64,
    /// Authentication is enabled early in the run.
    pub authentication: bool,
    /// Members keep history, and tenants compact and read it. They enable authentication, so `authentication`
    /// must be false.
    pub tenants: bool,
    /// A small `--quota-backend-bytes`. History is then kept until space is short.
    pub quota: Option<i64>,
    /// The machines of `--preferred-leaders`.
    pub preferred_leaders: Vec<usize>,
    /// The machines with `--backup-key-file`.
    pub key_holders: Vec<usize>,
    /// If true, a former leader always counts as connected, so members wait for the proposals that it passes
    /// on.
    pub stays_connected: bool,
    /// Whether members judge their links. Otherwise all count as good, so that the leader stays in a
    /// partition.
    pub probes_links: bool,
    /// Without it, the caches have every page.
    pub misses: Option<Misses>,
    /// The members that run etcd.
    pub etcd: Option<Etcd>,
}

/// How reads miss the caches.
#[derive(Clone, Copy, Debug)]
pub struct Misses {
    /// The share of the reads of the store's file that miss the page cache, in permille.
    pub permille: u64,
    /// The size of redb's cache.
    pub cache_bytes: usize,
    /// The size of the cache for reads of single keys.
    pub record_bytes: usize,
    /// The longest time before a read is repeated.
    pub longest_wait: Time,
}

impl Misses {
    pub(crate) fn from_seed(seed: u64, longest_wait: Time) -> Misses {
        let mut random = Random::new(seed ^ 0xcac4_e000);
        Misses {
            permille: [100, 500, 1000][random.below(3) as usize],
            cache_bytes: [0, 16 << 10, 1 << 20][random.below(3) as usize],
            record_bytes: [0, 1 << 20][random.below(2) as usize],
            longest_wait,
        }
    }
}

/// The part of a mixed cluster that runs etcd.
#[derive(Clone, Debug)]
pub struct Etcd {
    /// The machines on which etcd starts.
    pub machines: Vec<usize>,
    /// Its release.
    pub version: peer::EtcdVersion,
    /// Its `--max-learners`.
    pub max_learners: usize,
    /// That of Cairn's members.
    pub max_learners_of_cairn: usize,
}

impl Plan {
    /// The plan of a seed.
    pub fn from_seed(seed: u64) -> Plan {
        let mut random = Random::new(seed ^ 0x7a3d_99d1_55b2_6e01);
        let members = [1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7][random.below(12) as usize];
        // Many kinds, so that six of them come soon.
        let mut faults = Fault::ALL.to_vec();
        let keep = 14 + random.below(Fault::ALL.len() as u64 - 13) as usize;
        while faults.len() > keep {
            faults.swap_remove(random.below(faults.len() as u64) as usize);
        }
        // Some runs are shorter and have more requests.
        let busy = random.one_in(4);
        let fault_time = if busy { 30 + random.below(40) } else { 60 + random.below(120) };
        Plan {
            members,
            fault_time: fault_time * SECOND,
            recovery_time: 60 * SECOND,
            tick: 100 * MILLISECOND,
            election_ticks: 10,
            clients: 2 + random.below(4) as usize,
            readers: random.below(3) as usize,
            lease_clients: random.below(5) as usize,
            watchers: random.below(7) as usize,
            think_time: if busy { 20 + random.below(150) } else { 300 + random.below(1500) } * MILLISECOND,
            fault_interval: if busy { 1 + random.below(3) } else { 1 + random.below(8) } * SECOND,
            faults,
            auto_promote: true,
            segment_bytes: 4096 << random.below(4),
            log_kept: 0,
            snapshot_count: 5 + random.below(100),
            catch_up: random.below(60),
            log_cache: 1 << 20,
            flush_age: (1 + random.below(20)) * SECOND,
            checkpoint: (1 + random.below(8)) * SECOND,
            drift: random.below(60),
            small_streams: random.one_in(2),
            shards: 1 + random.below(3) as usize,
            compaction_batch: 5 + random.below(35) as usize,
            retention: None,
            corrupt_check: Duration::from_secs(20 * random.below(2)),
            scrub_interval: (10 + random.below(50)) * SECOND,
            snapshot_format: if random.one_in(4) { Format::Bolt } else { Format::Pairs },
            compression: random.next_u64(),
            authentication: false,
            tenants: false,
            quota: None,
            preferred_leaders: Vec::new(),
            key_holders: Vec::new(),
            stays_connected: false,
            probes_links: false,
            misses: None,
            etcd: None,
        }
    }

    /// A plan with so many members, one client that writes now and then, and no faults.
    pub(crate) fn quiet(seed: u64, members: usize) -> Plan {
        Plan {
            members,
            clients: 1,
            readers: 0,
            lease_clients: 0,
            watchers: 0,
            think_time: SECOND,
            faults: Vec::new(),
            ..Plan::from_seed(seed)
        }
    }

    /// Members differ, and each may change its flag at every other start.
    pub(crate) fn compresses(&self, machine: usize, start: u64) -> bool {
        self.compression.rotate_right(9 * machine as u32 + start as u32 / 2) & 1 == 1
    }

    /// The release of etcd that starts on a machine, unless Cairn does.
    pub(crate) fn etcd_on(&self, machine: usize) -> Option<peer::EtcdVersion> {
        self.etcd.as_ref().filter(|etcd| etcd.machines.contains(&machine)).map(|etcd| etcd.version)
    }

    pub(crate) fn allows(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        controllers::request_timeout(Duration::from_micros(self.election_timeout()))
    }

    pub(crate) fn election_timeout(&self) -> Time {
        self.tick * self.election_ticks
    }
}
