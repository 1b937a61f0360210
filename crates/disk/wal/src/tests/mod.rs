//! The log's tests. They are inside the crate because they use its records.
#![allow(clippy::unwrap_used)]

mod damage;
mod golden;
mod locking;
mod model;
mod torn;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft::{Entry, EntryKind, HardState, Index, NodeId, SnapshotMeta, Term};

use crate::memory::MemoryDisk;
use crate::{Options, Recovered, Wal, WalError};

const DIR: &str = "/wal";

fn entry(term: u64, index: u64, data: &[u8]) -> Entry {
    Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, data: data.into() }
}

fn state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote: (vote != 0).then_some(NodeId(vote)), commit: Index(commit) }
}

fn marker(term: u64, index: u64) -> SnapshotMeta {
    let conf_state = raft::ConfState { voters: vec![NodeId(1)], ..Default::default() };
    SnapshotMeta { conf_state, index: Index(index), term: Term(term) }
}

fn create(disk: &Arc<MemoryDisk>, segment_bytes: u64) -> Wal {
    Wal::create_with(disk.clone(), Path::new(DIR), b"metadata", Options { segment_bytes }).unwrap()
}

fn open(disk: &Arc<MemoryDisk>, segment_bytes: u64, from: u64) -> Result<(Wal, Recovered), WalError> {
    Wal::open_with(disk.clone(), Path::new(DIR), Index(from), Options { segment_bytes })
}

/// Entries of a later version are returned unchanged.
#[test]
fn an_entry_of_an_unknown_kind_is_read_back_unchanged() {
    let disk = Arc::new(MemoryDisk::default());
    let odd = Entry { kind: EntryKind::Unknown(0x7f), ..entry(1, 1, b"odd") };
    let mut wal = create(&disk, 1 << 16);
    wal.append(Some(&state(1, 0, 1)), std::slice::from_ref(&odd)).unwrap();
    wal.sync().unwrap();
    drop(wal);
    let (_, recovered) = open(&disk, 1 << 16, 0).unwrap();
    assert_eq!(recovered.entries, [odd]);
}

/// A segment without reserved space works as any other, also at the next start, which needs no free space.
#[test]
fn the_log_works_on_a_disk_too_full_to_preallocate() {
    let disk = Arc::new(MemoryDisk::default());
    let mut wal = create(&disk, 1 << 10);
    disk.make_scarce();
    let mut last = 0;
    let mut write = |wal: &mut Wal| {
        last += 1;
        wal.append(Some(&state(1, 0, last)), &[entry(1, last, &[7; 100])]).unwrap();
        wal.sync().unwrap();
        wal.prepare().unwrap();
        last
    };
    while wal.segment_count() < 4 {
        write(&mut wal);
    }
    drop(wal);
    let (mut wal, recovered) = open(&disk, 1 << 10, 0).unwrap();
    let last = write(&mut wal);
    assert_eq!(recovered.entries.len() as u64, last - 1);
    drop(wal);
    assert_eq!(open(&disk, 1 << 10, 0).unwrap().1.entries.len() as u64, last);
}

/// A full segment grows while no other can be created; the next one begins as soon as it can.
#[test]
fn the_last_segment_grows_if_no_file_can_be_created() {
    use rustix::io::Errno;
    for errno in [Errno::MFILE, Errno::NFILE, Errno::INTR, Errno::NOSPC, Errno::NOMEM] {
        let disk = Arc::new(MemoryDisk::default());
        let mut wal = create(&disk, 1 << 10);
        let mut last = 0;
        let mut write = |wal: &mut Wal| {
            last += 1;
            wal.append(Some(&state(1, 0, last)), &[entry(1, last, &[7; 100])]).unwrap();
            wal.sync().unwrap();
            wal.prepare().unwrap();
            last
        };
        write(&mut wal);
        disk.refuse_files(Some(errno.raw_os_error()));
        for _ in 0..30 {
            write(&mut wal);
        }
        assert!(wal.segment_count() <= 2, "{errno}: one may have been made before");
        assert!(wal.reader().read(Index(1), Index(9), 1 << 20).is_ok_and(|read| read.is_some()), "{errno}");
        disk.refuse_files(None);
        let before = wal.segment_count();
        let last = (0..30).map(|_| write(&mut wal)).last().unwrap();
        assert!(wal.segment_count() > before + 1, "{errno}");
        disk.refuse_files(Some(errno.raw_os_error()));
        wal.release_to(Index(last)).unwrap();
        assert!(
            wal.segment_count() <= 2,
            "{errno}: the last one, and the one that its first entry may be in"
        );
        disk.refuse_files(None);
        drop(wal);
        let (_, recovered) = open(&disk, 1 << 10, last - 1).unwrap();
        assert_eq!(recovered.entries.last().map(|entry| entry.index), Some(Index(last)), "{errno}");
    }
}

