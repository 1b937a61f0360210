//! One member: the node, its disk, and a state machine that only keeps a digest of what it has applied.

use std::collections::VecDeque;
use std::sync::Arc;

use engine::{Inbox, Node};
use raft::{
    Change, ChangeKind, ConfChange, ConfChangeV2, ConfState, Config, Entry, EntryKind, HardState, Index,
    LogRead, NodeId, Persist, Raft, Restored, Snapshot, SnapshotMeta, Term,
};

/// The digest of a state machine after one more entry.
fn digest(before: u64, entry: &Entry) -> u64 {
    let mut hash = before ^ entry.index.0.rotate_left(17) ^ entry.term.0.rotate_left(40);
    for byte in entry.data.iter().chain(&[entry.kind.number()]) {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    hash
}

/// The durable part of the log, which begins after `snapshot`.
#[derive(Clone, Default)]
pub(crate) struct Disk {
    pub(crate) hard_state: HardState,
    pub(crate) snapshot: SnapshotMeta,
    /// The body of `snapshot`, until the machine has installed it.
    body: Option<Snapshot>,
    entries: VecDeque<Entry>,
}

#[derive(Clone, Default)]
pub(crate) struct Machine {
    pub(crate) applied: Index,
    term: Term,
    pub(crate) digest: u64,
    pub(crate) conf_state: ConfState,
}

/// A task of the thread that applies. They are done in order.
pub(crate) enum Work {
    Apply(Vec<Entry>),
    Install(Snapshot),
    Snapshot(NodeId),
    ReadLog(LogRead),
    /// The answer to such a read, which reaches the node after the tasks before it.
    ProvideLog(LogRead, Term, Vec<Entry>),
}

pub(crate) struct Member {
    pub(crate) id: NodeId,
    pub(crate) node: Option<Node>,
    pub(crate) inbox: Inbox,
    /// The number of its starts. Events of earlier processes are ignored.
    pub(crate) incarnation: u64,
    pub(crate) disk: Disk,
    /// Writes that wait for the disk; the first `syncing` of them are being synced.
    writes: VecDeque<Persist>,
    syncing: usize,
    /// A commit index that was written and not synced.
    unsynced_state: Option<HardState>,
    pub(crate) machine: Machine,
    flushed: Machine,
    pub(crate) work: VecDeque<Work>,
    /// Applied indexes with their digests. The checker takes them.
    pub(crate) applied_log: Vec<(Index, u64)>,
    /// The end of its pause, if it is paused.
    pub(crate) paused_until: u64,
    /// The end of its last pause.
    pub(crate) resumed_at: u64,
    /// Microseconds between two of its ticks.
    pub(crate) tick: u64,
    /// Until then its disk, or its machine, is slow.
    pub(crate) slow_disk_until: u64,
    pub(crate) slow_apply_until: u64,
    limits_seed: u64,
}

impl Member {
    /// A member whose log begins with one configuration entry for each of the `founders`, as etcd's does.
    /// With none it is to join a cluster.
    pub(crate) fn new(id: NodeId, founders: u64, limits_seed: u64, tick: u64) -> Member {
        let bootstrap_entry = |node| {
            let change = Change { kind: ChangeKind::AddNode, node: NodeId(node) };
            let data = ConfChange { id: 0, change, context: Arc::default() }.encode().into();
            Entry { term: Term(1), index: Index(node), kind: EntryKind::ConfChange, data }
        };
        let mut disk = Disk { entries: (1..=founders).map(bootstrap_entry).collect(), ..Disk::default() };
        if founders > 0 {
            disk.hard_state = HardState { term: Term(1), vote: None, commit: Index(founders) };
        }
        Member {
            id,
            node: None,
            inbox: Inbox::default(),
            incarnation: 0,
            disk,
            writes: VecDeque::new(),
            syncing: 0,
            unsynced_state: None,
            machine: Machine::default(),
            flushed: Machine::default(),
            work: VecDeque::new(),
            applied_log: Vec::new(),
            paused_until: 0,
            resumed_at: 0,
            tick,
            slow_disk_until: 0,
            slow_apply_until: 0,
            limits_seed,
        }
    }

    pub(crate) fn start(&mut self, seed: u64) {
        let mut config = Config::new(self.id, seed);
        config.static_bootstrap = true;
        // Small limits, so that runs reach all of them.
        config.limits.append_bytes = [100, 300, 1 << 20][(self.limits_seed % 3) as usize];
        config.limits.window_messages = [1, 3, 64][(self.limits_seed >> 8) as usize % 3];
        config.limits.catch_up_entries = [2, 10, 1000][(self.limits_seed >> 16) as usize % 3];
        config.limits.uncommitted_bytes = [64, 100_000][(self.limits_seed >> 24) as usize % 2];
        config.limits.apply_bytes = [80, 1 << 20][(self.limits_seed >> 32) as usize % 2];
        config.limits.applying_bytes = [200, 1 << 20][(self.limits_seed >> 40) as usize % 2];
        config.limits.reads = [3, 100][(self.limits_seed >> 48) as usize % 2];
        config.limits.snapshot_ticks = 50;
        self.incarnation += 1;
        self.inbox = Inbox::default();
        // A snapshot in the log that the machine had not installed is installed now. Its body was durable
        // before its record.
        self.machine = self.flushed.clone();
        if self.disk.snapshot.index > self.machine.applied {
            let body = self.disk.body.as_ref().expect("the body of a snapshot is durable before its record");
            self.machine = from_snapshot(body);
            self.flushed = self.machine.clone();
        }
        let snapshot = SnapshotMeta { conf_state: self.machine.conf_state.clone(), ..self.disk.snapshot };
        let restored = Restored {
            hard_state: self.disk.hard_state,
            snapshot,
            entries: self.disk.entries.iter().cloned().collect(),
            applied: self.machine.applied,
        };
        let backlog = [1, config.limits.applying_bytes][(self.limits_seed >> 56) as usize % 2];
        let mut node = Node::new(config, restored).expect("a disk of this member");
        node.limit_backlog(backlog);
        // Without them it behaves like a member of etcd.
        node.use_quorum_shortcuts(!seed.is_multiple_of(5));
        self.node = Some(node);
    }

    pub(crate) fn raft(&self) -> Option<&Raft> {
        self.node.as_ref().map(Node::raft)
    }

    pub(crate) fn leads(&self) -> bool {
        self.raft().and_then(Raft::leader) == Some(self.id)
    }

    pub(crate) fn term(&self) -> Term {
        self.raft().map_or(Term(0), |raft| raft.hard_state().term)
    }

    /// Queues a write. True if a sync begins now.
    pub(crate) fn write(&mut self, persist: Persist) -> bool {
        self.writes.push_back(persist);
        self.begin_sync()
    }

    /// Begins one sync for all queued writes, unless one is under way. True if it does.
    pub(crate) fn begin_sync(&mut self) -> bool {
        let idle = self.syncing == 0;
        if idle {
            self.syncing = self.writes.len();
        }
        idle && self.syncing > 0
    }

    /// Ends the sync.
    pub(crate) fn synced(&mut self) {
        let batch = self.writes.drain(..std::mem::take(&mut self.syncing));
        let mut id = None;
        for persist in batch {
            id = Some(persist.id);
            if persist.must_sync {
                // The sync includes the commit index that was written before.
                self.disk.hard_state = self.unsynced_state.take().unwrap_or(self.disk.hard_state);
                self.disk.write(persist);
            } else {
                self.unsynced_state = persist.hard_state.or(self.unsynced_state);
            }
        }
        id.into_iter().for_each(|id| self.inbox.persisted(id));
    }

    /// Does the first queued task, and tells the node.
    pub(crate) fn do_work(&mut self) {
        match self.work.pop_front() {
            None => {}
            Some(Work::Apply(entries)) => {
                let mut changes = entries.iter().filter_map(|entry| self.apply(entry)).collect();
                self.inbox.applied(self.machine.applied, &mut changes);
            }
            Some(Work::Install(snapshot)) => {
                self.machine = from_snapshot(&snapshot);
                self.flushed = self.machine.clone();
                self.applied_log.push((self.machine.applied, self.machine.digest));
                self.inbox.installed(self.machine.applied);
            }
            Some(Work::Snapshot(to)) => {
                let snapshot = to_snapshot(&self.machine);
                self.inbox.call(move |raft| raft.provide_snapshot(to, snapshot));
            }
            Some(Work::ReadLog(read)) => {
                let (after_term, entries) = self.disk.read(read);
                self.inbox.call(move |raft| raft.provide_log(read.to, read.after, after_term, entries));
            }
            Some(Work::ProvideLog(read, after_term, entries)) => {
                self.inbox.call(move |raft| raft.provide_log(read.to, read.after, after_term, entries));
            }
        }
    }

    /// Applies an entry, and returns the configuration change in it.
    fn apply(&mut self, entry: &Entry) -> Option<ConfChangeV2> {
        let machine = &mut self.machine;
        assert_eq!(entry.index, machine.applied.next(), "member {} applies in order, once", self.id);
        machine.applied = entry.index;
        machine.term = entry.term;
        machine.digest = digest(machine.digest, entry);
        self.applied_log.push((entry.index, machine.digest));
        if entry.kind == EntryKind::Normal {
            return None;
        }
        let change = ConfChangeV2::decode(entry.kind, &entry.data).expect("a change that was proposed");
        machine.conf_state = machine.conf_state.changed(&change).ok()?;
        Some(change)
    }

    /// Makes the state of the machine durable. With `release` the log before it is deleted; true if there was
    /// one.
    pub(crate) fn flush(&mut self, release: bool) -> bool {
        self.flushed = self.machine.clone();
        let Machine { applied: index, term, .. } = self.flushed;
        let released = release && index > self.disk.snapshot.index && index <= self.disk.last();
        if released {
            self.disk.release(index, term);
        }
        released
    }

    /// Loses unsynced writes, except for some of the first ones and perhaps a part of the next one. Returns
    /// true for a torn write, and true if a write was lost that needed no sync to be acknowledged.
    pub(crate) fn crash(&mut self, chance: u64) -> (bool, bool) {
        let lost = if chance & 0x200 != 0 { self.unsynced_state.take() } else { None };
        if let Some(state) = self.unsynced_state.take() {
            self.disk.hard_state = state;
        }
        let survive = chance as usize % (self.writes.len() + 1);
        for persist in self.writes.drain(..survive) {
            self.disk.write(persist);
        }
        let mut torn = false;
        if let Some(mut persist) = self.writes.pop_front()
            && persist.snapshot.is_none()
            && chance & 0x100 != 0
        {
            // Entries come before the hard state.
            persist.hard_state = None;
            persist.entries.truncate((chance >> 16) as usize % (persist.entries.len() + 1));
            torn = !persist.entries.is_empty();
            self.disk.write(persist);
        }
        self.writes.clear();
        self.work.clear();
        self.syncing = 0;
        self.node = None;
        self.paused_until = 0;
        (torn, lost.is_some())
    }

    /// The log with all queued writes, durable or not: what the node has.
    pub(crate) fn written_log(&self) -> Disk {
        let mut disk = self.disk.clone();
        self.writes.iter().for_each(|persist| disk.write(persist.clone()));
        disk
    }
}

impl Disk {
    fn write(&mut self, persist: Persist) {
        if let Some(snapshot) = persist.snapshot {
            self.snapshot = snapshot.meta.clone();
            self.body = Some(snapshot);
            self.entries.clear();
        }
        if let Some(first) = persist.entries.first() {
            let keep = first.index.0.saturating_sub(self.snapshot.index.0 + 1);
            self.entries.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
        }
        // A flush may have released entries that this write still contains.
        let begin = self.snapshot.index;
        self.entries.extend(persist.entries.into_iter().filter(|entry| entry.index > begin));
        self.hard_state = persist.hard_state.unwrap_or(self.hard_state);
    }

    fn release(&mut self, index: Index, term: Term) {
        let gone = (index.0 - self.snapshot.index.0) as usize;
        self.entries.drain(..gone.min(self.entries.len()));
        self.snapshot = SnapshotMeta { index, term, ..SnapshotMeta::default() };
        self.body = None;
    }

    pub(crate) fn last(&self) -> Index {
        Index(self.snapshot.index.0 + self.entries.len() as u64)
    }

    pub(crate) fn entry(&self, index: Index) -> Option<&Entry> {
        let at = index.0.checked_sub(self.snapshot.index.0 + 1)?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// Reads entries for a member that is behind, and the term before them. There are none if they have been
    /// released.
    pub(crate) fn read(&self, read: LogRead) -> (Term, Vec<Entry>) {
        let LogRead { after, upto, bytes, .. } = read;
        let before = self.entry(after).map(|entry| entry.term);
        let begin = (after == self.snapshot.index).then_some(self.snapshot.term);
        let Some(after_term) = before.or(begin) else { return Default::default() };
        let mut taken = 0;
        let mut entries = Vec::new();
        for entry in (after.0 + 1..=upto.0).map_while(|index| self.entry(Index(index))) {
            taken += entry.size();
            if taken > bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        (after_term, entries)
    }
}

fn to_snapshot(machine: &Machine) -> Snapshot {
    let Machine { applied: index, term, digest, conf_state } = machine.clone();
    Snapshot { meta: SnapshotMeta { conf_state, index, term }, data: digest.to_be_bytes().as_slice().into() }
}

fn from_snapshot(snapshot: &Snapshot) -> Machine {
    let SnapshotMeta { conf_state, index, term } = snapshot.meta.clone();
    let digest = snapshot.data.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    Machine { applied: index, term, digest, conf_state }
}
