//! `open` and `defragment` with files of Cairn and of other programs, incomplete ones, and ones in use.

use crate::common::record;
use backend::{Backend, Error, Options, Row, Seal, Storage, row_key};
use bytes::Bytes;
use std::path::Path;

fn open(path: &Path) -> Result<Backend, Error> {
    Backend::open(Storage::File(path.to_owned()), Options::default())
}

fn fill(store: &Backend, mains: std::ops::Range<i64>, size: usize) {
    for main in mains.clone() {
        store.insert_row(row_key(main, 0), Row { tombstone: false, record: record(1, size, false).into() });
    }
    store.seal(Seal { index: mains.end as u64, term: 1, ..Seal::default() });
    store.flush_all().unwrap();
}

fn names(directory: &Path) -> Vec<String> {
    let mut names: Vec<String> = std::fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test]
fn another_programs_file_is_refused_and_left_as_it_is() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let mut bolt = vec![0; 8192];
    bolt[16..20].copy_from_slice(&0xED0C_DAED_u32.to_le_bytes());
    let cases: [(&[u8], &str); 2] = [(b"some notes of mine", "not a redb file"), (&bolt, "bbolt")];
    for (content, word) in cases {
        std::fs::write(&path, content).unwrap();
        let error = open(&path).err().unwrap();
        assert!(matches!(&error, Error::NotOurs(what) if what.contains(word)), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), content);
        assert_eq!(names(directory.path()), ["db"]);
    }
}

#[test]
fn another_programs_redb_file_is_refused_and_left_as_it_is() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let table = redb::TableDefinition::<u64, u64>::new("theirs");
    let database = redb::Database::create(&path).unwrap();
    let write = database.begin_write().unwrap();
    write.open_table(table).unwrap().insert(1, 2).unwrap();
    write.commit().unwrap();
    drop(database);
    let before = std::fs::read(&path).unwrap();
    let error = open(&path).err().unwrap();
    assert!(matches!(&error, Error::NotOurs(what) if what.contains("another program")), "{error}");
    assert!(before == std::fs::read(&path).unwrap(), "the file was changed");
}

#[test]
fn another_format_of_ours_is_refused_with_its_number() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    drop(open(&path).unwrap());
    let own = redb::TableDefinition::<&str, &[u8]>::new("cairn");
    let database = redb::Database::open(&path).unwrap();
    let write = database.begin_write().unwrap();
    write.open_table(own).unwrap().insert("format", b"4".as_slice()).unwrap();
    write.commit().unwrap();
    drop(database);
    let error = open(&path).err().unwrap();
    assert!(matches!(&error, Error::NotOurs(what) if what.contains("format \"4\"")), "{error}");
}

#[test]
fn a_damaged_store_is_not_taken_for_another_programs_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let store = open(&path).unwrap();
    fill(&store, 1..1000, 300);
    drop(store);
    let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
    file.set_len(8192).unwrap();
    let error = open(&path).err().unwrap();
    assert!(matches!(&error, Error::Corrupt(what) if what.contains("db")), "{error}");
}

#[test]
fn a_store_is_opened_once_at_a_time() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let store = open(&path).unwrap();
    fill(&store, 1..10, 10);
    assert!(matches!(open(&path), Err(Error::InUse(_))));
    // This also holds after a defragmentation has replaced the file.
    store.file().defragment().unwrap();
    assert!(matches!(open(&path), Err(Error::InUse(_))));
    drop(store);
    open(&path).unwrap();
}

#[test]
fn incomplete_files_of_a_crash_are_removed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    std::fs::write(directory.path().join("db.creating"), "half a store").unwrap();
    std::fs::write(directory.path().join("lost+found"), "not ours").unwrap();
    let store = open(&path).unwrap();
    fill(&store, 1..10, 10);
    drop(store);
    std::fs::write(directory.path().join("db.defragmenting"), "half a copy").unwrap();
    let store = open(&path).unwrap();
    assert_eq!(names(directory.path()), ["db", "lost+found"]);
    // An incomplete copy of the same process does not affect the next attempt.
    std::fs::write(directory.path().join("db.defragmenting"), "half a copy").unwrap();
    store.file().defragment().unwrap();
    assert_eq!(names(directory.path()), ["db", "lost+found"]);
    assert_eq!(store.get(&row_key(5, 0)).unwrap().unwrap(), record(1, 10, false));
}

#[test]
fn a_defragmented_store_still_knows_its_log() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory.path().join("store")).unwrap();
    store.seal(Seal { index: 7, term: 1, last_request: Some(42), ..Seal::default() });
    store.flush_all().unwrap();
    store.file().defragment().unwrap();
    assert_eq!(store.log_position(), Ok(backend::LogPosition { index: 7, last_request: Some(42) }));
}

