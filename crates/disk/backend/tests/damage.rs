//! Damage in the store's file, before it is opened and while it is open. Every result is right or an error.
//! `server/tests/bit_flips.rs` does the same to a member's whole directory.

use crate::common::{MemoryDisk, record};
use backend::{
    Backend, Error, LongValues, Options, Row, ScrubCursor, Seal, Storage, StorageBackend, Table, TableOp,
    row_key,
};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const ROWS: i64 = 1_200;

/// Without a cache, so that every call reads the disk.
fn options() -> Options {
    Options { cache_bytes: 0, ..Options::default() }
}

fn open(path: &Path) -> Result<Backend, Error> {
    Backend::open(Storage::File(path.to_owned()), options())
}

/// Rows, long values, leases and a role, in trees of more than one level. Each table has a marked entry at
/// its end.
fn fill(store: &Backend) {
    for main in 1..=ROWS {
        let length = if main % 100 == 0 { 5_000 } else { 20 };
        store.insert_row(row_key(main, 0), Row { tombstone: false, record: record(1, length, false).into() });
    }
    for (main, byte, length) in [(ROWS + 1, b'R', 20), (ROWS + 2, b'V', 600)] {
        store.insert_row(
            row_key(main, 0),
            Row { tombstone: false, record: record(byte, length, false).into() },
        );
    }
    let mut ops: Vec<_> =
        (0..500_u64).map(|id| TableOp::put(Table::Lease, id.to_be_bytes().to_vec(), "ttl")).collect();
    ops.push(TableOp::put(Table::Lease, "last", vec![b'L'; 20]));
    ops.push(TableOp::put(Table::AuthRoles, "role", vec![b'P'; 20]));
    store.seal(Seal { index: 1, term: 1, conf_state: None, last_request: None, ops });
    store.flush_all().unwrap();
}

/// The bytes of which the marked row, long value, lease and role consist.
const MARKS: [u8; 4] = *b"RVLP";

/// Flips a bit in every copy of a marked entry.
fn damage(path: &Path, mark: u8) {
    let bytes = std::fs::read(path).unwrap();
    let file = File::options().write(true).open(path).unwrap();
    for at in (1..bytes.len() - 20).filter(|at| bytes[at - 1] != mark && bytes[*at..][..20] == [mark; 20]) {
        file.write_all_at(&[mark ^ 1], at as u64).unwrap();
    }
}

/// A store whose pages this process has written, or one whose pages it has found in the file.
fn filled(path: &Path, is_reopened: bool) -> Backend {
    let store = open(path).unwrap();
    fill(&store);
    if !is_reopened {
        return store;
    }
    drop(store);
    open(path).unwrap()
}

#[track_caller]
fn assert_names(result: Result<impl std::fmt::Debug, Error>, path: &Path) {
    let names = |what: &String| what.matches(path.to_str().unwrap()).count() == 1;
    assert!(matches!(&result, Err(Error::Corrupt(what)) if names(what)), "{result:?}");
}

/// Returns the number of steps.
pub(crate) fn scrub(store: &Backend, bytes: usize) -> Result<usize, Error> {
    let mut cursor = ScrubCursor::default();
    let mut steps = 1;
    while let Some(next) = store.file().scrub(&cursor, bytes)? {
        assert_ne!(next, cursor);
        (cursor, steps) = (next, steps + 1);
    }
    Ok(steps)
}

#[test]
fn damage_in_any_table_of_an_open_store_fails_the_read_or_the_copy_that_meets_it() {
    for mark in MARKS {
        for (is_reopened, is_copied) in [(false, false), (true, false), (false, true), (true, true)] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("db");
            let store = filled(&path, is_reopened);
            damage(&path, mark);
            assert_names(
                if is_copied { store.file().defragment() } else { store.hash_tables().map(drop) },
                &path,
            );
            assert!(store.damage().is_some_and(|damage| damage.contains("fails its checksum")));
            assert!(matches!(store.get(&row_key(1, 0)), Err(Error::Poisoned(_))));
        }
    }
}

#[test]
fn a_hash_of_the_checksums_leaves_a_damaged_value_to_the_scrub() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let store = filled(&path, true);
    let view = store.view().unwrap();
    let hash = |long_values| view.hash_rows(row_key(0, 0), row_key(i64::MAX, 0), long_values, |_| true);
    let truth = hash(LongValues::Read).unwrap();
    damage(&path, b'V');
    assert_eq!(hash(LongValues::Unread), Ok(truth));
    assert_names(scrub(&store, 40_000), &path);
    assert_names(hash(LongValues::Read), &path);
}

/// A flush copies the page that it changes, and would give the damage a valid checksum.
#[test]
fn a_flush_does_not_write_a_damaged_page_again() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let store = filled(&path, true);
    damage(&path, b'P');
    let ops = vec![TableOp::put(Table::AuthRoles, "another", "role")];
    store.seal(Seal { index: 2, term: 1, conf_state: None, last_request: None, ops });
    assert_names(store.flush_all(), &path);
    drop(store);
    assert_names(open(&path).and_then(|store| store.hash_tables()), &path);
}

