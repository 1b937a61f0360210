//! Entries, hard states and snapshots as bytes. The literal numbers in the code are the protobuf field
//! numbers of etcd's `raftpb` messages. A [`Head`] is a small buffer of encoded fields, and [`Fields`]
//! iterates over the fields in encoded bytes.

use super::{DecodeError, Fields, Head, Value, put_bytes, put_number};
use crate::types::{
    ConfState, Entry, EntryKind, HardState, Index, NUMBER_LIMIT, NodeId, Snapshot, SnapshotMeta, Term,
};
use std::sync::Arc;

/// The bytes of an entry before its payload.
pub fn entry_head(entry: &Entry) -> Head {
    let mut head = Head::default();
    head.number(1, u64::from(entry.kind.number()));
    head.number(2, entry.term.0);
    head.number(3, entry.index.0);
    if !entry.data.is_empty() {
        head.length(4, entry.data.len());
    }
    head
}

/// The term and index of an encoded entry, whose payload is skipped.
///
/// # Errors
/// If the bytes are not an entry.
pub fn entry_place(bytes: &[u8]) -> Result<(Term, Index), DecodeError> {
    let (entry, _) = read_entry(bytes)?;
    Ok((entry.term, entry.index))
}

/// Decodes an entry without its payload, and returns the payload beside it.
fn read_entry(bytes: &[u8]) -> Result<(Entry, &[u8]), DecodeError> {
    let mut entry = Entry { term: Term(0), index: Index(0), kind: EntryKind::Normal, data: Arc::default() };
    let mut payload: &[u8] = &[];
    for field in Fields(bytes) {
        match field? {
            (1, Value::Number(number)) => {
                entry.kind =
                    EntryKind::of(number).ok_or(DecodeError::Senseless("an entry has an unknown type"))?;
            }
            (2, Value::Number(number)) => entry.term = Term(bounded(number)?),
            (3, Value::Number(number)) => entry.index = Index(bounded(number)?),
            (4, Value::Bytes(bytes)) => payload = bytes,
            _ => return Err(DecodeError::Malformed),
        }
    }
    Ok((entry, payload))
}

/// Checks that an index or a term is below [`NUMBER_LIMIT`].
pub(super) fn bounded(number: u64) -> Result<u64, DecodeError> {
    if number < NUMBER_LIMIT {
        Ok(number)
    } else {
        Err(DecodeError::Senseless("an index or term is out of range"))
    }
}

impl Entry {
    /// Encodes the entry as `raftpb.Entry`.
    pub fn encode(&self) -> Vec<u8> {
        [&entry_head(self)[..], &self.data].concat()
    }

    /// Reads a `raftpb.Entry`.
    ///
    /// # Errors
    /// If the bytes are not an entry, or have unknown fields, which this type would lose.
    pub fn decode(bytes: &[u8]) -> Result<Entry, DecodeError> {
        let (entry, payload) = read_entry(bytes)?;
        Ok(if payload.is_empty() { entry } else { Entry { data: payload.into(), ..entry } })
    }
}

impl HardState {
    /// Encodes the hard state as `raftpb.HardState`.
    pub fn encode(&self) -> Head {
        let mut head = Head::default();
        head.number(1, self.term.0);
        head.number(2, self.vote.map_or(0, |id| id.0));
        head.number(3, self.commit.0);
        head
    }

    /// Reads a `raftpb.HardState`.
    ///
    /// # Errors
    /// As [`Entry::decode`].
    pub fn decode(bytes: &[u8]) -> Result<HardState, DecodeError> {
        let mut state = HardState::default();
        for field in Fields(bytes) {
            match field? {
                (1, Value::Number(number)) => state.term = Term(bounded(number)?),
                (2, Value::Number(number)) => state.vote = (number != 0).then_some(NodeId(number)),
                (3, Value::Number(number)) => state.commit = Index(bounded(number)?),
                _ => return Err(DecodeError::Malformed),
            }
        }
        Ok(state)
    }
}

impl ConfState {
    /// Encodes the configuration as `raftpb.ConfState`.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let lists = [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next];
        for (field, list) in (1..).zip(lists) {
            for id in list {
                put_number(&mut out, field, id.0);
            }
        }
        put_number(&mut out, 5, u64::from(self.auto_leave));
        out
    }

    /// Reads a `raftpb.ConfState`.
    ///
    /// # Errors
    /// As [`Entry::decode`].
    pub fn decode(bytes: &[u8]) -> Result<ConfState, DecodeError> {
        let mut state = ConfState::default();
        for field in Fields(bytes) {
            let (field, value) = field?;
            let list = match field {
                1 => &mut state.voters,
                2 => &mut state.learners,
                3 => &mut state.voters_outgoing,
                4 => &mut state.learners_next,
                5 => {
                    let Value::Number(number) = value else { return Err(DecodeError::Malformed) };
                    state.auto_leave = number != 0;
                    continue;
                }
                _ => return Err(DecodeError::Malformed),
            };
            match value {
                Value::Number(id) => list.push(NodeId(id)),
                // A packed repeated field, as other encoders may write it.
                Value::Bytes(ids) => {
                    let mut ids = Fields(ids);
                    while !ids.0.is_empty() {
                        list.push(NodeId(ids.varint()?));
                    }
                }
            }
        }
        Ok(state)
    }
}

impl SnapshotMeta {
    /// Encodes the metadata as `raftpb.SnapshotMetadata`.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, 1, &self.conf_state.encode());
        put_number(&mut out, 2, self.index.0);
        put_number(&mut out, 3, self.term.0);
        out
    }

    /// Reads a `raftpb.SnapshotMetadata`.
    ///
    /// # Errors
    /// As [`Entry::decode`].
    pub fn decode(bytes: &[u8]) -> Result<SnapshotMeta, DecodeError> {
        let mut meta = SnapshotMeta::default();
        for field in Fields(bytes) {
            match field? {
                (1, Value::Bytes(bytes)) => meta.conf_state = ConfState::decode(bytes)?,
                (2, Value::Number(number)) => meta.index = Index(bounded(number)?),
                (3, Value::Number(number)) => meta.term = Term(bounded(number)?),
                _ => return Err(DecodeError::Malformed),
            }
        }
        Ok(meta)
    }
}

impl Snapshot {
    /// Encodes the snapshot as `raftpb.Snapshot`.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.data.len() + 128);
        put_bytes(&mut out, 1, &self.data);
        put_bytes(&mut out, 2, &self.meta.encode());
        out
    }

    /// Reads a `raftpb.Snapshot`.
    ///
    /// # Errors
    /// As [`Entry::decode`].
    pub fn decode(bytes: &[u8]) -> Result<Snapshot, DecodeError> {
        let mut snapshot = Snapshot { meta: SnapshotMeta::default(), data: Arc::default() };
        for field in Fields(bytes) {
            match field? {
                (1, Value::Bytes(bytes)) => snapshot.data = bytes.into(),
                (2, Value::Bytes(bytes)) => snapshot.meta = SnapshotMeta::decode(bytes)?,
                _ => return Err(DecodeError::Malformed),
            }
        }
        Ok(snapshot)
    }
}