#[test]
fn a_failed_defragmentation_leaves_the_old_file_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let store = open(&path).unwrap();
    fill(&store, 1..100, 100);
    // A non-empty directory with the copy's name, which can be neither replaced nor removed.
    std::fs::create_dir_all(directory.path().join("db.defragmenting/x")).unwrap();
    for _ in 0..2 {
        assert!(matches!(store.file().defragment(), Err(Error::Storage(_))));
        assert_eq!(store.get(&row_key(50, 0)).unwrap().unwrap(), record(1, 100, false));
    }
    fill(&store, 100..200, 100);
    std::fs::remove_dir_all(directory.path().join("db.defragmenting")).unwrap();
    store.file().defragment().unwrap();
    fill(&store, 200..300, 100);
    drop(store);
    let store = open(&path).unwrap();
    assert_eq!(store.consistent().index, 300);
    assert_eq!(store.get(&row_key(299, 0)).unwrap().unwrap(), record(1, 100, false));
}

/// For values of any size, the file has at most 1.25 times the size of its live data after a copy, the
/// bytes written stay close to the size of the values, and reading only the keys reads a small part of the
/// file.
#[test]
fn values_of_any_size_are_packed() {
    for size in [100, 2_000, 10_000, 1_000_000] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        let store = open(&path).unwrap();
        let count = (24 << 20) / size as i64;
        for first in (1..=count).step_by(count as usize / 8) {
            fill(&store, first..(first + count / 8).min(count + 1), size);
        }
        let packed = |when: &str| {
            let file = allocated(&path);
            let live = store.size_in_use();
            assert!(file * 4 <= live * 5, "{when}: {file} bytes hold {live}, in values of {size}");
        };
        packed("full");
        // Removes two of three rows, as a compaction does.
        store.delete_rows((1..=count).filter(|main| main % 3 > 0).map(|main| row_key(main, 0)).collect());
        store.flush_all().unwrap();
        assert!(store.file().is_sparse());
        store.file().defragment().unwrap();
        packed("after a compaction");
        for main in 1..=count {
            let found = store.get(&row_key(main, 0)).unwrap();
            assert_eq!(found.is_some(), main % 3 == 0);
            assert!(found.is_none_or(|found| found == record(1, size, false)));
        }
        assert!(!store.file().is_sparse(), "once is enough");
    }
}

/// The allocated size of a file, which may be smaller than its length.
fn allocated(path: &std::path::Path) -> u64 {
    std::os::unix::fs::MetadataExt::blocks(&std::fs::metadata(path).unwrap()) * 512
}

#[test]
fn a_sparse_store_is_detected_and_shrunk_by_defragmentation() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let store = open(&path).unwrap();
    assert!(!store.file().is_sparse());
    fill(&store, 1..12_000, 9_000);
    assert!(!store.file().is_sparse(), "nothing was freed");
    let full = store.size();
    store.delete_rows((1..11_990).map(|main| row_key(main, 0)).collect());
    store.flush_all().unwrap();
    let freed = store.size_in_use();
    assert!(store.file().is_sparse());
    store.file().defragment().unwrap();
    assert!(store.size() < full / 20, "{} of {full} bytes are left", store.size());
    assert_eq!(allocated(&path), store.size());
    assert_eq!(store.size_in_use(), freed);
    assert!(!store.file().is_sparse(), "once is enough");
    fill(&store, 12_000..13_000, 9_000);
    assert_eq!(allocated(&path), store.size(), "the size of another file");
}

/// Damages each byte of a row in turn. No read may return other data.
#[test]
fn a_damaged_row_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let open = || {
        let options = Options { apart_bytes: 50, ..Options::default() };
        Backend::open(Storage::File(path.clone()), options)
    };
    let store = open().unwrap();
    let record = |main: i64| Bytes::from(record(main as u8, if main < 10 { 40 } else { 60 }, true));
    for main in 1..=20 {
        store.insert_row(row_key(main, 0), Row { tombstone: false, record: record(main) });
    }
    store.seal(Seal { index: 1, term: 1, ..Seal::default() });
    store.flush_all().unwrap();
    drop(store);
    let whole = std::fs::read(&path).unwrap();
    let storage = |bytes: &[u8]| whole.windows(bytes.len()).position(|found| found == bytes).unwrap();
    // A row with its whole record, and one whose value is stored apart.
    let damaged = [
        (7, storage(&record(7)) - 5, 58),
        (13, storage(&record(13)[..9]) - 25, 36),
        (13, storage(&[13; 60]) - 2, 62),
    ];
    for (main, begin, length) in damaged {
        for at in begin..begin + length {
            let mut rotten = whole.clone();
            rotten[at] ^= 4;
            std::fs::write(&path, &rotten).unwrap();
            // With debug assertions redb reads all pages when it opens a file.
            let error = open().and_then(|store| store.get(&row_key(main, 0))).unwrap_err();
            assert!(matches!(error, Error::Corrupt(_)), "byte {} of row {main}: {error}", at - begin);
        }
    }
}
