//! Loses every subset of the sectors of the last batch of a small log. The crash simulator does this to a
//! whole member, with a sample of the subsets.

use std::path::Path;
use std::sync::Arc;

use super::{create, entry, marker, open, state};
use crate::Disk as _;
use crate::memory::MemoryDisk;
use crate::record::{Encoder, Kind};
use crate::segment::Reader;
use crate::torn::{BadRecord, classify};
use raft::{Persist, PersistId, Snapshot};

/// Recovery returns a prefix of the batch, whichever of its sectors were written.
#[test]
fn any_subset_of_the_last_batch_recovers_to_a_prefix_of_it() {
    for payload in [1, 30, 200, 480, 700, 1500] {
        for lead in [0, 100, 300, 400, 420, 440] {
            every_subset(payload, lead, 8192);
        }
    }
    // A segment that could not be reserved grows by writing, so it may also be too short.
    every_subset(600, 100, 1);
}

/// A batch that could look torn costs a second write, for its mark.
#[test]
fn a_one_bit_word_needs_a_mark_only_as_a_possible_frame() {
    for (offset, length, word_end, needs_mark) in [
        (0, 64, 64, false),
        (0, 512, 512, false),
        (448, 128, 128, false),
        // The batch continues in the next sector.
        (0, 576, 512, true),
        (448, 128, 64, true),
        // The word is alone in its sector.
        (448, 72, 72, true),
    ] {
        let mut batch = vec![0xff; length];
        batch[word_end - 8..word_end].copy_from_slice(&64_u64.to_le_bytes());
        assert_eq!(crate::torn::could_look_torn(&batch, offset), needs_mark, "{offset} {length} {word_end}");
    }
}

/// The first batch of a segment begins without a mark, so it might not overwrite all of one.
#[test]
fn a_mark_is_written_ahead_only_behind_a_batch_that_needs_it_in_the_same_segment() {
    for (value, is_marked) in [(&[7; 1100][..], false), (&[0; 1100], true), (&[0; 5000], false)] {
        let mut wal = create(&Arc::default(), 4096);
        wal.append(None, &[entry(1, 1, value)]).unwrap();
        wal.sync().unwrap();
        wal.prepare().unwrap();
        let view = wal.reader().view();
        let mut frame = [0; 8];
        view.tail.read_at(&mut frame, view.end).unwrap();
        assert_eq!(frame != [0; 8], is_marked, "{} bytes of {}", value.len(), value[0]);
    }
}

/// etcd writes no marks, so records behind a missing sector may belong to a later batch.
#[test]
fn without_marks_two_chained_records_behind_a_missing_sector_are_damage() {
    for kind in [Kind::Entry, Kind::Crc] {
        for (is_marked, is_chained) in [(false, true), (false, false), (true, true)] {
            let mut encoder = Encoder { buf: vec![0; 512], crc: 7 };
            encoder.entry(&entry(1, 1, b"first"));
            encoder.crc ^= u32::from(!is_chained);
            encoder.record(kind, Some([b"second", &[]]));
            let path = Path::new("/segment");
            let file = MemoryDisk::default().create(path).unwrap();
            file.write_at(&encoder.buf, 0).unwrap();
            let mut reader = Reader::resume(&*file, path, file.size().unwrap(), (0, None));
            let verdict = classify(&mut reader, 0, is_marked).unwrap();
            assert_eq!(verdict == BadRecord::Torn, is_marked || !is_chained, "{kind:?}: {verdict:?}");
        }
    }
}

fn every_subset(payload: usize, lead: usize, segment: u64) {
    let disk: Arc<MemoryDisk> = Arc::default();
    if segment == 1 {
        disk.make_scarce();
    }
    let mut wal = create(&disk, 8192);
    wal.append(Some(&state(1, 1, 0)), &[entry(1, 1, &vec![1; lead])]).unwrap();
    wal.sync().unwrap();
    let padded = || {
        let mut image = disk.image();
        image.values_mut().for_each(|data| data.resize(8192, 0));
        image
    };
    let before = padded();
    let count = (2500 / (payload + 30)).clamp(2, 12) as u64;
    let batch: Vec<_> = (2..2 + count).map(|i| entry(2, i, &vec![i as u8; payload])).collect();
    wal.append(Some(&state(2, 1, 1)), &batch).unwrap();
    wal.sync().unwrap();
    let after = padded();
    drop(wal);

    let (path, new) = after.iter().next().unwrap();
    let old = &before[path];
    let dirty: Vec<usize> =
        (0..new.len() / 512).filter(|s| new[s * 512..][..512] != old[s * 512..][..512]).collect();
    assert!(dirty.len() < 16, "{} sectors are too many to try all subsets", dirty.len());
    for subset in 0..1u32 << dirty.len() {
        let mut image = before.clone();
        let data = image.get_mut(path).unwrap();
        for (bit, sector) in dirty.iter().enumerate() {
            if subset >> bit & 1 == 1 {
                data[sector * 512..][..512].copy_from_slice(&new[sector * 512..][..512]);
            }
        }
        if segment == 1 {
            // The file had the length of the old contents, and grew up to the last sector that was written.
            let end = data.iter().rposition(|&b| b != 0).unwrap() + 1;
            data.truncate(end.next_multiple_of(512));
        }
        let torn = MemoryDisk::from_image(&image);
        let context = format!("payload {payload} lead {lead} subset {subset:b} of {dirty:?}");
        let (mut wal, found) = open(&torn, 8192, 1).unwrap_or_else(|e| panic!("{context}: {e}"));
        assert!(batch.starts_with(&found.entries), "{context}: {:?}", found.entries);
        if subset + 1 == 1 << dirty.len() {
            assert_eq!(found.entries, batch, "{context}: all of it is there");
        }
        // The log accepts appends, over whatever the torn batch left.
        let next = found.entries.len() as u64 + 2;
        let more = entry(found.hard_state.term.0 + 1, next, b"more");
        wal.append(Some(&state(more.term.0, 1, next)), std::slice::from_ref(&more)).unwrap();
        wal.sync().unwrap();
        drop(wal);
        let (_, again) = open(&torn, 8192, 1).unwrap_or_else(|e| panic!("{context}, again: {e}"));
        assert_eq!(again.entries.last(), Some(&more), "{context}");
        assert_eq!(again.entries.len(), found.entries.len() + 1, "{context}");
    }
}

