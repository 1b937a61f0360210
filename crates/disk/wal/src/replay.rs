//! Replays the records of the WAL in the order of writing, and so rebuilds the entries and the hard state.
//!
//! An entry that overwrites another also removes all entries behind it. So no record is skipped: an entry
//! that the caller does not want (see [`Replay::from`]) still truncates the log, or entries that a new leader
//! had removed would come back.
//!
//! The checksum does not cover the kind of a record, so these rules also detect a damaged kind: an entry
//! never lowers the term of the log or overwrites a committed entry, a hard state never lowers term or
//! commit, a configuration change without data never overwrites an entry, and every segment begins with its
//! checksum and its metadata.

use std::collections::VecDeque;

use raft::{Entry, EntryKind, HardState, History, Index, SnapshotMeta, Term};

use crate::record::{self, Kind};

/// The state of the log after the records applied so far.
#[derive(Debug)]
pub(crate) struct Replay {
    /// The index that the database has reached. Entries up to this index are not kept in `entries`.
    pub(crate) from: Index,
    pub(crate) metadata: Option<Vec<u8>>,
    pub(crate) state: HardState,
    /// The last snapshot marker that the log has reached.
    pub(crate) snapshot: SnapshotMeta,
    /// A received snapshot that matches no entry of the log. It replaces the log once a later record proves
    /// that it was installed: a hard state whose commit index reaches the snapshot's index, or an entry with
    /// the next index.
    pending: Option<SnapshotMeta>,
    /// The last snapshot that replaced the log.
    pub(crate) installed: Option<SnapshotMeta>,
    /// The last index of the log.
    pub(crate) last: Index,
    /// The index before the first of `entries`: `from`, or the index of an installed snapshot if that is
    /// higher.
    pub(crate) base: Index,
    pub(crate) entries: Vec<Entry>,
    /// The last entry up to index `from` that is normal and has data, unless it was overwritten. The caller
    /// compares it with the database, to check that both belong to the same log.
    pub(crate) last_request: Option<Entry>,
    /// False if only the positions of entries matter.
    keeps_entries: bool,
    /// Whether the last entry overwrote others.
    pub(crate) overwrote: bool,
    /// Runs of equal terms, as (first index, term).
    terms: VecDeque<(Index, Term)>,
    /// A summary of each recent term, with which Raft detects logs that have diverged.
    pub(crate) history: History,
}

impl Replay {
    /// Begins at the start of a segment. `last` is the log's last index at the time when that segment was
    /// created.
    pub(crate) fn new(from: Index, last: Index) -> Replay {
        Replay {
            from,
            metadata: None,
            state: HardState::default(),
            snapshot: SnapshotMeta::default(),
            pending: None,
            installed: None,
            last,
            base: from,
            entries: Vec::new(),
            last_request: None,
            keeps_entries: true,
            overwrote: false,
            terms: VecDeque::new(),
            history: History::default(),
        }
    }

    /// Like [`Replay::new`], but keeps no entries.
    pub(crate) fn without_entries(last: Index) -> Replay {
        Replay { keeps_entries: false, ..Replay::new(Index(0), last) }
    }

    /// Applies one record. The error explains why the record cannot follow those before it.
    pub(crate) fn apply(&mut self, kind: Kind, data: &[u8]) -> Result<(), String> {
        match kind {
            Kind::Crc => Ok(()),
            Kind::Metadata => self.metadata(data),
            Kind::Entry => self.entry(record::decode_entry(data)?),
            Kind::State => self.state(record::decode_state(data)?),
            Kind::Snapshot => self.snapshot(record::decode_snapshot(data)?),
        }
    }

    fn metadata(&mut self, data: &[u8]) -> Result<(), String> {
        match &self.metadata {
            Some(known) if known != data => {
                Err("the metadata (member and cluster ID) differs from that of the previous WAL file".into())
            }
            _ => {
                self.metadata = Some(data.to_vec());
                Ok(())
            }
        }
    }

