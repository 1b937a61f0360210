//! The rows of the table: loads with their targets.

mod backups;
mod bulk;
mod cold;
mod crowds;
mod floor;
mod growth;
mod kubernetes;
pub(crate) mod kv;
mod lease;
mod members;
mod objects;
mod pause;
mod replicas;
pub(crate) mod shapes;
mod sizes;
mod space;
mod subject;
mod trips;
mod updates;
mod upkeep;
mod watch;

use anyhow::Result;

use crate::metric::{Bound, Metric, Sample, Target};
use trips::{FOLLOWER, LEADER};

pub(crate) use subject::{Settings, Subject};

/// A row of the table.
pub(crate) struct Row {
    /// The name for `--rows`.
    pub(crate) name: &'static str,
    /// The description.
    pub(crate) title: &'static str,
    /// It kills the server or removes its data, so it cannot use a running one.
    pub(crate) starts_server: bool,
    /// It measures a feature that etcd does not have.
    pub(crate) cairn_only: bool,
    /// The targets are for the full size. A quick run is not judged.
    pub(crate) sized: bool,
    /// It works on a store whose size can be chosen, and which rows of one run share then.
    pub(crate) shares_store: bool,
    /// It takes minutes, and runs only if it is named.
    pub(crate) long: bool,
    /// The number of members that it needs.
    pub(crate) members: Members,
    /// The targets.
    pub(crate) targets: &'static [Target],
    /// Runs it once.
    pub(crate) run: fn(&mut Subject<'_>, &Settings) -> Result<Sample>,
}

/// The number of members that a row needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Members {
    /// One or more.
    Any,
    /// One: it measures a restart, or the memory of one process.
    One,
    /// Several.
    Several,
}

impl Members {
    /// True if this number is supported.
    pub(crate) fn include(self, members: usize) -> bool {
        match self {
            Members::Any => true,
            Members::One => members == 1,
            Members::Several => members > 1,
        }
    }
}

const fn per_cpu(times: f64) -> Target {
    Target { metric: Metric::PerCpu, bound: Bound::TimesAtLeast(times) }
}

const P99: Target = Target { metric: Metric::P99, bound: Bound::TimesAtMost(1.0) };

/// For rows in which all servers get the same load.
const SMALLER: Target = Target { metric: Metric::PeakRss, bound: Bound::TimesAtMost(1.0) };

const PLAIN: Row = Row {
    name: "",
    title: "",
    starts_server: false,
    cairn_only: false,
    sized: false,
    shares_store: false,
    long: false,
    members: Members::Any,
    targets: &[P99],
    run: |_, _| Ok(Sample(std::collections::BTreeMap::new())),
};

const CLUSTER: Row = Row { members: Members::Several, ..PLAIN };

/// The default targets for clusters.
pub(crate) const OF_SEVERAL: &[Target] = &[per_cpu(2.0), P99];

/// The limit for the slowdown by a paused follower, or by work on the whole database.
const UNDISTURBED: Target = Target { metric: Metric::Slowdown, bound: Bound::AtMost(1.2) };

/// The limits for the size of the store and the bytes written, relative to the data.
const PACKED: &[Target] = &[
    Target { metric: Metric::Space, bound: Bound::AtMost(1.25) },
    Target { metric: Metric::Written, bound: Bound::AtMost(2.3) },
];

/// The targets for puts with the sizes of Kubernetes' objects.
const TWICE_AS_FAST: &[Target] =
    &[Target { metric: Metric::Throughput, bound: Bound::TimesAtLeast(2.0) }, per_cpu(2.0), P99];

/// Objects with the size of pods.
const OBJECTS: Row = Row { members: Members::One, long: true, ..PLAIN };

/// Puts beside work on the whole database.
const UPKEEP: Row = Row { sized: true, shares_store: true, targets: &[UNDISTURBED], ..PLAIN };

const WITHIN_LIMIT: Target = Target { metric: Metric::MemoryShare, bound: Bound::AtMost(1.0) };

/// Updates beside a background job.
const JOB: Row = Row {
    targets: &[Target { metric: Metric::Slowdown, bound: Bound::AtMost(2.0) }, WITHIN_LIMIT],
    ..UPKEEP
};

