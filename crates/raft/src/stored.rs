//! The state that a member has on its disk, and its encoding. A file is a sequence of *records*, one for each
//! [`Persist`]. A record consists of *parts*: a snapshot, entries and a hard state, each encoded by `codec`.
//!
//! ```text
//! record  length of the parts (4 bytes), checksum of that length (4), checksum of the parts (4), parts
//! part    kind (1 byte), length (4 bytes), encoded value
//! ```
//!
//! Numbers are little-endian, and checksums are CRC-32C.

use crate::codec::DecodeError;
use crate::ready::Persist;
use crate::types::{ConfState, Entry, HardState, Index, Restored, Snapshot, SnapshotMeta};

const SNAPSHOT: u8 = 1;
const HARD_STATE: u8 = 2;
const ENTRY: u8 = 3;

/// The length of a record's header, which precedes its parts.
const HEAD: usize = 12;

/// What a member finds on its disk when it starts: the outcome of all its [`Persist`]s.
///
/// A member needs no other storage than one file: append the result of each [`Persist::encode`] to it, and
/// read it with [`Stored::decode`]. The guide ([`crate::guide`]) implements that in 40 lines.
///
/// ```
/// use raft::{Config, NodeId, Raft, Stored};
///
/// let mut file = Vec::new();
/// let mut raft = Raft::start(Config::member(NodeId(1)), &[NodeId(1)], Stored::default())?;
/// while let Some(ready) = raft.ready() {
///     if let Some(persist) = ready.persist {
///         file.extend(persist.encode());
///         raft.persisted(persist.id);
///     }
/// }
/// let (stored, whole) = Stored::decode(&file)?;
/// assert_eq!((stored.entries.len(), whole), (1, file.len()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The last term, vote and commit index.
    pub hard_state: HardState,
    /// The state before `entries`, if the log does not begin at its first entry.
    pub snapshot: Option<Snapshot>,
    /// The log entries after the snapshot.
    pub entries: Vec<Entry>,
}

impl Stored {
    /// True if this member has never written anything.
    pub fn is_empty(&self) -> bool {
        *self == Stored::default()
    }

    /// Carries out one write.
    pub fn write(&mut self, persist: &Persist) {
        if let Some(snapshot) = &persist.snapshot {
            self.entries.clear();
            self.snapshot = Some(snapshot.clone());
        }
        if let Some(first) = persist.entries.first() {
            self.entries.truncate(self.entries.partition_point(|entry| entry.index < first.index));
            self.entries.extend_from_slice(&persist.entries);
        }
        self.hard_state = persist.hard_state.unwrap_or(self.hard_state);
    }

    /// Replaces the log up to a snapshot of this member's own state machine. The entries after the snapshot
    /// stay.
    pub fn compact(&mut self, snapshot: Snapshot) {
        self.entries.retain(|entry| entry.index > snapshot.meta.index);
        self.snapshot = Some(snapshot);
    }

    /// Returns the state from which a member starts if it stores its state machine separately from the log.
    /// The state machine has applied the log up to `applied`, where the configuration was `conf_state`. Both
    /// values must be stored together with the state machine, and come from [`crate::Raft::snapshot`] or
    /// [`crate::Raft::conf_state`]. If `self.snapshot` is newer than the state machine, install it first.
    pub fn restore_at(self, applied: Index, conf_state: ConfState) -> Restored {
        let begin = self.snapshot.map(|snapshot| snapshot.meta).unwrap_or_default();
        let snapshot = SnapshotMeta { conf_state, ..begin };
        Restored { hard_state: self.hard_state, snapshot, entries: self.entries, applied }
    }

    /// Encodes the whole state as one record, with which a new file begins when the log before a snapshot is
    /// dropped.
    pub fn encode(&self) -> Vec<u8> {
        record(self.snapshot.as_ref(), Some(&self.hard_state), &self.entries)
    }

