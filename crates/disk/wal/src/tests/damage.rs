//! Flips every bit of a small log in turn: recovery returns the same data or an error, never other data.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use raft::{ConfState, Entry, EntryKind, Index, NodeId, SnapshotMeta, Term};

use super::{create, entry, marker, open, state};
use crate::memory::MemoryDisk;
use crate::{Recovered, WalError};

const SEGMENT: u64 = 400;

/// Several segments, an overwritten tail, configuration changes with and without data, records that contain
/// zeros, and small ids and terms, so that one kind of record can pass for another.
fn small_log() -> (BTreeMap<PathBuf, Vec<u8>>, u64) {
    let disk: Arc<MemoryDisk> = Arc::default();
    let mut wal = create(&disk, SEGMENT);
    let change = |term, index, kind, data: &[u8]| Entry {
        term: Term(term),
        index: Index(index),
        kind,
        data: data.into(),
    };
    wal.append(Some(&state(1, 1, 0)), &[change(1, 1, EntryKind::ConfChange, b"add"), entry(1, 2, b"")])
        .unwrap();
    wal.sync().unwrap();
    wal.append(Some(&state(1, 1, 2)), &[entry(1, 3, b"three"), entry(1, 4, &[0; 40])]).unwrap();
    wal.append(None, &[entry(1, 5, b"five, to be overwritten")]).unwrap();
    wal.sync().unwrap();
    wal.append(Some(&state(2, 2, 4)), &[entry(2, 5, b""), change(2, 6, EntryKind::ConfChangeV2, b"")])
        .unwrap();
    wal.sync().unwrap();
    for index in 7..12 {
        wal.append(Some(&state(2, 2, index - 1)), &[entry(2, index, &[index as u8; 60])]).unwrap();
        wal.sync().unwrap();
    }
    wal.append_snapshot(&marker(2, 9)).unwrap();
    wal.sync().unwrap();
    wal.append(Some(&state(2, 2, 11)), &[entry(2, 12, b"twelve")]).unwrap();
    wal.sync().unwrap();
    assert!(wal.segment_count() >= 3);
    (disk.image(), 11)
}

/// True if nothing is missing but a tail that was not acknowledged.
fn is_correct(found: &Recovered, truth: &Recovered, durable: u64) -> bool {
    let prefix = found.entries.len() <= truth.entries.len()
        && found.entries[..] == truth.entries[..found.entries.len()]
        && found.begins_after == truth.begins_after
        && found.metadata == truth.metadata;
    let last = found.begins_after.0 + found.entries.len() as u64;
    prefix && (found.repaired.is_none() && found == truth || found.repaired.is_some() && last >= durable)
}

/// The result is the same data, a torn tail cut, or an error; never a log without acknowledged entries.
#[test]
fn a_flipped_bit_is_harmless_or_refused() {
    let (image, durable) = small_log();
    let mut outcomes = [0; 3];
    for from in [0, 9] {
        let truth = open(&MemoryDisk::from_image(&image), SEGMENT, from).unwrap().1;
        for (path, data) in &image {
            for (byte, &value) in data.iter().enumerate() {
                for mask in [1, 2, 4, 8, 16, 32, 64, 128, 0xff, value.max(1)] {
                    let mut harmed = image.clone();
                    harmed.get_mut(path).unwrap()[byte] ^= mask;
                    let disk = MemoryDisk::from_image(&harmed);
                    let context = format!("{} byte {byte} mask {mask:02x} from {from}", path.display());
                    match open(&disk, SEGMENT, from) {
                        Ok((_, found)) => {
                            assert!(
                                is_correct(&found, &truth, durable),
                                "{context}: {found:?}\ninstead of {truth:?}"
                            );
                            outcomes[usize::from(found.repaired.is_some())] += 1;
                        }
                        Err(WalError::Damaged { file, offset, .. }) => {
                            // No checksum covers a record's kind or the chain's first value. One of the next
                            // records
                            // contradicts them, so the reported offset may be a little later.
                            let at = offset as usize;
                            let len = image[&file].len();
                            let blame = &file > path || &file == path && at <= byte + 96;
                            assert!(at <= len && blame, "{context}: blamed {offset} of {}", file.display());
                            assert_eq!(disk.image(), harmed, "{context}: a refusal changes nothing");
                            outcomes[2] += 1;
                        }
                        Err(e) => panic!("{context}: {e}"),
                    }
                }
            }
        }
    }
    let [same, cut, refused] = outcomes;
    println!("{same} harmless, {cut} cut above what is durable, {refused} refused");
    assert!(refused > 1000 && same > 0);
}

