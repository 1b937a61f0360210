//! Invariants of logs, leaders and states.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::InternalRaftRequest;
use apply::{Applied, Outcome, Rejection};
use mvcc::Store;
use prost::Message as _;
use raft::{ConfState, Entry, EntryKind, HardState, NodeId, Persist};

use super::floors::FloorHistory;
use super::permissions::PermissionHistory;
use super::plan::Time;
use crate::model::Model;

/// A broken invariant, in words.
#[derive(Debug)]
pub(crate) struct Violation(pub(crate) String);

pub(crate) type Checked = Result<(), Violation>;

/// Returns a [`Violation`] unless a condition holds.
macro_rules! ensure {
    ($holds:expr, $($words:tt)+) => {
        if !$holds {
            return Err($crate::cluster::checks::Violation(format!($($words)+)).into());
        }
    };
}
pub(crate) use ensure;

/// The terms of a log's entries, and its hard state.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogMirror {
    base: u64,
    base_term: u64,
    terms: Vec<u64>,
    pub(crate) hard_state: HardState,
}

impl LogMirror {
    pub(crate) fn new(base: (u64, u64), entries: &[Entry], hard_state: HardState) -> LogMirror {
        let terms = entries.iter().map(|entry| entry.term.0).collect();
        LogMirror { base: base.0, base_term: base.1, terms, hard_state }
    }

    /// The last entry before the log. The state contains it, or will once a snapshot is installed.
    pub(crate) fn base(&self) -> u64 {
        self.base
    }

    pub(crate) fn last(&self) -> u64 {
        self.base + self.terms.len() as u64
    }

    /// The term of an entry. `None` if there is no such entry, or if the state contains it.
    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        if index == self.base {
            return Some(self.base_term);
        }
        let at = usize::try_from(index.checked_sub(self.base + 1)?).ok()?;
        self.terms.get(at).copied()
    }

    /// True if the log has this entry, or the state contains it.
    pub(crate) fn holds(&self, index: u64, term: u64) -> bool {
        index < self.base || self.term(index) == Some(term)
    }

    pub(crate) fn write(&mut self, persist: &Persist) {
        if let Some(snapshot) = &persist.snapshot {
            *self = LogMirror {
                base: snapshot.meta.index.0,
                base_term: snapshot.meta.term.0,
                terms: Vec::new(),
                hard_state: self.hard_state,
            };
        }
        if let Some(first) = persist.entries.first() {
            self.terms.truncate(first.index.0.saturating_sub(self.base + 1) as usize);
            self.terms.extend(persist.entries.iter().map(|entry| entry.term.0));
        }
        if let Some(hard_state) = persist.hard_state {
            self.hard_state = hard_state;
        }
    }
}

/// An entry that a member has applied.
#[derive(Debug)]
struct Committed {
    term: u64,
    /// The highest term on any disk when it was first applied. It was committed in this term or before.
    by: u64,
    /// When it was first applied.
    at: Time,
    hash: u64,
    /// None if the disk failed when its records were read.
    outcome: Option<Outcome>,
    revision: i64,
    changes: u64,
}

/// Leases according to the log: granted seconds, and seconds at the last checkpoint.
pub(crate) type LeaseTable = BTreeMap<i64, (i64, i64)>;

/// One change of a key.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Change {
    pub(crate) key: bytes::Bytes,
    pub(crate) tombstone: bool,
    pub(crate) kv: api::mvccpb::KeyValue,
}

/// The end of a lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseEnd {
    pub(crate) at: Time,
    pub(crate) index: u64,
    /// Its client revoked it; otherwise it expired.
    pub(crate) by_client: bool,
}