    /// Reads records that were written one after the other. Also returns the total length in bytes of the
    /// complete records. A crash may have left the last record incomplete, and nothing depends on such a
    /// record yet. Truncate the file to the returned length before appending to it.
    ///
    /// # Errors
    /// If bytes before the last record were changed.
    pub fn decode(bytes: &[u8]) -> Result<(Stored, usize), DecodeError> {
        let mut stored = Stored::default();
        let mut at = 0;
        while at < bytes.len() {
            match parts(&bytes[at..]) {
                Ok(parts) => {
                    stored.take(parts)?;
                    at += HEAD + parts.len();
                }
                // A torn record is the last one, so a valid record after it proves damage.
                Err(skipped) if (at + skipped..bytes.len()).any(|next| parts(&bytes[next..]).is_ok()) => {
                    return Err(DecodeError::Senseless("a record before the last one is damaged"));
                }
                Err(_) => break,
            }
        }
        Ok((stored, at))
    }

    /// Applies the parts of one record to this state.
    fn take(&mut self, mut parts: &[u8]) -> Result<(), DecodeError> {
        while let Some((kind, rest)) = parts.split_first() {
            let (length, rest) = number(rest).ok_or(DecodeError::Malformed)?;
            let (bytes, rest) = rest.split_at_checked(length as usize).ok_or(DecodeError::Malformed)?;
            match *kind {
                SNAPSHOT => {
                    self.entries.clear();
                    self.snapshot = Some(Snapshot::decode(bytes)?);
                }
                HARD_STATE => self.hard_state = HardState::decode(bytes)?,
                ENTRY => {
                    let entry = Entry::decode(bytes)?;
                    self.entries
                        .truncate(self.entries.partition_point(|earlier| earlier.index < entry.index));
                    self.entries.push(entry);
                }
                _ => return Err(DecodeError::Senseless("a part of an unknown kind")),
            }
            parts = rest;
        }
        Ok(())
    }
}

impl Persist {
    /// The bytes of this write, to be appended to a file that [`Stored::decode`] reads.
    pub fn encode(&self) -> Vec<u8> {
        record(self.snapshot.as_ref(), self.hard_state.as_ref(), &self.entries)
    }
}

fn record(snapshot: Option<&Snapshot>, hard_state: Option<&HardState>, entries: &[Entry]) -> Vec<u8> {
    let mut out = vec![0; HEAD];
    let mut put = |kind: u8, bytes: &[u8]| {
        out.push(kind);
        out.extend_from_slice(&length(bytes));
        out.extend_from_slice(bytes);
    };
    if let Some(snapshot) = snapshot {
        put(SNAPSHOT, &snapshot.encode());
    }
    entries.iter().for_each(|entry| put(ENTRY, &entry.encode()));
    if let Some(hard_state) = hard_state {
        put(HARD_STATE, &hard_state.encode());
    }
    let length = length(&out[HEAD..]);
    let head = [length, crc32c(&length).to_le_bytes(), crc32c(&out[HEAD..]).to_le_bytes()];
    out[..HEAD].copy_from_slice(head.as_flattened());
    out
}

fn length(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).expect("a write of less than 4 GiB").to_le_bytes()
}

/// The parts of the record with which `bytes` begin. If that record is incomplete or damaged, the error is
/// the first offset at which another record could begin.
fn parts(bytes: &[u8]) -> Result<&[u8], usize> {
    let (length, rest) = number(bytes).ok_or(1_usize)?;
    let (length_sum, rest) = number(rest).ok_or(1_usize)?;
    let (sum, rest) = number(rest).ok_or(1_usize)?;
    if crc32c(&length.to_le_bytes()) != length_sum {
        return Err(1);
    }
    let end = HEAD + length as usize;
    match rest.get(..length as usize) {
        Some(parts) if crc32c(parts) == sum => Ok(parts),
        _ => Err(end.min(bytes.len())),
    }
}

fn number(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u32::from_le_bytes(*number), rest))
}