/// The last batch was acknowledged and is not known to be committed, so only the log itself shows that it is
/// not torn. Its values have sectors of zeros or of one bit, and it begins at every position in a sector.
#[test]
fn a_flipped_bit_in_the_last_batch_never_cuts_it() {
    let one_bit = |len: usize| [vec![0; len], vec![1]].concat();
    let values =
        [vec![0; 1100], one_bit(1100), one_bit(20), vec![7; 14], vec![7; 15], vec![7; 16], Vec::new()];
    let mut refused = 0;
    for lead in (0..512).step_by(8) {
        for (number, value) in values.iter().enumerate() {
            let disk: Arc<MemoryDisk> = Arc::default();
            let mut wal = create(&disk, 4096);
            wal.append(Some(&state(1, 1, 0)), &[entry(1, 1, &vec![9; lead])]).unwrap();
            wal.sync().unwrap();
            let before = disk.image().into_values().next().unwrap();
            let vote = state(2, 2, 0);
            wal.append(Some(&vote).filter(|_| lead % 16 == number % 2 * 8), &[entry(1, 2, value)]).unwrap();
            wal.sync().unwrap();
            wal.prepare().unwrap();
            let (path, data) = disk.image().into_iter().next().unwrap();
            let read = |data: Vec<u8>| {
                let opened = open(&MemoryDisk::from_image(&[(path.clone(), data)].into()), 4096, 0);
                opened.map(|(_, found)| (found.hard_state, found.entries))
            };
            let truth = read(data.clone()).unwrap();
            // Every byte that the batch has changed loses a bit, and some of its zeros gain one.
            for at in (0..data.len()).filter(|at| data[*at] != before[*at] || at % 256 == 255) {
                let mut damaged = data.clone();
                damaged[at] ^= 1 << (data[at].trailing_zeros() % 8);
                match read(damaged) {
                    Ok(found) => assert!(found == truth, "lead {lead}, value {number}, byte {at}: {found:?}"),
                    Err(WalError::Damaged { .. }) => refused += 1,
                    Err(error) => panic!("lead {lead}, value {number}, byte {at}: {error}"),
                }
            }
        }
    }
    assert!(refused > 10_000, "{refused}");
}

/// A segment without reserved space ends with its last record.
#[test]
fn a_flipped_bit_in_the_last_frame_is_not_taken_for_a_short_file() {
    let disk: Arc<MemoryDisk> = Arc::default();
    disk.make_scarce();
    let mut wal = create(&disk, 4096);
    wal.append(Some(&state(3, 2, 1)), &[entry(1, 1, b"a")]).unwrap();
    wal.sync().unwrap();
    let mut image = disk.image();
    let data = image.values_mut().next().unwrap();
    let end = (data.iter().rposition(|byte| *byte != 0).unwrap() + 1).next_multiple_of(8);
    data.truncate(end);
    // The hard state has 16 bytes behind its frame.
    data[end - 24 + 1] ^= 1;
    assert!(matches!(open(&MemoryDisk::from_image(&image), 4096, 0), Err(WalError::Damaged { .. })));
}

#[test]
fn a_scrub_finds_a_flipped_bit_in_any_segment_of_an_open_log() {
    use crate::Disk as _;
    let (image, _) = small_log();
    let disk = MemoryDisk::from_image(&image);
    let (wal, _) = open(&disk, SEGMENT, 9).unwrap();
    let scrub = |bytes| {
        let mut scrub = wal.reader().scrub();
        let mut steps = 1;
        while scrub.step(bytes)? {
            steps += 1;
        }
        Ok::<_, WalError>(steps)
    };
    assert!(scrub(100).unwrap() > image.len());
    assert_eq!(scrub(SEGMENT * 2).unwrap(), image.len(), "one step for each segment");
    for (path, data) in &image {
        let file = disk.open(path).unwrap();
        // No checksum covers padding, which consists of zeros.
        for (at, byte) in (0..).zip(data).filter(|(_, byte)| **byte != 0) {
            file.write_at(&[byte ^ 0x40], at).unwrap();
            match scrub(100) {
                Err(WalError::Damaged { file, .. }) => assert_eq!(&file, path),
                // The proof in a mark only matters behind a torn write.
                Ok(_) => assert!(data[..at as usize].windows(2).rev().take(8).any(|two| two == [0x1a, 8])),
                Err(error) => panic!("byte {at} of {}: {error}", path.display()),
            }
            file.write_at(&[*byte], at).unwrap();
        }
    }
}