/// What members have done so far. Each new step of one member is compared with that of the others.
pub(crate) struct Checks {
    leaders: BTreeMap<u64, u64>,
    votes: HashMap<(u64, u64), u64>,
    /// Hash of every entry written anywhere, and the term of the one before it.
    written: HashMap<(u64, u64), (u64, u64)>,
    committed: Vec<Committed>,
    /// By revision.
    pub(crate) changes: BTreeMap<i64, Vec<Change>>,
    /// By key: revision and value.
    pub(crate) versions: HashMap<bytes::Bytes, Vec<(i64, Option<api::mvccpb::KeyValue>)>>,
    pub(crate) compacted: i64,
    leases: BTreeMap<u64, Arc<LeaseTable>>,
    pub(crate) ended: BTreeMap<i64, LeaseEnd>,
    /// The time that clients count on for their leases: since when, and how long.
    promises: BTreeMap<i64, (Time, Time)>,
    /// The last checkpoint of each lease: when, and the seconds left.
    checkpoints: BTreeMap<i64, (Time, i64)>,
    /// When clocks jumped ahead, and by how much.
    pub(crate) jumps: Vec<(Time, Time)>,
    /// Thousandths that a clock may run fast.
    drift: u64,
    confs: BTreeMap<u64, ConfState>,
    /// New changes of the configuration, by index. The event loop takes them.
    pub(crate) changed_confs: Vec<(u64, ConfState)>,
    /// The logs of disks that are no longer in a machine, by member.
    pub(crate) removed_disks: BTreeMap<u64, LogMirror>,
    /// A member whose disk was copied, and the two machines that have acknowledged entries in its name.
    pub(crate) copied: Option<(u64, [usize; 2])>,
    hashes: HashMap<(i64, i64, bool), u32>,
    pub(crate) model: Model,
    pub(crate) permissions: PermissionHistory,
    pub(crate) floors: FloorHistory,
    /// The log that is known to be durable on each machine.
    pub(crate) durable: Vec<LogMirror>,
    /// The number of hashes that were compared.
    pub(crate) compared: u64,
    min_ttl: i64,
}