/// Whole pages that are valid by themselves: an older version of the page, or one that was meant for another
/// place.
#[test]
fn a_lost_or_misplaced_write_is_damage() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let store = filled(&path, false);
    let truth = store.hash_tables().unwrap();
    drop(store);
    let whole = std::fs::read(&path).unwrap();
    let mut refused = 0;
    for page in (2..whole.len() / 4096).filter(|page| whole[page * 4096] != 0) {
        let mut damaged = whole.clone();
        damaged.copy_within((page - 1) * 4096..page * 4096, page * 4096);
        let store = Backend::open(Storage::Custom(MemoryDisk::with(damaged).boxed()), options());
        match store.and_then(|store| store.hash_tables()) {
            Ok(hash) => assert_eq!(hash, truth, "page {page}"),
            Err(Error::Corrupt(_)) => refused += 1,
            Err(error) => panic!("page {page}: {error}"),
        }
    }
    assert!(refused > 30, "{refused}");
}

#[test]
fn a_store_without_its_first_sector_is_damaged_and_stays_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    drop(filled(&path, false));
    let whole = std::fs::read(&path).unwrap();
    let begin_with = |byte| [&[byte; 512], &whole[512..]].concat();
    for damaged in [begin_with(0), begin_with(0xff), Vec::new()] {
        std::fs::write(&path, &damaged).unwrap();
        assert_names(open(&path).map(drop), &path);
        assert!(std::fs::read(&path).unwrap() == damaged);
    }
}

/// A disk whose reads fail with this error once the flag is set.
#[derive(Debug)]
struct Unreadable(MemoryDisk, Arc<AtomicBool>, rustix::io::Errno);

impl StorageBackend for Unreadable {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if self.1.load(Ordering::Relaxed) { Err(self.2.into()) } else { self.0.read(offset, out) }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
}

#[test]
fn an_unreadable_sector_is_damage_and_a_lack_of_memory_is_not() {
    use rustix::io::Errno;
    for (errno, is_damage) in [(Errno::IO, true), (Errno::BADMSG, true), (Errno::NOMEM, false)] {
        let fails = Arc::new(AtomicBool::new(false));
        let disk = Unreadable(MemoryDisk::default(), fails.clone(), errno);
        let store = Backend::open(Storage::Custom(Box::new(disk)), options()).unwrap();
        fill(&store);
        fails.store(true, Ordering::Relaxed);
        let error = store.hash_tables().unwrap_err();
        assert_eq!((matches!(error, Error::Corrupt(_)), store.damage().is_some()), (is_damage, is_damage));
    }
}

/// The pages that matter are those whose damage a full read notices, or an open: these include redb's own
/// tables.
#[test]
fn a_scrub_in_steps_of_any_size_checks_every_page_that_matters() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let store = filled(&path, true);
    assert_eq!(scrub(&store, usize::MAX), Ok(1));
    assert!(scrub(&store, 1).unwrap() > 25);
    let whole = std::fs::read(&path).unwrap();
    let file = File::options().write(true).open(&path).unwrap();
    let mut found = 0;
    for (number, at) in (4096 + 9..whole.len()).step_by(4096).filter(|at| whole[at - 9] != 0).enumerate() {
        let mut damaged = whole.clone();
        damaged[at] ^= 1;
        let copy = Backend::open(Storage::Custom(MemoryDisk::with(damaged).boxed()), options());
        if copy.and_then(|copy| copy.hash_tables()).is_err() {
            file.write_all_at(&[whole[at] ^ 1], at as u64).unwrap();
            assert_names(scrub(&store, [1, 30_000, usize::MAX][number % 3]), &path);
            file.write_all_at(&[whole[at]], at as u64).unwrap();
            found += 1;
        }
    }
    assert!(found > 30, "{found}");
    assert_eq!(store.damage(), None, "what is not damaged can still be read");
    store.hash_tables().unwrap();
}

#[test]
fn a_scrub_beside_flushes_and_copies_finds_nothing_in_a_healthy_store() {
    let directory = tempfile::tempdir().unwrap();
    let store = filled(&directory.path().join("db"), true);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            for round in 1..=30 {
                store.delete_rows((1..=30).map(|main| row_key(main * 40 - round, 0)).collect());
                let row = Row { tombstone: false, record: record(2, 9_000, false).into() };
                store.insert_row(row_key(2 * ROWS + round, 0), row);
                store.seal(Seal { index: 1 + round as u64, term: 1, ..Seal::default() });
                store.flush_all().unwrap();
                if round % 10 == 0 {
                    store.file().defragment().unwrap();
                }
            }
        });
        while !writing.is_finished() {
            scrub(&store, 40_000).unwrap();
        }
    });
    scrub(&store, 40_000).unwrap();
}