/// The same for a job that only Cairn has.
const OWN_JOB: Row = Row { starts_server: true, cairn_only: true, long: true, ..JOB };

const NO_COPY: Target = Target { metric: Metric::Copied, bound: Bound::AtMost(0.0) };

/// The database file over many compaction cycles.
const SPACE: Row = Row {
    starts_server: true,
    targets: &[
        Target { metric: Metric::Held, bound: Bound::AtMost(1.5) },
        Target { metric: Metric::Growth, bound: Bound::AtMost(1.02) },
        NO_COPY,
    ],
    ..DISK
};

const DISK: Row = Row { members: Members::One, sized: true, long: true, targets: PACKED, ..PLAIN };

/// Ten times as much of something as large clusters have.
const CROWD: Row =
    Row { members: Members::One, sized: true, long: true, targets: SOONER_AND_SMALLER, ..PLAIN };

const SOONER_AND_SMALLER: &[Target] =
    &[Target { metric: Metric::WorkTime, bound: Bound::TimesAtMost(1.0) }, SMALLER];

/// Replicas and backups, which only Cairn has.
const CAIRN_ALONE: Row =
    Row { cairn_only: true, starts_server: true, sized: true, long: true, targets: &[], ..PLAIN };

/// Data of an unusual shape.
const SHAPE: Row = Row { starts_server: true, ..OBJECTS };
const SCALING: Row =
    Row { targets: &[Target { metric: Metric::Tenfold, bound: Bound::AtMost(2.0) }], ..SHAPE };
const LONG_KEYS: Row = Row { targets: &[per_cpu(0.67)], ..SHAPE };
const HASH: Row =
    Row { targets: &[Target { metric: Metric::WorkTime, bound: Bound::TimesAtMost(2.0) }], ..SHAPE };

const NO_MORE_CPU: Row =
    Row { targets: &[Target { metric: Metric::Cpu, bound: Bound::TimesAtMost(1.0) }], ..SHAPE };

/// etcd's pages count all later keys, so that it needs minutes for these lists.
const PAGED: Row = Row {
    cairn_only: true,
    sized: true,
    targets: &[Target { metric: Metric::BesideWrites, bound: Bound::AtMost(1.5) }],
    ..SHAPE
};

/// Updates beside their bare messages and syncs.
const FLOOR: Row = Row { starts_server: true, cairn_only: true, long: true, ..CLUSTER };