/// The CRC of Castagnoli's polynomial.
fn crc32c(bytes: &[u8]) -> u32 {
    const TABLE: [u32; 256] = {
        let mut table = [0; 256];
        let mut at = 0;
        while at < 256 {
            let mut value = at as u32;
            let mut bit = 0;
            while bit < 8 {
                value = if value & 1 == 1 { value >> 1 ^ 0x82f6_3b78 } else { value >> 1 };
                bit += 1;
            }
            table[at] = value;
            at += 1;
        }
        table
    };
    !bytes.iter().fold(!0, |sum, byte| TABLE[(sum as u8 ^ byte) as usize] ^ sum >> 8)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::types::{EntryKind, NodeId, PersistId, Term};

    fn entry(index: u64, term: u64) -> Entry {
        Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, data: [7; 20].into() }
    }

    fn writes() -> Vec<Persist> {
        let hard_state = |term| Some(HardState { term: Term(term), vote: Some(NodeId(2)), commit: Index(1) });
        let meta = SnapshotMeta { conf_state: ConfState::of([NodeId(1)]), index: Index(2), term: Term(3) };
        let snapshot = Some(Snapshot { meta, data: b"state".as_slice().into() });
        let write = |id, entries, hard_state, snapshot| Persist {
            id: PersistId(id),
            hard_state,
            entries,
            snapshot,
            must_sync: true,
        };
        vec![
            write(1, vec![entry(1, 1), entry(2, 1), entry(3, 1)], hard_state(1), None),
            write(2, vec![entry(2, 2)], hard_state(2), None),
            write(3, vec![entry(3, 2), entry(4, 2)], None, None),
            write(4, vec![], hard_state(3), snapshot),
            write(5, vec![entry(3, 3)], None, None),
        ]
    }

    #[test]
    fn a_file_cut_anywhere_holds_all_writes_before_the_cut() {
        let mut file = Vec::new();
        let mut stored = Stored::default();
        let mut states = vec![(0, Stored::default())];
        for write in writes() {
            file.extend(write.encode());
            stored.write(&write);
            states.push((file.len(), stored.clone()));
        }
        assert_eq!(stored.entries, [entry(3, 3)]);
        for cut in 0..=file.len() {
            let (end, expected) = states.iter().rfind(|(end, _)| *end <= cut).unwrap();
            assert_eq!(Stored::decode(&file[..cut]), Ok((expected.clone(), *end)), "cut at {cut}");
        }
        assert_eq!(Stored::decode(&stored.encode()).unwrap().0, stored);
    }

    #[test]
    fn damage_is_refused_unless_it_is_in_the_last_record() {
        let mut file: Vec<u8> = writes().iter().flat_map(Persist::encode).collect();
        let last = file.len() - writes().last().unwrap().encode().len();
        for at in 0..file.len() {
            file[at] ^= 0x10;
            match Stored::decode(&file) {
                Ok((_, whole)) => assert_eq!(whole, last, "byte {at}"),
                Err(_) => assert!(at < last, "byte {at}"),
            }
            file[at] ^= 0x10;
        }
    }

    #[test]
    fn a_compacted_log_keeps_what_is_behind_the_snapshot() {
        let mut stored = Stored { entries: vec![entry(1, 1), entry(2, 1)], ..Stored::default() };
        let meta = SnapshotMeta { index: Index(1), term: Term(1), ..SnapshotMeta::default() };
        stored.compact(Snapshot { meta: meta.clone(), data: [].into() });
        assert_eq!(stored.entries, [entry(2, 1)]);
        let restored = stored.restore_at(Index(2), ConfState::of([NodeId(1)]));
        assert_eq!((restored.applied, restored.snapshot.index), (Index(2), Index(1)));
        assert_eq!(restored.snapshot.conf_state, ConfState::of([NodeId(1)]));
    }

    #[test]
    fn the_checksum_is_crc32c() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }
}