/// Errors that are not temporary poison the log.
#[test]
fn other_failures_to_prepare_a_file_poison_the_log() {
    for is_prepared in [true, false] {
        let disk = Arc::new(MemoryDisk::default());
        let mut wal = create(&disk, 1 << 10);
        disk.refuse_files(Some(rustix::io::Errno::IO.raw_os_error()));
        let full: Vec<_> = (1..=20).map(|index| entry(1, index, &[7; 100])).collect();
        wal.append(None, &full).unwrap();
        wal.sync().unwrap();
        let next = [entry(1, 21, b"")];
        let error = if is_prepared { wal.prepare() } else { wal.append(None, &next) }.unwrap_err();
        let cause = std::error::Error::source(&error).unwrap().downcast_ref::<std::io::Error>().unwrap();
        assert_eq!(cause.raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()));
        assert!(matches!(wal.append(None, &next), Err(WalError::Poisoned(_))));
    }
}

#[test]
fn a_failed_write_ahead_of_the_end_poisons_the_log_unless_it_is_temporary() {
    use rustix::io::Errno;
    for (errno, is_final) in [(Errno::NOSPC, false), (Errno::IO, true)] {
        let disk = Arc::new(MemoryDisk::default());
        let mut wal = create(&disk, 4096);
        disk.fail_writes(errno.raw_os_error());
        assert_eq!(wal.prepare().is_err(), is_final, "{errno}");
        assert_eq!(wal.append(None, &[entry(1, 1, b"")]).is_err(), is_final, "{errno}");
    }
}

#[test]
fn a_reader_reads_little_more_than_it_returns() {
    let disk = Arc::new(MemoryDisk::default());
    let mut wal = create(&disk, 4 << 20);
    let entries: Vec<_> = (1..=200).map(|index| entry(1, index, &[7; 10_000])).collect();
    wal.append(Some(&state(1, 0, 200)), &entries).unwrap();
    wal.sync().unwrap();
    let reader = wal.reader();
    reader.read(Index(0), Index(1), 0).unwrap();
    for count in [1, 100] {
        disk.bytes_read.store(0, Ordering::SeqCst);
        let (_, found) = reader.read(Index(10), Index(10 + count as u64), usize::MAX).unwrap().unwrap();
        assert!(found == entries[10..10 + count]);
        let read = disk.bytes_read.load(Ordering::SeqCst);
        assert!(read < (count + 20) * 10_000, "{read} bytes for {count} entries");
    }
}

#[test]
fn a_segment_on_a_real_disk_has_its_full_length_from_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { segment_bytes: 1 << 16 };
    let wal = Wal::create_with(Arc::new(crate::RealDisk), &dir.path().join("wal"), b"m", options).unwrap();
    assert_eq!(wal.reader().view().tail.size().unwrap(), 1 << 16);
}

#[test]
fn sizes_predict_what_a_release_leaves() {
    let six_segments = || {
        let mut wal = create(&Arc::default(), 1_000);
        for index in 1..=6 {
            wal.append(None, &[entry(1, index, &[7; 1_000])]).unwrap();
            let written = wal.reader().written() + wal.buffered_bytes() as u64;
            wal.sync().unwrap();
            assert_eq!(wal.reader().written(), written);
        }
        wal
    };
    for index in 1..=6 {
        let mut wal = six_segments();
        let predicted = wal.size_after(Index(index));
        wal.release_to(Index(index)).unwrap();
        assert_eq!([predicted, wal.size()], [(7 - index) * 1_000; 2]);
    }
    for (bytes, kept, left) in [(0, 0, 2), (3_999, 0, 3), (0, 3_001, 4)] {
        let mut wal = six_segments();
        wal.keep(kept);
        wal.release_to(wal.excess(bytes).unwrap()).unwrap();
        assert_eq!((wal.segment_count(), wal.excess(bytes)), (left, None));
    }
}

#[test]
fn the_tenth_byte_of_a_number_holds_one_bit() {
    for (tenth, reason) in [(0, "malformed"), (1, "out of range"), (2, "malformed")] {
        let marker = [&[0x08][..], &[0xff; 9], &[tenth, 0x10, 1]].concat();
        assert!(crate::record::decode_snapshot(&marker).unwrap_err().ends_with(reason), "{tenth}");
    }
}