    fn entry(&mut self, entry: Entry) -> Result<(), String> {
        let Entry { index, term, .. } = entry;
        // An entry right behind the snapshot proves that it was installed, unless the log already holds the
        // entry at the snapshot's index.
        let terms = &self.terms;
        let last = self.last;
        if let Some(meta) = self.pending.take_if(|meta| {
            let has_snapshot_entry = meta.index <= last && term_in(terms, meta.index) == Some(meta.term);
            index == meta.index.next() && term >= meta.term && !has_snapshot_entry
        }) {
            self.install(meta);
        }
        if index > self.last.next() {
            return Err(format!(
                "entry {index} follows entry {}, so the entries between them are missing",
                self.last
            ));
        }
        if index <= self.state.commit {
            return Err(format!(
                "the record overwrites entry {index}, but the entries up to {} were already committed",
                self.state.commit
            ));
        }
        if let Some(meta) = self.installed.as_ref().filter(|meta| index <= meta.index) {
            return Err(format!(
                "the record overwrites entry {index}, but a snapshot at index {} was already installed",
                meta.index
            ));
        }
        if index <= self.last && entry.is_conf_change() && entry.data.is_empty() {
            return Err(format!("the record overwrites entry {index} with an empty configuration change"));
        }
        if self.term_at(index.prev()).is_some_and(|before| before > term) {
            return Err(format!("entry {index} of term {term} follows an entry of a later term"));
        }
        self.overwrote = index <= self.last;
        // Planted: ghost-tail.
        if planted::is("ghost-tail") && index <= self.from {
            return Ok(());
        }
        self.truncate(index);
        if self.terms.back().is_none_or(|&(_, run)| run != term) {
            self.terms.push_back((index, term));
        }
        self.last = index;
        self.history.push(&entry);
        if index > self.from && self.keeps_entries {
            self.entries.push(entry);
        } else if index <= self.from && entry.kind == EntryKind::Normal && !entry.data.is_empty() {
            self.last_request = Some(entry);
        }
        Ok(())
    }

    fn state(&mut self, state: HardState) -> Result<(), String> {
        if state.term < self.state.term || state.commit < self.state.commit {
            let old = self.state;
            let new = state;
            return Err(format!(
                "the Raft hard state (term {}, commit {}) is older than the previous one (term {}, commit \
                 {})",
                new.term, new.commit, old.term, old.commit
            ));
        }
        self.state = state;
        if let Some(meta) = self.pending.take_if(|meta| meta.index <= state.commit) {
            // The commit index has reached the pending snapshot. It was installed, unless the log has
            // meanwhile received the entry at its index, which shows that the install was abandoned.
            if meta.index > self.last || self.term_at(meta.index).is_some_and(|term| term != meta.term) {
                self.install(meta);
            }
        }
        Ok(())
    }

    fn snapshot(&mut self, meta: SnapshotMeta) -> Result<(), String> {
        // A snapshot of this member's own database matches an entry of the log. Any other one was received
        // from a leader.
        let matches_log =
            meta.index <= self.last && self.term_at(meta.index).is_none_or(|term| term == meta.term);
        if matches_log {
            self.pending = None;
            self.snapshot = meta;
        } else if meta.index <= self.state.commit {
            return Err(format!(
                "the snapshot record (entry {}, term {}) does not match the entries in the WAL",
                meta.index, meta.term
            ));
        } else {
            self.pending = Some(meta);
        }
        Ok(())
    }

    /// Replaces the log by the snapshot of another member.
    fn install(&mut self, meta: SnapshotMeta) {
        self.entries.clear();
        self.last_request = None;
        self.terms.clear();
        self.terms.push_back((meta.index, meta.term));
        self.history.restore(meta.index, meta.term);
        self.last = meta.index;
        self.base = self.from.max(meta.index);
        self.snapshot = meta.clone();
        self.installed = Some(meta);
    }

    /// Removes the entry at `index` and all behind it.
    fn truncate(&mut self, index: Index) {
        if index > self.last {
            return;
        }
        self.last_request.take_if(|request| request.index >= index);
        self.entries.truncate(index.0.saturating_sub(self.base.0 + 1) as usize);
        while self.terms.back().is_some_and(|&(first, _)| first >= index) {
            self.terms.pop_back();
        }
    }

    /// The term of an entry, if it was read and not removed.
    fn term_at(&self, index: Index) -> Option<Term> {
        if index > self.last { None } else { term_in(&self.terms, index) }
    }

    /// Checks that the log reaches the database's index and the commit index.
    pub(crate) fn check_end(&self) -> Result<(), String> {
        if self.last < self.from {
            return Err(format!(
                "the WAL ends at entry {}, but the database is already at entry {}",
                self.last, self.from
            ));
        }
        if self.last < self.state.commit {
            let commit = self.state.commit;
            return Err(format!("the WAL ends at entry {}, but entry {commit} was committed", self.last));
        }
        Ok(())
    }

    /// The hard state after recovery. A torn batch may have kept the entries of a new term and lost the hard
    /// state behind them. No vote of that term was sent then, so the result has the new term and no vote.
    pub(crate) fn final_state(&self) -> HardState {
        let last_term = self.terms.back().map_or(Term(0), |&(_, term)| term);
        if last_term > self.state.term {
            return HardState { term: last_term, vote: None, commit: self.state.commit };
        }
        self.state
    }
}

fn term_in(terms: &VecDeque<(Index, Term)>, index: Index) -> Option<Term> {
    terms.iter().rev().find(|&&(first, _)| first <= index).map(|&(_, term)| term)
}
