//! The state that all simulated threads share. The thread that has it runs, and hands it to the next one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::checks::{Checked, Checks, Violation};
use super::controller_host::RecordFile;
use super::disk_reads::MissCounts;
use super::etcd::DoubtCounts;
use super::event::{Event, ProcessId};
use super::floors::FloorCounts;
use super::network::Network;
use super::peers::Headers;
use super::plan::{FaultCounts, Plan, SECOND, Time};
use crate::Random;
use crate::queue::Queue;

/// What a machine knows about its damaged data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Damage {
    /// The member whose data they are.
    pub(crate) member: u64,
    /// The member cannot run with them.
    pub(crate) is_fatal: bool,
}

/// A token, and the password for which it was issued.
#[derive(Clone, Debug)]
pub(crate) struct Login {
    pub(crate) password: String,
    pub(crate) token: String,
}

/// The plan, time, chance, the network, and the invariants.
pub(crate) struct Env {
    pub(crate) plan: Plan,
    pub(crate) queue: Queue<Event>,
    pub(crate) random: Random,
    pub(crate) network: Network,
    pub(crate) checks: Checks,
    pub(crate) fault_counts: FaultCounts,
    /// Snapshots that were received with a compression dictionary.
    pub(crate) dictionaries: u64,
    pub(crate) trace: u64,
    /// By member.
    pub(crate) machines: BTreeMap<u64, usize>,
    /// By machine.
    pub(crate) damaged: BTreeMap<usize, Damage>,
    /// How often the process on each machine was started.
    pub(crate) starts: Vec<u64>,
    /// Added to each sync, by machine: for good, and by a fault.
    pub(crate) sync_time: Vec<Time>,
    pub(crate) sync_delay: Vec<Time>,
    /// Added to each run of entries that is applied, by machine.
    pub(crate) apply_delay: Vec<Time>,
    /// Each shard is blocked for up to so long, again and again, as by reads of the database.
    pub(crate) shard_wait: Time,
    /// `repair.json`, by machine.
    pub(crate) records: Vec<RecordFile>,
    /// `--rejoin-token`, by machine.
    pub(crate) rejoin_tokens: Vec<String>,
    /// The bodies with which processes without a running member respond on their peer ports, by machine.
    pub(crate) placeholders: BTreeMap<usize, Bytes>,
    /// What each process presents to its peers.
    pub(crate) headers: BTreeMap<ProcessId, Headers>,
    /// Members that the cluster has just added, with their machines. The event loop takes them.
    pub(crate) added: Vec<(u64, usize)>,
    /// A member whose hashes differ from all others.
    pub(crate) wrong_hashes: Option<u64>,
    /// The only member that may stop serving keys.
    pub(crate) outvoted: Option<u64>,
    /// The only member that the alarm `CORRUPT` may name.
    pub(crate) corrupt: Option<u64>,
    /// The logins of the user whose permission changes, in the order of their responses.
    pub(crate) logins: Vec<Login>,
    /// A request of that user has succeeded since faults ended.
    pub(crate) user_was_served: bool,
    /// The leases of sessions that have held a lock, and have begun to release it.
    pub(crate) released: BTreeSet<i64>,
    pub(crate) floor_counts: FloorCounts,
    pub(crate) miss_counts: MissCounts,
    pub(crate) doubt_counts: DoubtCounts,
    /// Out of a thousand answers to clients.
    pub(crate) lost_answers: u64,
    /// The first broken invariant since the last check.
    pub(crate) violation: Option<Violation>,
}

impl Env {
    pub(crate) fn new(plan: Plan, machines: usize, checks: Checks, random: Random, trace: u64) -> Env {
        Env {
            machines: (1..=plan.members as u64).map(|id| (id, id as usize - 1)).collect(),
            plan,
            queue: Queue::new(),
            random,
            network: Network::new(machines),
            checks,
            fault_counts: FaultCounts::default(),
            dictionaries: 0,
            trace,
            damaged: BTreeMap::new(),
            starts: vec![0; machines],
            sync_time: vec![0; machines],
            sync_delay: vec![0; machines],
            apply_delay: vec![0; machines],
            shard_wait: 0,
            rejoin_tokens: vec![String::new(); machines],
            records: (0..machines).map(|_| RecordFile::default()).collect(),
            placeholders: BTreeMap::new(),
            headers: BTreeMap::new(),
            added: Vec::new(),
            wrong_hashes: None,
            outvoted: None,
            corrupt: None,
            logins: Vec::new(),
            user_was_served: false,
            released: BTreeSet::new(),
            floor_counts: FloorCounts::default(),
            miss_counts: MissCounts::default(),
            doubt_counts: DoubtCounts::default(),
            lost_answers: 0,
            violation: None,
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.queue.now
    }

    /// What the disk of a machine adds to each sync at present.
    pub(crate) fn sync(&self, machine: usize) -> Time {
        self.sync_time[machine] + self.sync_delay[machine]
    }

    /// The process that was started last on a machine.
    pub(crate) fn process_on(&self, machine: usize) -> ProcessId {
        (machine, self.starts[machine])
    }

    /// Adds to the hash of everything that happened.
    pub(crate) fn add_to_trace(&mut self, words: &[u64]) {
        for word in words {
            self.trace = (self.trace.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95);
        }
    }

    /// Keeps a broken invariant for the event loop, which then stops.
    pub(crate) fn check(&mut self, checked: Checked) {
        if let Err(violation) = checked {
            self.violation.get_or_insert(violation);
        }
    }

    /// The wall clock of a machine, in milliseconds. Those of two machines differ by hours.
    pub(crate) fn unix_millis(&self, machine: usize) -> u64 {
        1_700_000_000_000 + self.now() / 1000 + machine as u64 * 3_600_000
    }

    /// The wall clock of a machine. Every start puts it ahead by two days, since a member is repaired once a
    /// day at most.
    pub(crate) fn unix_time(&self, machine: usize) -> i64 {
        (1_700_000_000 + self.now() / SECOND + self.starts[machine] * 2 * 86_400) as i64
    }
}
