//! A log has one owner.

use std::path::Path;
use std::sync::Arc;

use raft::Index;

use super::{create, entry, open, state};
use crate::memory::MemoryDisk;
use crate::segment::{Reader, Step};
use crate::{Disk, RealDisk, Wal, WalError};

#[test]
fn a_log_is_opened_once() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("wal");
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let wal = Wal::create(disk.clone(), &path, b"m").unwrap();
    assert!(matches!(Wal::open(disk.clone(), &path, Index(0)), Err(WalError::Locked(_))));
    assert!(matches!(Wal::create(disk.clone(), &path, b"m"), Err(WalError::Locked(_))));
    drop(wal);
    let (wal, _) = Wal::open(disk.clone(), &path, Index(0)).unwrap();
    drop(wal);
    assert!(matches!(Wal::create(disk, &path, b"m"), Err(WalError::Exists(_))));
}

#[test]
fn a_missing_log_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("nowhere");
    assert!(!Wal::exists(&RealDisk, &missing).unwrap());
    assert_eq!(RealDisk.sync_dir(&missing).unwrap_err().kind(), std::io::ErrorKind::NotFound);
    assert!(matches!(Wal::open(Arc::new(RealDisk), &missing, Index(0)), Err(WalError::Missing(_))));
}

/// Unknown files are ignored; files left by an earlier run are removed and not reused.
#[test]
fn stale_temporary_files_are_removed_and_other_files_kept() {
    let disk: Arc<MemoryDisk> = Arc::default();
    drop(create(&disk, 4096));
    for name in ["next.tmp", "0.tmp", "lost+found", "notes.tmp", "0000000000000001.wal"] {
        disk.create(&Path::new(super::DIR).join(name)).unwrap();
    }
    drop(open(&disk, 4096, 0).unwrap());
    let mut names = disk.list(Path::new(super::DIR)).unwrap();
    names.sort();
    let first = "0000000000000000-0000000000000000.wal";
    assert_eq!(names, [first, "0000000000000001.wal", "lost+found", "notes.tmp"]);
}

#[test]
fn on_a_real_disk_what_was_synced_is_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("wal");
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let options = crate::Options { segment_bytes: 64 << 10 };
    let mut wal = Wal::create_with(disk.clone(), &path, b"m", options.clone()).unwrap();
    let mut all = Vec::new();
    for batch in 0..40u64 {
        let entries: Vec<_> = (1..=10).map(|i| entry(1, batch * 10 + i, &[batch as u8; 700])).collect();
        wal.append(Some(&state(1, 1, batch * 10)), &entries).unwrap();
        wal.sync().unwrap();
        wal.prepare().unwrap();
        all.extend(entries);
    }
    assert!(wal.segment_count() > 3);
    drop(wal);
    let (mut wal, recovered) = Wal::open_with(disk.clone(), &path, Index(0), options.clone()).unwrap();
    assert_eq!(recovered.entries, all);
    drop(wal.release_to(Index(200)).unwrap());
    drop(wal);
    let (_wal, recovered) = Wal::open_with(disk, &path, Index(200), options).unwrap();
    assert_eq!(recovered.entries, all[200..]);
}

#[test]
fn a_released_segment_may_be_truncated_under_its_readers() {
    let disk: Arc<MemoryDisk> = Arc::default();
    let mut wal = create(&disk, 16 << 10);
    let reader = wal.reader();
    std::thread::scope(|scope| {
        let writing = scope.spawn(move || {
            for index in 1..3_000 {
                wal.append(Some(&state(1, 1, index)), &[entry(1, index, &[7; 8_000])]).unwrap();
                wal.sync().unwrap();
                for file in wal.release_to(Index(index.saturating_sub(2))).unwrap() {
                    file.set_len(100).unwrap();
                }
            }
        });
        while !writing.is_finished() {
            let after = reader.view().segments[0].first;
            if let Some((_, entries)) = reader.read(Index(after), Index(u64::MAX), usize::MAX).unwrap() {
                assert!(entries.iter().zip(after + 1..).all(|(entry, index)| entry.index.0 == index));
            }
            reader.scrub().step(1 << 20).unwrap();
        }
    });
}

#[test]
fn a_reader_may_resume_beyond_the_end_of_a_truncated_segment() {
    let tail = create(&Arc::default(), 16 << 10).reader().view().tail;
    let mut reader = Reader::resume(&*tail, Path::new("wal"), 100, (200, None));
    assert!(matches!(reader.step(), Ok(Step::Bad(_))));
}