#[test]
fn a_scrub_finds_every_deleted_truncated_or_zeroed_segment_of_an_open_log() {
    use crate::Disk as _;
    let (image, _) = small_log();
    for (path, data) in &image {
        let used = data.iter().rposition(|byte| *byte != 0).unwrap() as u64;
        let cuts = (0..used).step_by(8).flat_map(|at| [Some((at, at)), Some((at, data.len() as u64))]);
        for cut in cuts.chain([None]) {
            let disk = MemoryDisk::from_image(&image);
            let (wal, _) = open(&disk, SEGMENT, 9).unwrap();
            wal.reader().check_files().unwrap();
            match cut {
                Some((at, length)) => {
                    let file = disk.open(path).unwrap();
                    file.set_len(at).and_then(|()| file.set_len(length)).unwrap();
                }
                None => disk.remove(path).unwrap(),
            }
            let is_last = image.keys().next_back() == Some(path);
            let shows_unread = cut.is_none_or(|(at, length)| is_last && at == length);
            assert_eq!(wal.reader().check_files().is_err(), shows_unread, "{cut:?} of {}", path.display());
            let mut scrub = wal.reader().scrub();
            let mut pass = || {
                while scrub.step(100)? {}
                wal.reader().check_files()
            };
            match pass() {
                Err(error) => assert!(error.is_damage(), "{cut:?} of {}: {error}", path.display()),
                // Only a mark was lost, which is outside the checksum chain.
                Ok(()) => assert!(cut.is_some_and(|(at, _)| used - at < 32), "{cut:?} of {}", path.display()),
            }
        }
    }
}

#[test]
fn an_unreadable_sector_is_damage() {
    let (image, _) = small_log();
    let disk = MemoryDisk::from_image(&image);
    disk.fail_reads(rustix::io::Errno::IO.raw_os_error());
    let error = open(&disk, SEGMENT, 0).unwrap_err();
    assert!(matches!(&error, WalError::Damaged { file, .. } if image.contains_key(file)), "{error}");
    disk.fail_reads(rustix::io::Errno::NOMEM.raw_os_error());
    assert!(matches!(open(&disk, SEGMENT, 0), Err(WalError::Io { .. })));
}

#[test]
fn a_missing_or_truncated_segment_is_refused() {
    let (image, durable) = small_log();
    let truth = open(&MemoryDisk::from_image(&image), SEGMENT, 4).unwrap().1;
    for (path, data) in &image {
        for keep in (0..data.len()).step_by(4).map(Some).chain([None]) {
            let mut harmed = image.clone();
            match keep {
                Some(keep) => harmed.get_mut(path).unwrap().truncate(keep),
                None => drop(harmed.remove(path)),
            }
            match open(&MemoryDisk::from_image(&harmed), SEGMENT, durable) {
                Ok((_, found)) => {
                    let last = found.begins_after.0 + found.entries.len() as u64;
                    let skip = (found.begins_after.0 - truth.begins_after.0) as usize;
                    assert!(last >= durable, "{} kept {keep:?}: the log ends at {last}", path.display());
                    assert!(truth.entries[skip..].starts_with(&found.entries));
                }
                Err(WalError::Damaged { .. } | WalError::Gap { .. } | WalError::Missing(_)) => {}
                Err(e) => panic!("{e}"),
            }
        }
    }
}

