//! The end of the log, in memory, and which parts of it are written, committed and applied.
//!
//! ```text
//!   begin        applied      handed     commit
//!     |             |            |          |
//!     |  catch-up   | machine's  | waiting  |   not agreed yet   |
//!     +-------------+------------+----------+--------------------+ last
//!                          stable ^              ^ issued
//! ```
//!
//! Entries up to `handed` were given to the state machine, which may still be applying them. Entries up to
//! `issued` were given to the caller to be written, and those up to `stable` are durable. The *catch-up*
//! entries are applied already, and stay in memory for followers that are a little behind.
//!
//! These invariants are asserted at every [`Log::check`]: `applied <= handed <= commit`,
//! `commit <= last`, `stable <= issued <= last`, and, unless a snapshot waits to be installed,
//! `begin <= applied` and `handed <= stable`.
//!
//! Writes are numbered, and become durable in order. `upto` of a write is the last entry that is durable with
//! it. If entries are replaced, `upto` of every write under way falls to the entry before them. So a write
//! that ends after its entries were replaced does not make their replacements count as durable, even if they
//! are equal.

use crate::history::History;
use crate::planted;
use crate::ready::Persist;
use crate::types::{Entry, HardState, Index, PersistId, Snapshot, SnapshotMeta, Term};
use std::collections::VecDeque;

/// The limits on the part of the applied log that stays in memory for followers that are a little behind.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CatchUp {
    pub(crate) entries: u64,
    pub(crate) bytes: usize,
}

/// A snapshot that was received and not yet installed.
#[derive(Debug, Default, PartialEq, Eq)]
enum Install {
    #[default]
    Idle,
    /// The snapshot's record is being written.
    Writing(Snapshot),
    /// The record is durable.
    Written(Snapshot),
    /// The state machine is installing the snapshot with this index.
    Handed(Index),
}

/// A write under way.
#[derive(Debug)]
struct Write {
    id: PersistId,
    /// The last entry that is durable once this write is.
    upto: Index,
    hard_state: HardState,
    snapshot: Option<Index>,
    must_sync: bool,
}

/// What is on the disk, and what is being written.
#[derive(Debug)]
pub(crate) struct Writes {
    /// The log is durable up to this index.
    stable: Index,
    /// The log is written, or being written, up to this index.
    issued: Index,
    pending: VecDeque<Write>,
    next: PersistId,
    durable: HardState,
}

impl Writes {
    /// The hard state that a restart would find.
    pub(crate) fn durable(&self) -> HardState {
        self.durable
    }

    /// The ID of the last pending write that needs a sync. Despite the name, that sync has not completed yet.
    pub(crate) fn last_synced(&self) -> Option<PersistId> {
        self.pending.iter().rfind(|write| write.must_sync).map(|write| write.id)
    }

