//! Opens logs made of arbitrary bytes, for fuzz targets and for the tests that replay their corpus.
//!
//! Most random bytes fail at the first checksum. So half of the inputs are scripts: they write records of any
//! kind, content and order with valid checksums and marks, and damage them afterwards.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::{ConfState, Entry, EntryKind, HardState, Index, NUMBER_LIMIT, NodeId, SnapshotMeta, Term};

use crate::memory::MemoryDisk;
use crate::record::{Encoder, Kind};
use crate::segment::SegmentName;
use crate::{Options, Recovered, Wal, WalError};

const DIR: &str = "/wal";

/// Size of the segments that are written here, in bytes.
const SEGMENT: u64 = 4096;

/// Opens a log made from `input`, whose first byte selects between raw bytes and a script.
///
/// # Panics
/// If the result violates what [`Recovered`] documents, or if the log cannot be appended to.
pub fn log(input: &[u8]) {
    match input.split_first() {
        Some((mode, rest)) if mode % 2 == 0 => segment(rest),
        Some((_, rest)) => records(rest),
        None => {}
    }
}

/// A log of one segment that holds `input` without its first byte, which is the index of the database.
fn segment(input: &[u8]) {
    let Some((&from, bytes)) = input.split_first() else { return };
    let name = SegmentName { seq: 0, first: 0 };
    let files = BTreeMap::from([(name.path(Path::new(DIR)), bytes.to_vec())]);
    check(&files, u64::from(from));
}

/// A log of the records that `script` describes, with valid checksums, then damaged as it describes.
fn records(script: &[u8]) {
    let mut script = Script(script);
    // `from` is the database's index. The log does not validate it, so it is kept in the valid range here.
    let from = script.number() % (1 << 62);
    let damage = (script.byte(), script.byte());
    check(&files_from_script(&mut script, damage), from);
}

/// The files that a script describes. `damage` selects how the last file is damaged, and `place` where, in
/// 256ths of its length.
fn files_from_script(script: &mut Script<'_>, (damage, place): (u8, u8)) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut encoder = Encoder::default();
    let mut files = BTreeMap::new();
    let mut name = SegmentName { seq: 0, first: 0 };
    let mut term = 1;
    let mut index = 0_u64;
    head(&mut encoder);
    while !script.0.is_empty() {
        match script.byte() % 16 {
            // The next entry in sequence. The other arms change the term, write other records, or begin a
            // segment, and often make the log invalid.
            0..=4 => {
                index = index.wrapping_add(1);
                encoder.entry(&entry(term, index, script.short()));
            }
            5 => term = script.number(),
            6 => {
                index = script.number();
                encoder.entry(&entry(term, index, script.short()));
            }
            7 => {
                let vote = Some(NodeId(script.number())).filter(|node| node.0 != 0);
                encoder.state(&HardState { term: Term(term), vote, commit: Index(script.number()) });
            }
            8 => {
                let voters = script.short().iter().map(|&id| NodeId(id.into())).collect();
                let conf_state = ConfState { voters, ..ConfState::default() };
                encoder.snapshot(&SnapshotMeta {
                    conf_state,
                    index: Index(script.number()),
                    term: Term(term),
                });
            }
            9..=11 => encoder.mark(name.seq, encoder.buf.len() as u64),
            12 => {
                files.insert(name.path(Path::new(DIR)), std::mem::take(&mut encoder.buf));
                name = SegmentName { seq: name.seq + 1, first: index.wrapping_add(script.byte().into()) };
                head(&mut encoder);
            }
            13 => encoder.record(Kind::Crc, None),
            other => {
                let kinds = [Kind::Metadata, Kind::Entry, Kind::State, Kind::Crc, Kind::Snapshot];
                let kind = kinds[script.byte() as usize % kinds.len()];
                encoder.record(kind, (other == 14).then(|| [script.short(), &[]]));
            }
        }
    }
    let mut last = std::mem::take(&mut encoder.buf);
    let at = last.len() * usize::from(place) / 256;
    match damage % 8 {
        0 => last.truncate(at),
        1 => {
            // A sector that was not written.
            let from = at / 512 * 512;
            let to = last.len().min(from + 512);
            last[from..to].fill(0);
        }
        2 => {
            if let Some(byte) = last.get_mut(at) {
                *byte ^= 1 << (damage / 8 % 8);
            }
        }
        3 => last.extend_from_slice(&[place; 24]),
        4 => last.resize(last.len() + 8 * usize::from(place), 0),
        _ => {}
    }
    files.insert(name.path(Path::new(DIR)), last);
    files
}