#[test]
fn a_received_snapshot_replaces_the_log_once_it_is_committed() {
    let disk: Arc<MemoryDisk> = Arc::default();
    let mut wal = create(&disk, SEGMENT);
    wal.append(Some(&state(3, 0, 2)), &[entry(1, 1, b"a"), entry(1, 2, b"b"), entry(1, 3, b"c")]).unwrap();
    let conf_state = ConfState { voters: vec![NodeId(1), NodeId(2)], ..ConfState::default() };
    let meta = SnapshotMeta { conf_state, index: Index(50), term: Term(3) };
    wal.append_snapshot(&meta).unwrap();
    wal.sync().unwrap();
    // Up to here the install may have been abandoned.
    let unfinished = open(&MemoryDisk::from_image(&disk.image()), SEGMENT, 0).unwrap().1;
    assert_eq!((unfinished.begins_after, unfinished.entries.len()), (Index(0), 3));
    wal.append(Some(&state(3, 0, 50)), &[entry(3, 51, b"d")]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    let (_, found) = open(&disk, SEGMENT, 2).unwrap();
    assert_eq!(found.snapshot, meta);
    assert_eq!(found.begins_after, Index(50));
    assert_eq!(found.entries, [entry(3, 51, b"d")]);
}

/// No writer produces such a log. It would have entries before its first one.
#[test]
fn what_an_installed_snapshot_covers_is_not_written_again() {
    let disk: Arc<MemoryDisk> = Arc::default();
    let mut wal = create(&disk, SEGMENT);
    wal.append(Some(&state(1, 0, 0)), &[entry(1, 1, b"a")]).unwrap();
    wal.append_snapshot(&marker(1, 16)).unwrap();
    wal.append(None, &[entry(1, 17, b"behind it")]).unwrap();
    wal.append(None, &[entry(1, 8, b"before it")]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    assert!(matches!(open(&disk, SEGMENT, 0), Err(WalError::Damaged { .. })));
}

/// No entry is known to be committed, so only the length of the file shows the loss.
#[test]
fn a_truncated_last_segment_is_refused_unless_only_zeros_are_missing() {
    const SEGMENT: u64 = 2048;
    for (entries, is_upgraded) in [(4, false), (14, false), (4, true)] {
        let disk: Arc<MemoryDisk> = Arc::default();
        let mut wal = create(&disk, SEGMENT);
        let mut protected_from = 0;
        if is_upgraded {
            // Like a segment of an earlier release, it has no recorded length when it is opened.
            wal.allow_truncation().unwrap();
            wal.sync().unwrap();
            drop(wal);
            wal = open(&disk, SEGMENT, 0).unwrap().0;
        }
        for index in 1..=entries {
            wal.append(Some(&state(1, 1, 0)), &[entry(1, index, &[7; 150])]).unwrap();
            wal.sync().unwrap();
            if is_upgraded && index == 1 {
                protected_from =
                    disk.image().pop_last().unwrap().1.windows(4).position(|four| four == [7; 4]).unwrap();
            }
        }
        let (path, data) = disk.image().pop_last().unwrap();
        let end = (data.iter().rposition(|byte| *byte != 0).unwrap() + 1).next_multiple_of(8);
        for keep in protected_from..end + 20 {
            let mut image = disk.image();
            image.insert(path.clone(), data[..keep].to_vec());
            let short = MemoryDisk::from_image(&image);
            match open(&short, SEGMENT, 0) {
                Ok((_, found)) => {
                    assert_eq!(found.entries.len() as u64, entries, "{keep} of {end} bytes");
                    assert_eq!(short.image(), disk.image(), "the file has its length again");
                }
                Err(WalError::Damaged { file, .. }) => {
                    assert!(file == path && keep < end + 8 && short.image() == image)
                }
                Err(error) => panic!("{keep} of {end} bytes: {error}"),
            }
        }
    }
}

#[test]
fn a_log_that_etcd_continues_may_be_truncated() {
    let disk: Arc<MemoryDisk> = Arc::default();
    let mut wal = create(&disk, 4096);
    wal.allow_truncation().unwrap();
    wal.append(Some(&state(1, 1, 0)), &[entry(1, 1, b"a"), entry(1, 2, &[7; 900])]).unwrap();
    wal.sync().unwrap();
    let mut image = disk.image();
    image.values_mut().for_each(|data| data.truncate(512));
    assert_eq!(open(&MemoryDisk::from_image(&image), 4096, 0).unwrap().1.entries, [entry(1, 1, b"a")]);
}
