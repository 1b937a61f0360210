//! What a running member does to its files between two simulated starts, and what its clients see.

use std::io::Cursor;

use api::etcdserverpb::PutRequest;
use api::raftpb::{ConfChange, ConfChangeType};
use apply::Member;
use controllers::recovery::apply_all;
use mvcc::{KeyRange, RangeQuery};
use prost::Message as _;
use raft::{Entry, EntryKind, HardState, Term};
use server::Opened;

use super::Failure;

/// An opened member that has applied its whole log.
pub(super) struct Running(pub(super) Opened);

impl Running {
    pub(super) fn new(mut opened: Opened) -> Result<Running, Failure> {
        apply_all(&opened.backend, &mut opened.stored.machine, &opened.stored.log.entries)?;
        Ok(Running(opened))
    }

    /// The keys, in the order in which they were written.
    pub(super) fn keys(&self) -> Vec<u64> {
        let found = self.0.stored.shared.store.range(&RangeQuery::new(KeyRange::all()));
        let mut pairs =
            Vec::from_iter(found.expect("the store can be read").records.iter().map(mvcc::Record::decode));
        pairs.sort_by_key(|pair| pair.mod_revision);
        pairs
            .iter()
            .map(|pair| u64::from_be_bytes(pair.key[..].try_into().expect("a key is a number")))
            .collect()
    }

    pub(super) fn revision(&self) -> i64 {
        self.0.stored.shared.store.current_revision()
    }

    pub(super) fn voters(&self) -> usize {
        self.0.stored.shared.cluster.get().voters().len()
    }

    /// Commits and applies entries in the term of a new leader.
    fn commit(&mut self, entries: Vec<(EntryKind, Vec<u8>)>) -> Result<(), Failure> {
        let stored = &mut self.0.stored;
        let (last, last_term) = stored.machine.applied();
        let term = Term(last_term.max(stored.log.hard_state.term).0.max(1) + 1);
        let entries = (last.0 + 1..).zip(entries).map(|(index, (kind, data))| Entry {
            term,
            index: raft::Index(index),
            kind,
            data: data.into(),
        });
        let entries = Vec::from_iter(entries);
        let commit = entries.last().map_or(last, |entry| entry.index);
        stored.log.hard_state = HardState { term, vote: None, commit };
        stored.wal.append(Some(&stored.log.hard_state), &entries)?;
        stored.wal.sync()?;
        Ok(apply_all(&self.0.backend, &mut stored.machine, &entries)?)
    }

    /// Puts keys. Each is also the ID of its request.
    pub(super) fn put(&mut self, keys: &[u64]) -> Result<(), Failure> {
        let put = |key: &u64| {
            let request = PutRequest { key: key.to_be_bytes().to_vec().into(), ..PutRequest::default() };
            (EntryKind::Normal, api::raft_request::encode(*key, &request))
        };
        self.commit(keys.iter().map(put).collect())
    }

    /// Adds voters.
    pub(super) fn add(&mut self, members: &[Member]) -> Result<(), Failure> {
        let add = |member: &Member| {
            let change = ConfChange {
                id: None,
                r#type: Some(ConfChangeType::ConfChangeAddNode.into()),
                node_id: Some(member.id),
                context: Some(apply::to_json(member)),
            };
            (EntryKind::ConfChange, change.encode_to_vec())
        };
        self.commit(members.iter().map(add).collect())
    }

    pub(super) fn flush(&self) -> Result<(), Failure> {
        Ok(self.0.backend.flush_all().map(drop)?)
    }

    /// A snapshot in etcd's format.
    pub(super) fn snapshot(&self) -> Result<Vec<u8>, Failure> {
        self.flush()?;
        Ok(apply::snapshot::take(&self.0.backend)?.write_to(Cursor::new(Vec::new()))?.into_inner())
    }
}