/// A crash leaves an install complete or not at all, and entries behind the snapshot never continue the old
/// log.
#[test]
fn any_subset_of_an_install_leaves_the_old_log_or_the_new_one() {
    let mut old = 0;
    let mut new = 0;
    for snapshot in [3, 5, 6, 9] {
        for lead in [0, 180, 200, 220, 240, 260, 280, 300, 400] {
            for payload in [1, 300, 600] {
                let (a, b) = every_subset_of_an_install(snapshot, lead, payload);
                (old, new) = (old + a, new + b);
            }
        }
    }
    assert!(old > 100 && new > 100, "{old} old, {new} new");
}

fn every_subset_of_an_install(snapshot: u64, lead: usize, payload: usize) -> (u32, u32) {
    let disk: Arc<MemoryDisk> = Arc::default();
    let mut wal = create(&disk, 8192);
    // Only the first of these is committed; the leader of term 3 has other entries at their indexes.
    let old: Vec<_> = (1..6).map(|i| entry(1, i, if i == 1 { &[] } else { b"never committed" })).collect();
    wal.append(Some(&state(1, 1, 1)), &old).unwrap();
    wal.append(None, &[entry(2, 6, &vec![2; lead])]).unwrap();
    wal.sync().unwrap();
    let before = disk.image();
    let entries: Vec<_> =
        (snapshot + 1..snapshot + 4).map(|i| entry(3, i, &vec![i as u8; payload])).collect();
    let body = Snapshot { meta: marker(3, snapshot), data: Arc::default() };
    let hard_state = Some(state(3, 0, snapshot + 2));
    let persist = Persist {
        id: PersistId(1),
        hard_state,
        entries: entries.clone(),
        snapshot: Some(body),
        must_sync: true,
    };
    wal.append_persist(&persist).unwrap();
    wal.sync().unwrap();
    let after = disk.image();
    drop(wal);

    let (path, new) = after.iter().next().unwrap();
    let dirty: Vec<usize> =
        (0..new.len() / 512).filter(|s| new[s * 512..][..512] != before[path][s * 512..][..512]).collect();
    let mut kept = 0;
    let mut installed = 0;
    for subset in 0..1u32 << dirty.len() {
        let mut image = before.clone();
        let data = image.get_mut(path).unwrap();
        for (bit, sector) in dirty.iter().enumerate() {
            if subset >> bit & 1 == 1 {
                data[sector * 512..][..512].copy_from_slice(&new[sector * 512..][..512]);
            }
        }
        let torn = MemoryDisk::from_image(&image);
        let context = format!("at {snapshot} lead {lead} payload {payload} subset {subset:b}");
        let (mut wal, found) = open(&torn, 8192, 1).unwrap_or_else(|e| panic!("{context}: {e}"));
        let last = match &found.install {
            None => {
                kept += 1;
                assert_eq!(found.entries[..4], old[1..], "{context}");
                assert_eq!(found.entries.len(), 5, "{context}");
                6
            }
            Some(meta) => {
                installed += 1;
                assert_eq!((meta.index.0, meta.term.0), (snapshot, 3), "{context}");
                assert!(entries.starts_with(&found.entries), "{context}: {:?}", found.entries);
                snapshot + found.entries.len() as u64
            }
        };
        // The log accepts appends.
        let term = found.hard_state.term.0 + 4;
        let more = entry(term, last + 1, b"more");
        wal.append(Some(&state(term, 1, last + 1)), std::slice::from_ref(&more)).unwrap();
        wal.sync().unwrap();
        drop(wal);
        let (_, again) = open(&torn, 8192, 1).unwrap_or_else(|e| panic!("{context}, again: {e}"));
        assert_eq!(again.entries.last(), Some(&more), "{context}");
        assert_eq!(again.install.is_some(), found.install.is_some(), "{context}");
        assert_eq!(again.entries.len(), found.entries.len() + 1, "{context}");
    }
    (kept, installed)
}