/// All rows, in the order of the table.
pub(crate) static ROWS: [Row; 97] = [
    Row { name: "put-1", title: "put, 1 client", run: kv::put_one, ..PLAIN },
    Row {
        name: "put-1000",
        title: "put, 1,000 clients on 50 connections",
        targets: &[per_cpu(2.0), P99],
        run: kv::put_many,
        ..PLAIN
    },
    Row {
        name: "put-rate",
        title: "put, 5,000/s offered (of several members 1,000/s)",
        run: kv::put_rate,
        ..PLAIN
    },
    Row {
        name: "put-rate-1000",
        title: "put, 2,000/s offered (of several members 1,000/s) by 1,000 clients on as many connections",
        targets: &[P99, SMALLER],
        run: kv::put_from_many,
        ..PLAIN
    },
    Row {
        name: "get-1",
        title: "linearizable get, 1 client",
        targets: &[per_cpu(1.6), P99],
        run: kv::get_one,
        ..PLAIN
    },
    Row {
        name: "get-1000",
        title: "linearizable get, 1,000 clients",
        targets: &[per_cpu(1.6), P99],
        run: kv::get_many,
        ..PLAIN
    },
    Row {
        name: "get-serializable-1000",
        title: "serializable get, 1,000 clients",
        targets: &[per_cpu(1.6), P99],
        run: kv::get_serializable,
        ..PLAIN
    },
    Row {
        name: "pages",
        title: "500-key pages of 100,000 keys, 50 clients",
        targets: &[per_cpu(1.6), P99],
        run: kv::pages,
        ..PLAIN
    },
    Row {
        name: "txn-1000",
        title: "compare-and-put, 1,000 clients",
        targets: &[per_cpu(2.0), P99],
        run: |subject, settings| kv::compare_and_put(subject, settings, settings.many(), subject::VALUE),
        ..PLAIN
    },
    Row {
        name: "mix-1000",
        title: "90 gets to 10 puts, 1,000 clients",
        targets: &[per_cpu(1.6), P99],
        run: kv::mix,
        ..PLAIN
    },
    Row {
        name: "grant-1000",
        title: "lease grant, 1,000 clients",
        targets: &[per_cpu(2.0), P99],
        run: lease::grant,
        ..PLAIN
    },
    Row {
        name: "keepalive-1000",
        title: "lease keep-alive, 1,000 leases and streams",
        run: lease::keep_alive,
        ..PLAIN
    },
    Row {
        name: "watch-one-key",
        title: "events to 1,000 watchers of one key, 50 streams",
        targets: &[per_cpu(3.0), P99],
        run: watch::one_key,
        ..PLAIN
    },
    Row {
        name: "watch-many-keys",
        title: "events to 100 watchers of 10,000 keys, 50 streams",
        targets: &[per_cpu(3.0), P99],
        run: watch::many_keys,
        ..PLAIN
    },
    Row {
        name: "watch-rate",
        title: "events to 1,000 watchers of one key, 50 puts/s offered",
        targets: &[per_cpu(3.0), P99],
        run: watch::rate,
        ..PLAIN
    },
    Row {
        name: "watch-light",
        title: "events to 32 watchers of one key, 32 streams, 20 puts/s offered",
        run: watch::light,
        ..PLAIN
    },
    Row {
        name: "watch-10000",
        title: "10,000 watchers of as many keys, 50 streams, 1,000 puts/s offered",
        targets: &[P99, SMALLER],
        run: watch::many_watchers,
        ..PLAIN
    },
    Row {
        name: "watch-pods",
        title: "events of 20,000 bytes to 3 watchers of all keys, 64 puts in flight",
        targets: &[per_cpu(2.0), P99],
        run: watch::pods,
        ..PLAIN
    },
    Row {
        name: "node-leases",
        title: "events of 500 bytes to 3 watchers of 130,000 keys, 13,000 puts/s offered",
        members: Members::Several,
        long: true,
        run: watch::node_leases,
        ..PLAIN
    },
    Row {
        name: "lists",
        title: "lists of 50,000 keys of 1 KiB, 1 client",
        targets: &[per_cpu(3.0), P99],
        run: kv::lists,
        ..PLAIN
    },
    Row {
        name: "load",
        members: Members::One,
        title: "1,000,000 keys put by 1,000 clients, then kill -9 and restart",
        sized: true,
        targets: &[
            P99,
            Target { metric: Metric::PeakRss, bound: Bound::TimesAtMost(0.5) },
            Target { metric: Metric::Restart, bound: Bound::AtMost(1.0) },
        ],
        run: bulk::load,
        ..PLAIN
    },
    Row {
        name: "compaction",
        title: "put, 5,000/s offered, while 500,000 versions are compacted",
        run: pause::compaction,
        ..UPKEEP
    },
    Row {
        name: "compact-idle",
        title: "490,000 of 500,000 versions are compacted, and nothing else happens",
        sized: true,
        long: true,
        run: sizes::compact,
        ..PLAIN
    },
    Row {
        name: "idle",
        title: "nothing happens for a minute",
        members: Members::Several,
        long: true,
        targets: &[Target { metric: Metric::Idle, bound: Bound::TimesAtMost(0.5) }],
        run: members::idle,
        ..PLAIN
    },
    Row {
        name: "small-cluster",
        title: "compare-and-put of 256 bytes, 5/s for ten minutes, with a compaction",
        members: Members::Several,
        long: true,
        targets: &[Target { metric: Metric::Cpu, bound: Bound::TimesAtMost(0.5) }],
        run: updates::small_cluster,
        ..PLAIN
    },
    Row {
        name: "list",
        members: Members::One,
        title: "one list of 50,000 keys of 1 KiB",
        sized: true,
        targets: &[Target { metric: Metric::ListGrowth, bound: Bound::AtMost(128e6) }],
        run: bulk::list,
        ..PLAIN
    },
    Row {
        name: "list-put",
        title: "put, 5,000/s offered, beside lists of 50,000 keys",
        sized: true,
        run: pause::lists,
        ..PLAIN
    },
    Row {
        name: "update-100",
        title: "compare-and-put of 10 kB, 100/s offered",
        run: |subject, settings| updates::at_rate(subject, settings, 100.0),
        ..PLAIN
    },
    Row {
        name: "update-500",
        title: "compare-and-put of 10 kB, 500/s offered",
        run: |subject, settings| updates::at_rate(subject, settings, 500.0),
        ..PLAIN
    },
    Row {
        name: "update-2000",
        title: "compare-and-put of 10 kB, 2,000/s offered",
        run: |subject, settings| updates::at_rate(subject, settings, 2_000.0),
        ..PLAIN
    },
    Row {
        name: "txn-10k",
        title: "compare-and-put of 10 kB, 200 clients",
        targets: &[per_cpu(2.6), P99],
        run: |subject, settings| kv::compare_and_put(subject, settings, objects::CLIENTS, updates::POD),
        ..OBJECTS
    },
    Row {
        name: "get-10k",
        title: "random gets of 10 kB from 300 MB, 200 clients",
        targets: &[per_cpu(3.0), P99],
        run: objects::gets,
        ..OBJECTS
    },
    Row {
        name: "pages-50mb",
        title: "pages of 500 values of 10 kB from 50 MB, 10 clients",
        targets: &[per_cpu(2.0), P99],
        run: |subject, settings| objects::pages(subject, settings, objects::FEW),
        ..OBJECTS
    },
    Row {
        name: "pages-300mb",
        title: "pages of 500 values of 10 kB from 300 MB, 10 clients",
        targets: &[per_cpu(2.0), P99],
        run: |subject, settings| objects::pages(subject, settings, objects::MANY),
        ..OBJECTS
    },
    Row {
        name: "pages-updated",
        title: "pages of 500 values of 10 kB from 300 MB that were written in random order",
        targets: &[per_cpu(2.0), P99],
        run: objects::updated_pages,
        ..OBJECTS
    },
    Row {
        name: "pages-zstd",
        title: "pages of 500 values of 10 kB from 300 MB, which Cairn compresses",
        starts_server: true,
        targets: &[per_cpu(1.0), P99],
        run: objects::compressed_pages,
        ..OBJECTS
    },
    Row {
        name: "put-snapshot",
        title: "500 updates/s of 10 kB while a snapshot of 1 GiB is saved",
        run: upkeep::snapshot,
        ..JOB
    },
    Row {
        name: "put-defragment",
        title: "500 updates/s of 10 kB while 1 GiB is defragmented",
        run: upkeep::defragment,
        ..JOB
    },
    Row {
        name: "put-compact",
        title: "500 updates/s of 10 kB while the replaced tenth of 1 GiB is compacted",
        run: upkeep::compaction,
        ..JOB
    },
    Row {
        name: "put-hashkv",
        title: "500 updates/s of 10 kB while 1 GiB is hashed",
        run: upkeep::hash_kv,
        ..JOB
    },
    Row {
        name: "put-scrub",
        title: "500 updates/s of 10 kB while 1 GiB is scrubbed (Cairn alone)",
        run: upkeep::scrub,
        ..OWN_JOB
    },
    Row {
        name: "put-backup",
        title: "500 updates/s of 10 kB while 1 GiB is backed up to a folder (Cairn alone)",
        run: upkeep::backup,
        ..OWN_JOB
    },
    Row {
        name: "put-drill",
        title: "500 updates/s of 10 kB while a drill restores 1 GiB (Cairn alone)",
        run: upkeep::drill,
        ..OWN_JOB
    },
    Row {
        name: "put-prune",
        title: "500 updates/s of 10 kB while a backup of 1 GiB is pruned (Cairn alone)",
        run: upkeep::pruning,
        ..OWN_JOB
    },
    Row {
        name: "rollouts",
        title: "100 MB of pods, ten cycles of rollout, compaction and calm",
        targets: &[NO_COPY],
        run: space::rollouts,
        ..SPACE
    },
    Row {
        name: "steady-2k",
        title: "100 MB in values of 2 kB, 32 cycles of random updates and compaction",
        run: |subject, settings| space::steady(subject, settings, 2_000),
        ..SPACE
    },
    Row {
        name: "steady-10k",
        title: "100 MB in values of 10 kB, 32 cycles of random updates and compaction",
        run: |subject, settings| space::steady(subject, settings, 10_000),
        ..SPACE
    },
    Row {
        name: "backup-lag",
        title: "backups to a folder, 20 MB/s of updates offered (Cairn alone)",
        targets: &[
            Target { metric: Metric::BackupLag, bound: Bound::AtMost(5.0) },
            Target { metric: Metric::Throughput, bound: Bound::AtLeast(1_950.0) },
            WITHIN_LIMIT,
        ],
        run: backups::lag,
        ..CAIRN_ALONE
    },
    Row {
        name: "backup-backlog",
        title: "backups to a folder after a burst of 300 MB, 20 MB/s of updates offered (Cairn alone)",
        targets: &[Target { metric: Metric::BackupPause, bound: Bound::AtMost(2.0) }, WITHIN_LIMIT],
        run: backups::backlog,
        ..CAIRN_ALONE
    },
    Row {
        name: "put-2k",
        title: "put of 2,000 bytes, 1,000 clients",
        targets: TWICE_AS_FAST,
        run: sizes::put_2k,
        ..PLAIN
    },
    Row {
        name: "put-10k",
        title: "put of 10,000 bytes, 1,000 clients",
        targets: TWICE_AS_FAST,
        run: sizes::put_10k,
        ..PLAIN
    },
    Row {
        name: "pods",
        members: Members::One,
        long: true,
        title: "10,000 pods, 600 puts/s offered, a compaction and a defragmentation",
        targets: &[
            P99,
            Target { metric: Metric::LogSync, bound: Bound::TimesAtMost(1.0) },
            Target { metric: Metric::Commit, bound: Bound::TimesAtMost(1.0) },
        ],
        run: sizes::pods,
        ..PLAIN
    },
    Row {
        name: "start-2k",
        members: Members::One,
        starts_server: true,
        title: "200,000 keys of 2,000 bytes, kill -9, and a start from a cold disk",
        sized: true,
        shares_store: true,
        targets: &[
            Target { metric: Metric::Restart, bound: Bound::TimesAtMost(1.0) },
            Target { metric: Metric::Restart, bound: Bound::AtMost(10.0) },
            Target { metric: Metric::RestartRss, bound: Bound::TimesAtMost(1.0) },
            Target { metric: Metric::RestartRss, bound: Bound::AtMost(1.5e9) },
        ],
        run: sizes::start,
        ..PLAIN
    },
    Row {
        name: "disk-100",
        title: "400 MB in values of 100 bytes, half of them replaced, compacted and defragmented",
        run: sizes::disk_100,
        ..DISK
    },
    Row {
        name: "disk-2k",
        title: "400 MB in values of 2,000 bytes, half of them replaced, compacted and defragmented",
        run: sizes::disk_2k,
        ..DISK
    },
    Row {
        name: "disk-10k",
        title: "400 MB in values of 10,000 bytes, half of them replaced, compacted and defragmented",
        run: sizes::disk_10k,
        ..DISK
    },
    Row {
        name: "disk-1m",
        title: "400 MB in values of 1,000,000 bytes, half of them replaced, compacted and defragmented",
        run: sizes::disk_1m,
        ..DISK
    },
    Row {
        name: "many-watches",
        title: "1,000,000 watches of as many keys are created on 20 connections",
        run: crowds::watches,
        ..CROWD
    },
    Row {
        name: "many-leases",
        title: "200,000 leases with a key each are renewed at once, and end in one second",
        run: crowds::leases,
        ..CROWD
    },
    Row {
        name: "many-connections",
        title: "5,000 connections are opened at once, each with a get",
        run: crowds::connections,
        ..CROWD
    },
    Row {
        name: "many-users",
        title: "50,000 users with a role of their own are added",
        run: crowds::users,
        ..CROWD
    },
    Row {
        name: "many-keys",
        title: "5,000,000 keys of 64 bytes are counted and listed",
        targets: &[Target { metric: Metric::Whole, bound: Bound::TimesAtMost(1.0) }, SMALLER],
        starts_server: true,
        run: crowds::keys,
        ..CROWD
    },
    Row {
        name: "revocation",
        title: "a user with 100,000 watches on one stream loses the right to them",
        targets: &[Target { metric: Metric::LongestPut, bound: Bound::AtMost(0.1) }],
        run: crowds::revocation,
        ..CROWD
    },
    Row {
        name: "first-put",
        members: Members::One,
        title: "empty directory to first put",
        starts_server: true,
        targets: &[Target { metric: Metric::FirstPut, bound: Bound::AtMost(0.1) }],
        run: bulk::first_put,
        ..PLAIN
    },
    Row { name: "put-1-follower", title: "put, 1 client of a follower", run: members::put_one, ..CLUSTER },
    Row {
        name: "get-1-follower",
        title: "linearizable get, 1 client of a follower",
        run: members::get_one,
        ..CLUSTER
    },
    Row {
        name: "txn-1-follower",
        title: "compare-and-put, 1 client of a follower",
        run: trips::txn,
        ..CLUSTER
    },
    Row { name: "lock-1-follower", title: "free lock, 1 client of a follower", run: trips::lock, ..CLUSTER },
    Row {
        name: "get-rate-leader",
        title: "linearizable get at the leader, 50/s offered",
        run: trips::get::<LEADER>,
        ..CLUSTER
    },
    Row {
        name: "get-rate-follower",
        title: "linearizable get at a follower, 50/s offered",
        run: trips::get::<FOLLOWER>,
        ..CLUSTER
    },
    Row {
        name: "get-busy-leader",
        title: "linearizable get at the leader, 50/s offered beside 200 puts/s",
        run: trips::get_beside_puts::<LEADER>,
        ..CLUSTER
    },
    Row {
        name: "get-busy-follower",
        title: "linearizable get at a follower, 50/s offered beside 200 puts/s",
        run: trips::get_beside_puts::<FOLLOWER>,
        ..CLUSTER
    },
    Row {
        name: "keepalive-follower",
        title: "lease keep-alive at a follower, 50/s offered",
        run: trips::renew,
        ..CLUSTER
    },
    Row {
        name: "watch-follower",
        title: "events at a follower, 10 puts/s at the leader",
        run: trips::event,
        ..CLUSTER
    },
    Row {
        name: "new-member",
        members: Members::Several,
        long: true,
        title: "compare-and-put, 1,000/s offered, while a new member gets 1 GiB and becomes a voter",
        targets: &[UNDISTURBED, Target { metric: Metric::WorkTime, bound: Bound::AtMost(120.0) }],
        run: members::new_member,
        ..UPKEEP
    },
    Row {
        name: "slow-follower-1000",
        title: "put, 1,000 clients, and then the same with one follower paused",
        members: Members::Several,
        targets: &[Target { metric: Metric::SpeedRatio, bound: Bound::AtLeast(0.9) }],
        run: members::put_many,
        ..PLAIN
    },
    Row {
        name: "slow-follower-rate",
        title: "put, 1,000/s offered, and then the same with one follower paused",
        members: Members::Several,
        targets: &[UNDISTURBED],
        run: members::put_rate,
        ..PLAIN
    },
    Row {
        name: "floor-100",
        title: "update-100, and then only its messages and syncs (Cairn alone)",
        run: |subject, settings| floor::compare(subject, settings, 100.0),
        ..FLOOR
    },
    Row {
        name: "floor-500",
        title: "update-500, and then only its messages and syncs (Cairn alone)",
        run: |subject, settings| floor::compare(subject, settings, 500.0),
        ..FLOOR
    },
    Row {
        name: "last-key",
        title: "the last of 10,000 keys, and of 100,000",
        run: shapes::last_key,
        ..SCALING
    },
    Row {
        name: "leased-put",
        title: "a user's put on a lease with 10,000 keys, and with 100,000",
        run: shapes::leased_put,
        ..SCALING
    },
    Row {
        name: "long-keys-put",
        title: "10,000 keys with a common prefix of 4,000 bytes are put",
        run: shapes::put_long_keys,
        ..LONG_KEYS
    },
    Row {
        name: "long-keys-compact",
        title: "the same keys are deleted and compacted",
        run: shapes::compact_long_keys,
        ..LONG_KEYS
    },
    Row {
        name: "hash-10k",
        title: "200 MB in values of 10 kB are hashed on busy cores",
        run: |subject, settings| shapes::hash(subject, settings, updates::POD),
        ..HASH
    },
    Row {
        name: "hash-400",
        title: "200 MB in values of 400 bytes are hashed on busy cores",
        run: |subject, settings| shapes::hash(subject, settings, 400),
        ..HASH
    },
    Row {
        name: "resumed-watches",
        title: "200 streams have missed 50 changes, and 50 MB of other keys",
        run: growth::resumed_watches,
        ..NO_MORE_CPU
    },
    Row {
        name: "paged-list-400k",
        title: "400,000 keys are listed in pages, before and after 2% are updated (Cairn alone)",
        run: |subject, settings| growth::paged_list(subject, settings, 400_000),
        ..PAGED
    },
    Row {
        name: "paged-list-4m",
        title: "4,000,000 keys are listed in pages, before and after 2% are updated (Cairn alone)",
        run: |subject, settings| growth::paged_list(subject, settings, 4_000_000),
        ..PAGED
    },
    Row {
        name: "idle-leases",
        title: "200,000 leases of an hour after a start",
        sized: true,
        run: growth::idle_leases,
        ..NO_MORE_CPU
    },
    Row {
        name: "shared-role",
        title: "a grant to a role with 20 users, and with 2,000 (Cairn alone)",
        cairn_only: true,
        targets: &[Target { metric: Metric::Hundredfold, bound: Bound::AtMost(1.25) }],
        run: growth::shared_role,
        ..SHAPE
    },
    Row {
        name: "cold-readers",
        title: "32 clients get keys from a disk that needs 5 ms, beside one that needs no disk (Cairn alone)",
        cairn_only: true,
        targets: &[
            Target { metric: Metric::Bystander, bound: Bound::AtMost(1.0) },
            Target { metric: Metric::Overlap, bound: Bound::AtLeast(8.0) },
        ],
        run: cold::readers,
        ..SHAPE
    },
    Row {
        name: "nodes-100000",
        title: "the writes of Kubernetes with 100,000 nodes at a twentieth of their rate, in bursts, mutual TLS, ten API servers",
        starts_server: true,
        long: true,
        targets: &[per_cpu(1.0 / 0.30)],
        run: kubernetes::large_cluster,
        ..CLUSTER
    },
    Row {
        name: "catch-up",
        title: "a replica, or a learner of etcd, returns after missing 40 MB",
        run: replicas::catch_up,
        targets: &[Target { metric: Metric::WorkTime, bound: Bound::TimesAtMost(1.0) }],
        ..SHAPE
    },
    Row {
        name: "replica-tree",
        title: "put, 1,000/s offered, with one replica and then with six in a tree (Cairn alone)",
        targets: &[Target { metric: Metric::LeaderCost, bound: Bound::AtMost(1.1) }],
        run: replicas::tree,
        ..CAIRN_ALONE
    },
    Row {
        name: "replica-lag",
        title: "events three levels of replicas down, 5,000 puts/s offered (Cairn alone)",
        targets: &[Target { metric: Metric::LagP99, bound: Bound::AtMost(0.02) }],
        run: |subject, settings| replicas::lag(subject, settings, 5_000.0),
        ..CAIRN_ALONE
    },
    Row {
        name: "replica-lag-light",
        title: "events three levels of replicas down, 1,000 puts/s offered (Cairn alone)",
        targets: &[Target { metric: Metric::LagP99, bound: Bound::AtMost(0.02) }],
        run: |subject, settings| replicas::lag(subject, settings, replicas::LIGHT_RATE),
        ..CAIRN_ALONE
    },
    Row {
        name: "replica-watchers",
        title: "events to 100,000 watchers of 1,000 keys at one replica, 1,000 puts/s offered (Cairn alone)",
        targets: &[Target { metric: Metric::P99, bound: Bound::AtMost(0.1) }],
        run: replicas::watchers,
        ..CAIRN_ALONE
    },
];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::SocketAddr;
    use std::time::Duration;

    use api::etcdserverpb::{PutRequest, RangeResponse};
    use bytes::Bytes;
    use http_body_util::{BodyExt as _, Full};
    use hyper::body::Incoming;
    use prost::Message as _;

    use super::*;
    use crate::client::{OnThisThread, run_calls};
    use crate::engine::{Plan, Run};
    use crate::load::{Caller, Clients, Step, closed_loop};
    use crate::procfs::Probe;

    const SETTINGS: Settings = Settings {
        threads: 2,
        warmup: Duration::ZERO,
        window: Duration::from_millis(20),
        reduced: true,
        gigabytes: None,
        members: 1,
        clients: kv::MANY,
    };

    /// Starts a server that stores nothing. It returns one key for every range, and has no service but KV.
    fn stub() -> SocketAddr {
        let respond = async |request: http::Request<Incoming>| {
            let (status, message) = match request.uri().path().strip_prefix("/etcdserverpb.KV/") {
                Some("Range") => {
                    (0, RangeResponse { kvs: vec![Default::default()], ..Default::default() }.encode_to_vec())
                }
                Some(_) => (0, Vec::new()),
                None => (tonic::Code::Unimplemented as i32, Vec::new()),
            };
            request.into_body().collect().await?;
            let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            let trailers = http::HeaderMap::from_iter([(tonic::Status::GRPC_STATUS, status.into())]);
            let body = Full::new(Bytes::from(frame)).with_trailers(std::future::ready(Some(Ok(trailers))));
            Ok::<_, hyper::Error>(http::Response::new(body))
        };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            run_calls(async {
                let listener = tokio::net::TcpListener::from_std(listener)?;
                while let Ok((socket, _)) = listener.accept().await {
                    socket.set_nodelay(true)?;
                    let socket = hyper_util::rt::TokioIo::new(socket);
                    let service = hyper::service::service_fn(respond);
                    tokio::task::spawn_local(
                        hyper::server::conn::http2::Builder::new(OnThisThread)
                            .serve_connection(socket, service),
                    );
                }
                Ok(())
            })
        });
        address
    }

    fn subject() -> Subject<'static> {
        Subject { addresses: vec![stub()], probe: Probe::default(), server: None, is_cairn: false }
    }

    fn run(name: &str) -> Result<Sample> {
        (ROWS.iter().find(|row| row.name == name).unwrap().run)(&mut subject(), &SETTINGS)
    }

    #[test]
    fn a_closed_loop_counts_each_response_of_each_caller() {
        let subject = subject();
        let plan = Plan { run: Run::ToTheEnd, ..subject.plan(&SETTINGS) };
        let clients = Clients { callers: 7, connections: 3 };
        let load = closed_loop(&plan, &subject.probe, clients, async |caller: Caller| {
            let mut kv = caller.connection.kv();
            let mut puts = 0..10;
            Ok(async move || match puts.next() {
                Some(_) => kv.put(PutRequest::default()).await.map(|_| Step::Completed),
                None => Ok(Step::Finished),
            })
        })
        .unwrap();
        assert_eq!((load.operations, load.latencies.len()), (70, 70));
        let sample = subject.sample(&load).unwrap();
        assert!(sample.get(Metric::P50).unwrap() <= sample.get(Metric::P99).unwrap());
        assert_eq!(sample.get(Metric::PerCpu), None, "the process is unknown");
    }

    /// A call counts if it was due in the window, however late it is sent or answered.
    #[test]
    fn an_open_loop_makes_exactly_the_calls_of_its_schedule_over_all_threads() {
        let calls = run("put-rate").unwrap().get(Metric::Throughput).unwrap() * SETTINGS.window.as_secs_f64();
        assert_eq!(calls.round(), 100.0);
    }

    #[test]
    fn a_row_with_failing_or_wrong_answers_is_an_error() {
        for (name, cause) in
            [("grant-1000", "not implemented"), ("pages", "1 keys in a response that should have 500")]
        {
            let error = run(name).unwrap_err().to_string();
            assert!(error.contains(cause), "{name}: {error}");
        }
    }

    #[test]
    fn names_are_unique_and_every_row_has_a_target() {
        for (at, row) in ROWS.iter().enumerate() {
            assert!(ROWS[..at].iter().all(|other| other.name != row.name), "{}", row.name);
            assert!(!row.targets.is_empty() && !row.title.is_empty(), "{}", row.name);
            assert!(!row.name.contains(','), "{}", row.name);
        }
    }
}