fn head(encoder: &mut Encoder) {
    encoder.record(Kind::Crc, None);
    encoder.metadata(b"metadata");
}

fn entry(term: u64, index: u64, data: &[u8]) -> Entry {
    Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, data: data.into() }
}

fn open(disk: &Arc<MemoryDisk>, from: u64) -> Result<(Wal, Recovered), WalError> {
    Wal::open_with(disk.clone(), Path::new(DIR), Index(from), Options { segment_bytes: SEGMENT })
}

/// Checks that the files are refused or give a log that satisfies every documented invariant and accepts
/// appends.
fn check(files: &BTreeMap<PathBuf, Vec<u8>>, from: u64) {
    let disk = MemoryDisk::from_image(files);
    let Ok((wal, recovered)) = open(&disk, from) else { return };
    let Recovered { begins_after, hard_state, .. } = recovered;
    let mut last = begins_after;
    let mut term = Term(0);
    for entry in &recovered.entries {
        assert_eq!(entry.index, last.next(), "contiguous");
        assert!(entry.term >= term, "terms do not fall");
        (last, term) = (entry.index, entry.term);
    }
    assert!(hard_state.commit <= last, "{} committed of {last}", hard_state.commit);
    assert!(recovered.entries.is_empty() || hard_state.term >= term, "the term is that of the log, or later");
    if let Some(install) = &recovered.install {
        assert_eq!(install.index, begins_after);
    }

    // A reader beside the writer returns the same entries.
    if recovered.install.is_none()
        && let Some((_, read)) =
            wal.reader().read(begins_after, last, usize::MAX).expect("it was read before")
    {
        assert_eq!(read, recovered.entries);
    }
    drop(wal);

    // The log is repaired now and recovers to the same result.
    let (mut wal, again) = open(&disk, from).expect("what was read once is read again");
    assert_eq!(again, Recovered { repaired: None, ..recovered.clone() });

    // It accepts appends.
    let index = last.0 + 1;
    let term = hard_state.term.0 + 1;
    if index.max(term) >= NUMBER_LIMIT {
        return;
    }
    let state = HardState { term: Term(term), vote: None, commit: hard_state.commit };
    let next = entry(term, index, b"next");
    let files_from_script = wal.append(Some(&state), std::slice::from_ref(&next)).and_then(|()| wal.sync());
    files_from_script.expect("the disk is a good one");
    drop(wal);
    let (_, after) = open(&disk, from).expect("what was written is read");
    assert_eq!(after.entries.last(), Some(&next));
    assert_eq!(after.hard_state, state);
}

/// Bytes, taken one after the other; zeros where there are no more.
struct Script<'a>(&'a [u8]);

impl<'a> Script<'a> {
    fn byte(&mut self) -> u8 {
        let (&byte, rest) = self.0.split_first().unwrap_or((&0, &[]));
        self.0 = rest;
        byte
    }

    /// Mostly small numbers, else numbers near a limit.
    fn number(&mut self) -> u64 {
        match self.byte() {
            small @ 0..0xf0 => u64::from(small),
            power @ 0xf0..=0xfd => (1 << (power - 0xf0 + 30)) | u64::from(self.byte()),
            0xfe => u64::MAX / 2 + u64::from(self.byte() % 4),
            0xff => u64::MAX - u64::from(self.byte() % 4),
        }
    }

    /// Up to 255 bytes, preceded by their count; an odd count stands for sixteen times as many zeros.
    fn short(&mut self) -> &'a [u8] {
        const ZEROS: [u8; 16 * 255] = [0; 16 * 255];
        let length = usize::from(self.byte());
        if length % 2 == 1 {
            return &ZEROS[..16 * length];
        }
        let (bytes, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        bytes
    }
}

#[cfg(test)]
mod tests {
    /// Replays the fuzzer's corpus, see tests/simulation/fuzz.
    #[test]
    fn logs_of_the_corpus_are_read_or_refused() {
        testkit::corpus("wal", super::log);
    }
}