    /// Makes entries after `upto` no longer count as durable, now or when a pending write completes.
    fn limit(&mut self, upto: Index) {
        self.stable = self.stable.min(upto);
        self.issued = self.issued.min(upto);
        // Planted: stale-append-ack.
        if planted::is("stale-append-ack") {
            return;
        }
        for write in &mut self.pending {
            write.upto = write.upto.min(upto);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Log {
    /// The last entry before those in memory.
    begin: (Index, Term),
    entries: VecDeque<Entry>,
    /// Sum of [`Entry::size`].
    bytes: usize,
    catch_up: CatchUp,
    commit: Index,
    handed: Index,
    applied: Index,
    pub(crate) writes: Writes,
    /// Configuration changes after `applied`.
    conf_changes: VecDeque<Index>,
    install: Install,
    /// Bytes that the state machine has received and not applied, by the last entry of each batch.
    handed_bytes: VecDeque<(Index, usize)>,
    handed_total: usize,
    /// A summary of the recent terms, to detect diverged logs. Set by [`crate::Raft::compare_logs`].
    history: Option<History>,
}

impl Log {
    /// A log as it was read from the disk, so all of it is durable.
    pub(crate) fn new(
        begin: (Index, Term),
        entries: Vec<Entry>,
        durable: HardState,
        commit: Index,
        applied: Index,
        catch_up: CatchUp,
    ) -> Log {
        let last = entries.last().map_or(begin.0, |e| e.index);
        let conf_changes = entries.iter().filter(|e| e.is_conf_change() && e.index > applied);
        let mut log = Log {
            begin,
            bytes: entries.iter().map(Entry::size).sum(),
            catch_up,
            commit,
            handed: applied,
            applied,
            writes: Writes {
                stable: last,
                issued: last,
                pending: VecDeque::new(),
                next: PersistId(1),
                durable,
            },
            conf_changes: conf_changes.map(|e| e.index).collect(),
            install: Install::Idle,
            handed_bytes: VecDeque::new(),
            handed_total: 0,
            history: None,
            entries: entries.into(),
        };
        log.commit_all_but_last_conf_change();
        log.trim();
        log
    }

    /// Sets the number of applied entries that stay in memory.
    pub(crate) fn keep_entries(&mut self, entries: u64) {
        self.catch_up.entries = entries;
    }

    /// Starts to maintain `history`, the summary of the terms in the log on disk, and adds the entries in
    /// memory to it.
    pub(crate) fn keep_history(&mut self, mut history: History) {
        history.end_at(self.begin.0, self.begin.1);
        self.entries.iter().for_each(|entry| history.push(entry));
        self.history = Some(history);
    }

    pub(crate) fn history(&self) -> Option<&History> {
        self.history.as_ref()
    }

    /// True if an entry in memory has the index and term of this one, and other data.
    pub(crate) fn has_other_data(&self, entry: &Entry) -> bool {
        let own = (entry.index > self.begin.0).then(|| self.entries.get(self.offset(entry.index))).flatten();
        own.is_some_and(|own| own.term == entry.term && own.data != entry.data)
    }

    /// Makes the first write contain the whole log and the hard state: nothing is durable yet.
    pub(crate) fn write_first_entries(&mut self) {
        (self.writes.stable, self.writes.issued) = (self.begin.0, self.begin.0);
        self.writes.durable = HardState::default();
    }

    /// Makes [`Log::take_install`] return the snapshot with which this log begins, for a state machine that
    /// starts empty.
    pub(crate) fn install_again(&mut self, snapshot: Snapshot) {
        assert_eq!(
            (snapshot.meta.index, snapshot.meta.term),
            self.begin,
            "the log begins after its snapshot"
        );
        (self.applied, self.handed) = (Index(0), Index(0));
        self.install = Install::Written(snapshot);
    }

    pub(crate) fn begin(&self) -> Index {
        self.begin.0
    }

    pub(crate) fn last(&self) -> Index {
        Index(self.begin.0.0 + self.entries.len() as u64)
    }

    pub(crate) fn last_term(&self) -> Term {
        self.entries.back().map_or(self.begin.1, |e| e.term)
    }

    pub(crate) fn commit(&self) -> Index {
        self.commit
    }

    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    pub(crate) fn stable(&self) -> Index {
        self.writes.stable
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The position of `index` in `entries`.
    fn offset(&self, index: Index) -> usize {
        debug_assert!(index > self.begin.0);
        (index.0 - self.begin.0.0 - 1) as usize
    }

    /// The term at `index`, if that is in memory or the last entry before it.
    pub(crate) fn term(&self, index: Index) -> Option<Term> {
        if index == self.begin.0 {
            Some(self.begin.1)
        } else if index > self.begin.0 {
            self.entries.get(self.offset(index)).map(|e| e.term)
        } else {
            None
        }
    }

    pub(crate) fn matches(&self, index: Index, term: Term) -> bool {
        self.term(index) == Some(term)
    }

    /// True if a log with this last entry has every entry that this log may have helped to commit (§5.4.1).
    pub(crate) fn is_up_to_date(&self, last: Index, term: Term) -> bool {
        (term, last) >= (self.last_term(), self.last())
    }

    /// The entries from `from` on that fit into `max_bytes`; at least one if there is one.
    pub(crate) fn slice(&self, from: Index, max_bytes: usize) -> Vec<Entry> {
        if from > self.last() {
            return Vec::new();
        }
        self.bounded(from, self.last(), max_bytes)
    }

    fn bounded(&self, from: Index, to: Index, max_bytes: usize) -> Vec<Entry> {
        let start = self.offset(from);
        let end = self.offset(to) + 1;
        let mut bytes = 0;
        let fitting = self.entries.range(start..end).take_while(|e| {
            let first = bytes == 0;
            bytes += e.size();
            first || bytes <= max_bytes
        });
        let end = start + fitting.count();
        self.entries.range(start..end).cloned().collect()
    }

    /// Payload bytes after `from`, up to and including `to`.
    pub(crate) fn payload(&self, from: Index, to: Index) -> usize {
        if to <= from {
            return 0;
        }
        let range = self.offset(from.next())..self.offset(to) + 1;
        self.entries.range(range).map(|e| e.data.len()).sum()
    }

    /// Appends one entry, which must directly follow the last one.
    pub(crate) fn push(&mut self, entry: Entry) {
        assert_eq!(entry.index, self.last().next(), "appended entry leaves a gap");
        assert!(
            entry.term >= self.last_term(),
            "term {} of entry {} is below term {} before it",
            entry.term,
            entry.index,
            self.last_term()
        );
        self.bytes += entry.size();
        if entry.is_conf_change() {
            self.conf_changes.push_back(entry.index);
        }
        if let Some(history) = &mut self.history {
            history.push(&entry);
        }
        self.entries.push_back(entry);
    }

    /// Appends a leader's entries. Does nothing unless `prev` matches. Otherwise the log then equals the
    /// leader's up to the last of these entries, whose index is returned.
    ///
    /// Entries that match are kept, and so are those after them: the message may be old, and others may have
    /// overtaken it (§5.3).
    pub(crate) fn append(&mut self, prev: (Index, Term), entries: Vec<Entry>) -> Option<Index> {
        if !self.matches(prev.0, prev.1) {
            return None;
        }
        let matched = Index(prev.0.0 + entries.len() as u64);
        // §5.3, planted: truncate-on-old-append.
        let known = match planted::is("truncate-on-old-append") {
            true => entries.iter().take_while(|e| e.index <= self.commit).count(),
            false => entries.iter().take_while(|e| self.matches(e.index, e.term)).count(),
        };
        if known < entries.len() {
            let from = entries[known].index;
            if from <= self.last() {
                self.truncate(from);
            }
            self.entries.reserve(entries.len() - known);
            for entry in entries.into_iter().skip(known) {
                self.push(entry);
            }
            self.commit_all_but_last_conf_change();
        }
        Some(matched)
    }

    /// Removes `from` and all entries after it.
    fn truncate(&mut self, from: Index) {
        assert!(
            from > self.commit,
            "a leader contradicts entry {from}, but {} is committed here",
            self.commit
        );
        let keep = self.offset(from);
        self.bytes -= self.entries.range(keep..).map(Entry::size).sum::<usize>();
        self.entries.truncate(keep);
        while self.conf_changes.back().is_some_and(|index| *index >= from) {
            self.conf_changes.pop_back();
        }
        self.writes.limit(from.prev());
    }

    /// Commits all configuration changes but the last. A leader appends one only after it has applied the one
    /// before, so a log with two of them proves that the first is committed, even if no message said so. The
    /// member must act on that, or it might campaign with a configuration whose quorums need not overlap with
    /// the present ones.
    fn commit_all_but_last_conf_change(&mut self) {
        if let Some(before) = self.conf_changes.len().checked_sub(2) {
            self.commit_to(self.conf_changes[before]);
        }
    }

    /// Commits up to `index`; true if the commit index has grown. It never falls.
    pub(crate) fn commit_to(&mut self, index: Index) -> bool {
        if index <= self.commit {
            return false;
        }
        assert!(
            index <= self.last(),
            "entry {index} is committed but this log ends at {}: the disk of this member was lost or \
             rolled back; remove the member and add it again under a new id",
            self.last()
        );
        self.commit = index;
        true
    }

    /// The last index up to `index` whose term is not above `term`, with its term if known. The entries after
    /// the result, up to `index`, cannot match a log that has `term` at `index`.
    pub(crate) fn last_not_above(&self, index: Index, term: Term) -> (Index, Option<Term>) {
        let mut index = index;
        while let Some(own) = self.term(index) {
            if own <= term {
                return (index, Some(own));
            }
            if index == Index(0) {
                break;
            }
            index = index.prev();
        }
        (index, None)
    }

    /// Replaces the whole log by a snapshot. Its record is written first, then the state machine gets it.
    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        let SnapshotMeta { index, term, .. } = snapshot.meta;
        assert!(index > self.commit, "snapshot at {index} is not news, {} is committed here", self.commit);
        self.writes.limit(self.commit.min(self.stable()));
        self.begin = (index, term);
        if let Some(history) = &mut self.history {
            history.restore(index, term);
        }
        self.entries.clear();
        self.bytes = 0;
        self.conf_changes.clear();
        self.writes.issued = index;
        self.commit = index;
        self.install = Install::Writing(snapshot);
    }

    /// True while a snapshot is received and not installed.
    pub(crate) fn is_installing(&self) -> bool {
        self.install != Install::Idle
    }

    /// True if a configuration change is committed and not applied.
    pub(crate) fn has_unapplied_conf_change(&self) -> bool {
        // Planted: campaign-unapplied.
        if planted::is("campaign-unapplied") {
            return false;
        }
        self.conf_changes.front().is_some_and(|index| *index <= self.commit)
    }

    /// True if a configuration change of `term` follows another change that is not applied.
    pub(crate) fn has_overlapping_conf_changes(&self, term: Term) -> bool {
        self.conf_changes.len() > 1 && self.conf_changes.back().is_some_and(|last| self.matches(*last, term))
    }

    /// Returns the next write, with all that is new since the last one. With `must_write_commit`, a new
    /// commit index is written even if nothing else is new.
    pub(crate) fn write(&mut self, hard_state: HardState, must_write_commit: bool) -> Option<Persist> {
        let issued = self.writes.pending.back().map_or(self.writes.durable, |write| write.hard_state);
        assert!(hard_state.may_follow(&issued), "{hard_state:?} is written after {issued:?}");
        // A new term or vote must be synced before the messages that depend on it are sent.
        let has_new_vote_or_term = (issued.term, issued.vote) != (hard_state.term, hard_state.vote);
        let entries = match self.writes.issued < self.last() {
            true => self.bounded(self.writes.issued.next(), self.last(), usize::MAX),
            false => Vec::new(),
        };
        let snapshot = match &self.install {
            Install::Writing(s) if !self.writes.pending.iter().any(|w| w.snapshot == Some(s.meta.index)) => {
                Some(s.clone())
            }
            _ => None,
        };
        let must_sync = has_new_vote_or_term || !entries.is_empty() || snapshot.is_some();
        // The commit index alone is only a hint for the next start. It is written with the next entries, or
        // at the next tick.
        let needs_write = must_sync || must_write_commit && hard_state != issued;
        if !needs_write {
            return None;
        }
        let id = self.writes.next;
        self.writes.next = PersistId(id.0 + 1);
        self.writes.issued = self.last();
        let index = snapshot.as_ref().map(|s| s.meta.index);
        self.writes.pending.push_back(Write {
            id,
            upto: self.writes.issued,
            hard_state,
            snapshot: index,
            must_sync,
        });
        let hard_state = (hard_state != issued).then_some(hard_state);
        Some(Persist { id, hard_state, entries, snapshot, must_sync })
    }

    /// Records that all writes up to and including `id` are durable. Returns true if that is new.
    pub(crate) fn written(&mut self, id: PersistId) -> bool {
        assert!(id < self.writes.next, "write {} was never issued, {} is next", id.0, self.writes.next.0);
        let mut is_new = false;
        while self.writes.pending.front().is_some_and(|write| write.id <= id) {
            let Some(write) = self.writes.pending.pop_front() else { break };
            is_new = true;
            self.writes.durable = write.hard_state;
            self.writes.stable = self.writes.stable.max(write.upto);
            if let Install::Writing(snapshot) = &self.install
                && write.snapshot == Some(snapshot.meta.index)
            {
                let Install::Writing(snapshot) = std::mem::take(&mut self.install) else { break };
                self.install = Install::Written(snapshot);
            }
        }
        is_new
    }

    /// The snapshot that the state machine must install now.
    pub(crate) fn take_install(&mut self) -> Option<Snapshot> {
        if !matches!(self.install, Install::Written(_)) {
            return None;
        }
        let Install::Written(snapshot) = std::mem::take(&mut self.install) else { return None };
        self.handed = snapshot.meta.index;
        self.install = Install::Handed(snapshot.meta.index);
        Some(snapshot)
    }

    /// The next batch to apply: committed entries that are durable here. `max_batch` limits its bytes. The
    /// batch is empty while the state machine holds at least `max_held` bytes that it has not applied.
    pub(crate) fn take_committed(&mut self, max_batch: usize, max_held: usize) -> Vec<Entry> {
        // Planted: apply-before-durable.
        let durable = if planted::is("apply-before-durable") { self.last() } else { self.writes.stable };
        let upto = self.commit.min(durable);
        if upto <= self.handed || self.handed < self.begin.0 || self.handed_total >= max_held {
            return Vec::new();
        }
        let batch = self.bounded(self.handed.next(), upto, max_batch);
        let bytes = batch.iter().map(Entry::size).sum();
        self.handed = Index(self.handed.0 + batch.len() as u64);
        self.handed_bytes.push_back((self.handed, bytes));
        self.handed_total += bytes;
        batch
    }

    /// Whether [`Log::take_committed`] would return something.
    pub(crate) fn has_committed(&self, max_held: usize) -> bool {
        self.handed < self.commit.min(self.writes.stable)
            && self.handed >= self.begin.0
            && self.handed_total < max_held
    }

    /// The number of configuration changes up to `index` that are not applied yet.
    pub(crate) fn conf_changes_to(&self, index: Index) -> usize {
        self.conf_changes.iter().take_while(|change| **change <= index).count()
    }

    /// Records that the state machine has applied the log up to `index`.
    pub(crate) fn applied_to(&mut self, index: Index) {
        assert!(
            index <= self.handed,
            "entry {index} is said to be applied, but only {} was handed out",
            self.handed
        );
        if index <= self.applied {
            return;
        }
        self.applied = index;
        if matches!(self.install, Install::Handed(at) if at <= index) {
            self.install = Install::Idle;
        }
        while self.conf_changes.front().is_some_and(|change| *change <= index) {
            self.conf_changes.pop_front();
        }
        while let Some((last, bytes)) = self.handed_bytes.front().copied()
            && last <= index
        {
            self.handed_bytes.pop_front();
            self.handed_total -= bytes;
        }
        self.trim();
    }

    /// Drops entries that are applied and durable from memory, except for those kept for followers.
    fn trim(&mut self) {
        let limit = self.applied.min(self.writes.stable);
        while let Some(front) = self.entries.front()
            && front.index <= limit
            && (limit.0 - front.index.0 >= self.catch_up.entries || self.bytes > self.catch_up.bytes)
        {
            self.begin = (front.index, front.term);
            self.bytes -= front.size();
            self.entries.pop_front();
        }
    }

    /// Checks the invariants at the top of this file.
    pub(crate) fn check(&self) {
        let Log { begin, commit, handed, applied, writes: Writes { stable, issued, .. }, .. } = self;
        let last = self.last();
        assert!(*commit <= last, "commit {commit} is beyond the log's end {last}");
        assert!(applied <= handed, "applied {applied} is beyond handed {handed}");
        assert!(handed <= commit, "handed {handed} is beyond commit {commit}");
        assert!(*issued <= last && stable <= issued, "stable {stable}, issued {issued}, last {last}");
        if !self.is_installing() {
            assert!(handed <= stable, "handed {handed} is beyond what is durable, {stable}");
            assert!(begin.0 <= *applied, "the log begins after {}, applied is {applied}", begin.0);
        }
    }
}

#[cfg(test)]
mod tests;