/// A fast hash of bytes, the same in every run.
pub(crate) fn digest(bytes: &[u8], seed: u64) -> u64 {
    let mut hash = seed ^ 0xcbf2_9ce4_8422_2325;
    for chunk in bytes.chunks(8) {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        hash = (hash ^ u64::from_le_bytes(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash ^= hash >> 29;
    }
    hash ^ bytes.len() as u64
}

fn entry_hash(entry: &Entry) -> u64 {
    digest(&entry.data, entry.term.0 << 2 | u64::from(entry.kind.number()))
}

impl Checks {
    pub(crate) fn new(machines: usize, min_ttl: i64, drift: u64) -> Checks {
        Checks {
            promises: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            jumps: Vec::new(),
            drift,
            leaders: BTreeMap::new(),
            votes: HashMap::new(),
            written: HashMap::new(),
            committed: Vec::new(),
            changes: BTreeMap::new(),
            versions: HashMap::new(),
            compacted: -1,
            leases: BTreeMap::from([(0, Arc::default())]),
            ended: BTreeMap::new(),
            confs: BTreeMap::from([(0, ConfState::default())]),
            changed_confs: Vec::new(),
            removed_disks: BTreeMap::new(),
            copied: None,
            hashes: HashMap::new(),
            model: Model::default(),
            permissions: PermissionHistory::new(),
            floors: FloorHistory::new(),
            durable: vec![LogMirror::default(); machines],
            compared: 0,
            min_ttl,
        }
    }

    /// The last entry that any member has applied.
    pub(crate) fn last(&self) -> u64 {
        self.committed.len() as u64
    }

    /// The revision after an entry.
    pub(crate) fn revision_at(&self, index: u64) -> i64 {
        match index {
            0 => 1,
            _ => self.committed.get(index as usize - 1).map_or(1, |one| one.revision),
        }
    }

    /// The entry that created a revision.
    pub(crate) fn index_of(&self, revision: i64) -> u64 {
        self.committed.partition_point(|one| one.revision < revision) as u64 + 1
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision_at(self.last())
    }

    /// The revision that was current so long before `now`. None before the run.
    pub(crate) fn revision_ago(&self, now: Time, ago: Duration) -> Option<i64> {
        let then = now.checked_sub(ago.as_micros() as Time)?;
        Some(self.revision_at(self.committed.partition_point(|one| one.at <= then) as u64))
    }

    pub(crate) fn leases_at(&self, index: u64) -> &LeaseTable {
        self.leases.range(..=index).next_back().map(|(_, table)| &**table).expect("there is one at 0")
    }

    pub(crate) fn conf_at(&self, index: u64) -> &ConfState {
        self.confs.range(..=index).next_back().map(|(_, conf)| conf).expect("there is one at 0")
    }

    /// The configuration that the one at `index` has replaced, if any, or else that one.
    pub(crate) fn conf_before_last_change(&self, index: u64) -> &ConfState {
        self.confs.range(..=index).nth_back(1).map_or(self.conf_at(index), |(_, conf)| conf)
    }

    /// True if a restart from this machine's disk applies the last change of the configuration, whatever is
    /// lost of the page cache.
    pub(crate) fn knows_last_conf(&self, machine: usize) -> bool {
        let changed = self.confs.keys().next_back().copied().unwrap_or_default();
        let log = &self.durable[machine];
        log.hard_state.commit.0.max(log.base) >= changed
    }

    /// Log matching, and no write over a committed entry.
    pub(crate) fn check_write(&mut self, id: u64, log: &LogMirror, persist: &Persist) -> Checked {
        let mut previous = persist.entries.first().and_then(|first| log.term(first.index.0 - 1));
        for entry in &persist.entries {
            let index = entry.index.0;
            let term = entry.term.0;
            let hash = entry_hash(entry);
            let before = previous.replace(term).unwrap_or(0);
            let known = self.written.entry((index, term)).or_insert((hash, before));
            ensure!(
                known.1 == before || before == 0 || known.1 == 0,
                "log matching: before entry {index} of term {term} comes term {before} at member {id}, {} elsewhere",
                known.1
            );
            ensure!(known.0 == hash, "two entries {index} of term {term}, one at member {id}");
            if let Some(committed) = self.committed.get(index as usize - 1) {
                ensure!(
                    // A leader that was elected before may still write its own.
                    committed.term == term || term <= committed.by || log.hard_state.term.0 < committed.term,
                    "member {id} writes entry {index} of term {term} where term {} is committed",
                    committed.term
                );
            }
        }
        Ok(())
    }

    /// Records that a write is durable. One vote a term: it may be sent now, and must never change.
    pub(crate) fn record_durable(&mut self, slot: usize, id: u64, persist: &Persist) -> Checked {
        self.durable[slot].write(persist);
        if let Some(HardState { term, vote: Some(vote), .. }) = persist.hard_state {
            let known = *self.votes.entry((id, term.0)).or_insert(vote.0);
            ensure!(known == vote.0, "member {id} votes for {known} and for {vote} in term {term}");
        }
        Ok(())
    }

    /// Election safety and leader completeness.
    pub(crate) fn check_leader(&mut self, id: u64, term: u64, log: &LogMirror) -> Checked {
        let known = *self.leaders.entry(term).or_insert(id);
        ensure!(known == id, "members {known} and {id} both lead in term {term}");
        // It may learn late that it leads. By then a later leader may have committed more.
        let before = self.committed.iter().rposition(|committed| committed.by < term);
        if let Some(at) = before {
            let index = at as u64 + 1;
            let committed = &self.committed[at];
            ensure!(
                log.holds(index, committed.term),
                "member {id} leads in term {term} without entry {index} of term {}, which is committed",
                committed.term
            );
        }
        Ok(())
    }

    /// A member applies an entry: every member must apply the same one, with the same outcome.
    pub(crate) fn check_applied(&mut self, id: u64, entry: &Entry, applied: &Applied, now: Time) -> Checked {
        let index = entry.index.0;
        let term = entry.term.0;
        let hash = entry_hash(entry);
        let changes = changes_hash(applied);
        let outcome = match applied.outcome.clone() {
            Ok(reply) => reply.read_short().ok().map(Ok),
            rejected => Some(rejected),
        };
        if let Some(known) = self.committed.get(index as usize - 1) {
            ensure!(
                (known.term, known.hash) == (term, hash),
                "member {id} applies entry {index} of term {term}, another applied one of term {}",
                known.term
            );
            ensure!(
                known.outcome == outcome || known.outcome.is_none() || outcome.is_none(),
                "entry {index} came to {:?} at member {id}, to {:?} elsewhere",
                outcome,
                known.outcome
            );
            ensure!(known.changes == changes, "entry {index} changed other things at member {id}");
            return Ok(());
        }
        ensure!(index == self.last() + 1, "member {id} applies entry {index} after {}", self.last());
        let mut revision = self.revision();
        if let Some((at, events)) = &applied.events {
            ensure!(*at == revision + 1, "entry {index} makes revision {at} after {revision}");
            revision = *at;
            self.record_changes(*at, events);
        }
        if let Ok(reply) = &applied.outcome {
            ensure!(
                reply.revision == revision,
                "entry {index} is answered with revision {} at {revision}",
                reply.revision
            );
        }
        let by = self.durable.iter().map(|log| log.hard_state.term.0).max().unwrap_or_default();
        self.committed.push(Committed { term, by, at: now, hash, outcome, revision, changes });
        if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
            // The model has no users and no alarms. `authentication` and `quotas` check these rejections.
            if !matches!(applied.outcome, Err(Rejection::Auth(_) | Rejection::NoSpace)) {
                self.model.apply(&entry.data);
            }
            if let (Ok(_), Ok(request)) = (&applied.outcome, InternalRaftRequest::decode(&*entry.data)) {
                self.permissions.record(index, &request);
                self.floors.record(index, &entry.data, self.model.compacted);
                self.update_leases(index, &request, now)?;
            }
        }
        ensure!(
            self.model.revision == revision,
            "after entry {index} the revision is {revision}, it should be {}",
            self.model.revision
        );
        self.compacted = self.model.compacted;
        Ok(())
    }

    fn record_changes(&mut self, revision: i64, events: &mvcc::Events) {
        let mut list = Vec::with_capacity(events.len());
        for event in events.iter() {
            let kv = api::mvccpb::KeyValue::decode(event.record.clone()).unwrap_or_default();
            let key = bytes::Bytes::copy_from_slice(&event.key);
            let version = (!event.tombstone).then(|| kv.clone());
            self.versions.entry(key.clone()).or_default().push((revision, version));
            list.push(Change { key, tombstone: event.tombstone, kv });
        }
        self.changes.insert(revision, list);
    }

    fn update_leases(&mut self, index: u64, request: &InternalRaftRequest, now: Time) -> Checked {
        let mut table = LeaseTable::clone(self.leases_at(index));
        if let Some(grant) = &request.lease_grant {
            table.insert(grant.id, (grant.ttl.max(self.min_ttl), 0));
        } else if let Some(revoke) = &request.lease_revoke {
            table.remove(&revoke.id);
            let by_client = request.header.as_ref().is_some_and(|header| header.id != 0);
            self.ended.insert(revoke.id, LeaseEnd { at: now, index, by_client });
            self.check_lease_end(revoke.id)?;
        } else if let Some(checkpoint) = &request.lease_checkpoint {
            for one in &checkpoint.checkpoints {
                if let Some(lease) = table.get_mut(&one.id) {
                    lease.1 = one.remaining_ttl;
                    self.checkpoints.insert(one.id, (now, one.remaining_ttl));
                }
                self.check_checkpoint(one.id)?;
            }
        } else {
            return Ok(());
        }
        self.leases.insert(index, Arc::new(table));
        Ok(())
    }

    /// Records that a client asked for a lease or its renewal at `asked` and was granted `ttl` seconds.
    pub(crate) fn promise_lease(&mut self, id: i64, asked: Time, ttl: i64) -> Checked {
        let span = ttl as u64 * super::plan::SECOND * 1000 / (1000 + self.drift);
        let known = self.promises.entry(id).or_insert((asked, span));
        if asked + span > known.0 + known.1 {
            *known = (asked, span);
        }
        self.check_checkpoint(id)?;
        self.check_lease_end(id)
    }

    /// The time that leases may lose between two times, since clocks jumped ahead. Time between two ticks of
    /// a leader counts only up to a quarter of the shortest lease.
    fn jumped(&self, from: Time, to: Time) -> Time {
        let longest = self.min_ttl as u64 * super::plan::SECOND / 4;
        let jumps = self.jumps.iter().filter(|(at, _)| (from..=to).contains(at));
        jumps.map(|(_, ahead)| longest.min(*ahead)).sum()
    }

    /// The next leader continues from the last checkpoint, so no client may count on more time than that
    /// gives.
    fn check_checkpoint(&self, id: i64) -> Checked {
        let (Some((at, left)), Some((asked, span))) = (self.checkpoints.get(&id), self.promises.get(&id))
        else {
            return Ok(());
        };
        let until = at + *left as u64 * super::plan::SECOND + self.jumped(*asked, *at);
        ensure!(
            *left == 0 || until >= asked + span,
            "a checkpoint at {at} gives lease {id} {left} s, though its client asked at {asked} and was given {span} us"
        );
        Ok(())
    }

    /// A lease does not expire before the time that its client counts on.
    fn check_lease_end(&self, id: i64) -> Checked {
        let (Some(ended), Some((asked, span))) = (self.ended.get(&id), self.promises.get(&id)) else {
            return Ok(());
        };
        ensure!(
            ended.by_client || ended.at + self.jumped(*asked, ended.at) >= asked + span,
            "lease {id} ended at {} by entry {}, though its client asked at {asked} and was given {span} us",
            ended.at,
            ended.index
        );
        Ok(())
    }

    /// The configuration after an entry that changed it is the same at all members.
    pub(crate) fn check_conf_change(&mut self, id: u64, index: u64, conf: &ConfState) -> Checked {
        let changed = &mut self.changed_confs;
        let known = self.confs.entry(index).or_insert_with(|| {
            changed.push((index, conf.clone()));
            conf.clone()
        });
        ensure!(same_conf(known, conf), "after entry {index} member {id} has {conf:?}, others {known:?}");
        Ok(())
    }

    /// The configuration that a snapshot or a record in the log names for an index is the one at that index.
    pub(crate) fn check_conf(&self, id: u64, index: u64, conf: &ConfState) -> Checked {
        let known = self.conf_at(index);
        ensure!(
            index > self.last() || same_conf(known, conf),
            "member {id} says that the configuration at {index} is {conf:?}; it is {known:?}"
        );
        Ok(())
    }

    /// The leases of a member at an index are those of the log.
    pub(crate) fn check_leases(&self, id: u64, index: u64, lessor: &lease::Lessor) -> Checked {
        let known = self.leases_at(index);
        let stored = lessor.stored();
        let same = known.len() == stored.len()
            && stored.iter().all(|one| known.get(&one.id.0) == Some(&(one.ttl, one.remaining_ttl)));
        ensure!(same, "after entry {index} member {id} has leases {stored:?}, it should have {known:?}");
        Ok(())
    }

    /// The revision of a member that has started or installed a snapshot is that of its applied index.
    pub(crate) fn check_revision(&self, id: u64, index: u64, revision: i64) -> Checked {
        let known = self.revision_at(index);
        ensure!(known == revision, "at entry {index} member {id} is at revision {revision}, not {known}");
        Ok(())
    }

    /// Members with the same history have the same hash.
    pub(crate) fn compare_hash(&mut self, id: u64, store: &Store, revision: i64) -> Checked {
        // The revision may be compacted at this member, or may not exist there yet.
        let Ok(found) = store.hash_kv(revision) else { return Ok(()) };
        // An ambiguous hash has one value before its compaction, and another one after it.
        let of_compaction = found.is_ambiguous && store.compacted_hashes().contains(&found);
        let key = (found.revision, found.compact_revision, of_compaction);
        let known = *self.hashes.entry(key).or_insert(found.hash);
        ensure!(
            known == found.hash,
            "at revision {} (compacted at {}) member {id} has hash {:x}, another had {known:x}",
            key.0,
            key.1,
            found.hash
        );
        self.compared += 1;
        Ok(())
    }

    /// An acknowledged entry is on the disks of a quorum.
    pub(crate) fn check_acknowledged(&self, index: u64, slots: &BTreeMap<u64, usize>) -> Checked {
        let Some(committed) = self.committed.get(index as usize - 1) else { return Ok(()) };
        let has = |id: &NodeId| {
            let copies = self.copied.iter().filter(|(copied, _)| *copied == id.0);
            let copies = copies.flat_map(|(_, machines)| machines.map(|machine| &self.durable[machine]));
            copies.chain(self.log(*id, slots)).any(|log| log.holds(index, committed.term))
        };
        // The quorum may be that of a configuration just before or after the one at the entry: a leader
        // counts by the one that it has applied.
        let quorum =
            |conf: &ConfState| conf.voters.iter().filter(|id| has(id)).count() > conf.voters.len() / 2;
        let mut confs =
            self.confs.range(..).rev().map(|(_, conf)| conf).filter(|conf| !conf.voters.is_empty());
        ensure!(
            confs.by_ref().take(4).any(quorum),
            "entry {index} is acknowledged, and not on the disks of a quorum"
        );
        Ok(())
    }

    /// The durable log of a member, also if its disk was removed.
    pub(crate) fn log(&self, id: NodeId, machines: &BTreeMap<u64, usize>) -> Option<&LogMirror> {
        self.removed_disks.get(&id.0).or_else(|| machines.get(&id.0).map(|machine| &self.durable[*machine]))
    }

    /// A start finds all durable entries on the disk, except those that were being overwritten.
    pub(crate) fn check_recovered(
        &self,
        slot: usize,
        id: u64,
        found: &LogMirror,
        first_unsynced: Option<u64>,
    ) -> Checked {
        let durable = &self.durable[slot];
        let until =
            first_unsynced.map_or(durable.last(), |first| durable.last().min(first.saturating_sub(1)));
        for index in durable.base.max(found.base)..=until {
            ensure!(
                found.term(index) == durable.term(index),
                "member {id} had entry {index} of term {:?} on its disk, and finds {:?}",
                durable.term(index),
                found.term(index)
            );
        }
        let stored = durable.hard_state;
        let found = found.hard_state;
        ensure!(
            found.term > stored.term
                || found.term == stored.term && (stored.vote.is_none() || found.vote == stored.vote),
            "member {id} had {stored:?} on its disk, and finds {found:?}"
        );
        Ok(())
    }

    /// The last version of a key before a revision.
    pub(crate) fn version_before(&self, key: &[u8], revision: i64) -> Option<&api::mvccpb::KeyValue> {
        let versions = self.versions.get(key)?;
        let at = versions.partition_point(|(at, _)| *at < revision);
        versions.get(at.checked_sub(1)?)?.1.as_ref()
    }
}

fn changes_hash(applied: &Applied) -> u64 {
    let Some((revision, events)) = &applied.events else { return 0 };
    events.iter().fold(*revision as u64, |hash, event| {
        digest(&event.record, hash ^ u64::from(event.tombstone) ^ (event.revision.sub as u64) << 1)
    })
}

/// Raft and the state machine have the same configuration.
pub(crate) fn check_same_conf(id: u64, raft: &ConfState, machine: &ConfState) -> Checked {
    ensure!(same_conf(raft, machine), "member {id} has {raft:?} in raft, {machine:?} in its state");
    Ok(())
}

fn same_conf(a: &ConfState, b: &ConfState) -> bool {
    let sorted = |ids: &[NodeId]| {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        ids
    };
    sorted(&a.voters) == sorted(&b.voters) && sorted(&a.learners) == sorted(&b.learners)
}
