//! Compressed stores: what must not change, the life of dictionaries, crashes and damage.

use crate::common::{Contents, MemoryDisk, record};
use crate::damage::scrub;
use crate::pairs::pairs;
use crate::upkeep::{keys, repack, with_power_losses};
use backend::footprint::Footprint;
use backend::{
    Backend, Error, LongValues, Options, Repacking, Row, ScrubCursor, Seal, Storage, Target, row_key,
};
use redb::{ReadableDatabase as _, ReadableTable as _, TableDefinition, TableHandle as _};
use std::io::Cursor;
use std::ops::Range;
use std::path::Path;
use testkit::Random;

const DICTIONARIES: TableDefinition<u64, &[u8]> = TableDefinition::new("dictionaries");
const VALUES: TableDefinition<u64, &[u8]> = TableDefinition::new("values");

/// The first dictionary is trained after 64 values, and the second after about 256 more.
fn options(compresses: bool) -> Options {
    Options { compresses, sample_bytes: 32 << 10, apart_bytes: 100, ..Options::default() }
}

fn open(path: &Path, compresses: bool) -> Backend {
    Backend::open(Storage::File(path.to_owned()), options(compresses)).unwrap()
}

fn letters(seed: u64, length: usize) -> Vec<u8> {
    Random::new(seed).bytes(length).into_iter().map(|byte| b'a' + byte % 26).collect()
}

/// What all values of a kind have in common. Only a dictionary can make it much shorter.
fn common_part(kind: u64) -> Vec<u8> {
    letters(u64::MAX - kind, 500)
}

fn insert(store: &Backend, revisions: Range<i64>, value: impl Fn(u64) -> Vec<u8>) {
    for main in revisions {
        let value = value(main as u64);
        let mut record = record(1, value.len(), true);
        let end = record.len() - 2;
        record[end - value.len()..end].copy_from_slice(&value);
        store.insert_row(row_key(main, 0), Row { tombstone: false, record: record.into() });
        store.seal(Seal { index: main as u64, term: 1, ..Seal::default() });
    }
}

fn of_kind(kind: u64) -> impl Fn(u64) -> Vec<u8> {
    move |main| [letters(main, 20), common_part(kind)].concat()
}

fn put(store: &Backend, revisions: Range<i64>, kind: u64) {
    insert(store, revisions, of_kind(kind));
    store.flush_all().unwrap();
}

fn remove(store: &Backend, revisions: impl IntoIterator<Item = i64>) {
    store.delete_rows(keys(revisions));
    store.flush_all().unwrap();
}

fn snapshot(store: &Backend) -> Vec<u8> {
    store.export().unwrap().write_to(Cursor::new(Vec::new())).unwrap().into_inner()
}

/// All that other members, clients and quotas see.
fn visible(store: &Backend) -> impl PartialEq + use<> {
    let view = store.view().unwrap();
    let hash = view.hash_rows(row_key(0, 0), row_key(i64::MAX, 0), LongValues::Unread, |_| true);
    let layout = store.export().unwrap().measure(None).unwrap();
    (hash.unwrap(), store.hash_tables().unwrap(), store.size_in_use(), layout, snapshot(store))
}

/// The numbers of the dictionaries in a closed store.
fn dictionaries(path: &Path) -> Vec<u64> {
    let database = redb::ReadOnlyDatabase::open(path).unwrap();
    let table = database.begin_read().unwrap().open_table(DICTIONARIES).unwrap();
    table.iter().unwrap().map(|entry| entry.unwrap().0.value()).collect()
}

/// The names of the tables of a closed store, and its own metadata.
fn format(path: &Path) -> (Vec<String>, Vec<Vec<u8>>) {
    let database = redb::ReadOnlyDatabase::open(path).unwrap();
    let reads = database.begin_read().unwrap();
    let own = reads.open_table(TableDefinition::<&str, &[u8]>::new("cairn")).unwrap();
    let own = own.iter().unwrap().map(|entry| entry.unwrap().1.value().to_vec()).collect();
    (reads.list_tables().unwrap().map(|table| table.name().to_owned()).collect(), own)
}

/// Where the file has a piece of that kind's common part, which only a dictionary stores as it is.
fn find(file: &[u8], kind: u64) -> Option<usize> {
    let common = common_part(kind);
    file.windows(16).position(|bytes| bytes[0] != 0 && common.chunks(50).any(|part| part.starts_with(bytes)))
}

#[test]
fn compression_changes_only_the_file_and_is_reversible() {
    let directory = tempfile::tempdir().unwrap();
    let [one, other] = ["one", "other"].map(|name| directory.path().join(name));
    let plain = open(&one, false);
    let compressed = open(&other, true);
    for store in [&plain, &compressed] {
        put(store, 1..1_200, 1);
        insert(store, 1_200..1_202, |main| letters(main, 150_000));
        insert(store, 1_202..1_205, |main| Random::new(main).bytes(600));
        remove(store, (1..1_200).step_by(7));
    }
    let truth = visible(&plain);
    assert!(visible(&compressed) == truth);
    assert!(compressed.file().disk_bytes() < plain.size() * 3 / 4);
    assert!(compressed.file().bytes_in_use() >= plain.size_in_use(), "alerts compare it with the quota");
    assert!(compressed.file().copy_bytes() < plain.file().copy_bytes() / 2);
    let saved = compressed.file().saved_bytes();
    drop((plain, compressed));
    let released = format(&one);
    assert_eq!([&released.1[0], &format(&other).1[0]], [b"2", b"3"]);
    let store = open(&other, false);
    assert_eq!((store.file().saved_bytes(), store.file().copy_bytes()), (saved, store.size_in_use()));
    for (store, compresses) in [(store, false), (open(&one, true), true)] {
        assert!(visible(&store) == truth);
        store.file().defragment().unwrap();
        assert!(visible(&store) == truth);
        assert_eq!(store.file().is_compressed(), Ok(compresses));
        assert_eq!(store.file().saved_bytes() > 0, compresses);
    }
    assert_eq!(format(&other), released);
}

#[test]
fn snapshots_are_sent_compressed_and_stored_in_the_receivers_format() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("sender");
    // A receiver trains a dictionary of its own on the first rows, before those of the sender have any.
    put(&open(&path, false), 1..100, 3);
    put(&open(&path, true), 100..500, 1);
    put(&open(&path, true), 500..900, 2);
    let sender = open(&path, true);
    let body = pairs(&sender);
    assert!(body.len() < snapshot(&sender).len() / 2, "{} bytes", body.len());
    for compresses in [false, true] {
        let path = directory.path().join(compresses.to_string());
        let options = Options { flush_bytes: 10_000, ..options(compresses) };
        let store = Backend::open(Storage::File(path.clone()), options).unwrap();
        let incoming = store.receive_pairs(&mut &body[..], sender.consistent(), Target::Beside);
        store.install(incoming.unwrap()).unwrap().publish();
        assert!(visible(&store) == visible(&sender));
        assert_eq!(store.file().is_compressed(), Ok(compresses));
        assert_eq!(store.file().saved_bytes() > sender.file().saved_bytes(), compresses);
        remove(&store, 1..900);
        assert_eq!(store.file().saved_bytes(), 0);
        drop(store);
        assert!(!compresses || dictionaries(&path) == [3]);
    }
}

#[test]
fn encrypted_values_do_not_reach_the_compressor() {
    let store = Backend::open(Storage::memory(), options(true)).unwrap();
    let prefix = b"k8s:enc:aescbc:v1:key1:".to_vec();
    insert(&store, 1..200, |main| {
        [prefix.clone(), Random::new(main).bytes(500 + 9 * main as usize)].concat()
    });
    store.flush_all().unwrap();
    assert_eq!(store.file().is_compressed(), Ok(false));
}

#[test]
fn dictionaries_are_trained_for_new_values_and_removed_when_unused() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    put(&open(&path, true), 1..100, 1);
    put(&open(&path, true), 100..200, 1);
    assert_eq!(dictionaries(&path), [1], "another one is no better");
    put(&open(&path, true), 200..300, 2);
    remove(&open(&path, false), (1..300).filter(|main| *main != 150));
    assert_eq!(dictionaries(&path), [1, 2]);
    let store = open(&path, true);
    let old = store.view().unwrap();
    remove(&store, [150]);
    assert_eq!(store.file().saved_bytes(), 0);
    assert!(old.get(&row_key(150, 0)).unwrap().is_some());
    put(&store, 300..301, 2);
    assert!(store.file().saved_bytes() > 400, "the newest one was kept without rows");
    drop((old, store));
    assert_eq!(dictionaries(&path), [2]);
}

#[test]
fn a_store_with_the_most_dictionaries_is_sent_whole_and_trains_again_once_one_is_unused() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let add = |kind: i64| put(&open(&path, true), 70 * kind..70 * (kind + 1), kind as u64);
    (1..=34).for_each(add);
    assert_eq!(dictionaries(&path), Vec::from_iter(1..=32));
    let sender = open(&path, true);
    let store = open(&directory.path().join("receiver"), true);
    let incoming = store.receive_pairs(&mut &pairs(&sender)[..], sender.consistent(), Target::Beside);
    store.install(incoming.unwrap()).unwrap().publish();
    assert!(visible(&store) == visible(&sender));
    remove(&sender, 70..210);
    drop(sender);
    add(35);
    assert_eq!(dictionaries(&path), Vec::from_iter(2..=33));
}

#[test]
fn moved_values_change_their_dictionary() {
    for compresses in [false, true] {
        let disk = MemoryDisk::default();
        let open = |compresses| {
            let options = Options { flush_bytes: 2_000, ..options(compresses) };
            Backend::open(Storage::Custom(disk.boxed()), options).unwrap()
        };
        put(&open(true), 1..200, 1);
        let store = open(compresses);
        remove(&store, (1..200).filter(|main| main % 4 > 0));
        let truth = visible(&store);
        let before = store.file().saved_bytes();
        repack(&store, &mut Repacking::default()).unwrap();
        assert!(visible(&store) == truth);
        assert_ne!(store.file().saved_bytes(), before);
        remove(&store, 1..200);
        assert_eq!(store.file().saved_bytes(), 0);
    }
}

#[test]
fn a_removed_secret_is_in_no_dictionary_after_a_copy_or_an_install() {
    const SECRET: u64 = 1;
    for is_copied in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        let store = open(&path, true);
        // It is in a dictionary, and in the samples for the next one.
        put(&store, 1..250, SECRET);
        put(&store, 250..260, 2);
        remove(&store, 1..250);
        assert!(find(&std::fs::read(&path).unwrap(), SECRET).is_some());
        if is_copied {
            store.file().defragment().unwrap();
        } else {
            let incoming = store.receive(Cursor::new(snapshot(&store)), store.consistent(), Target::Beside);
            store.install(incoming.unwrap()).unwrap().publish();
        }
        assert!(store.file().saved_bytes() > 0);
        put(&store, 260..450, 2);
        assert_eq!(Contents::of(&store).rows.len(), 200);
        let file = std::fs::read(&path).unwrap();
        assert!(find(&file, 2).is_some() && find(&file, SECRET).is_none());
    }
}

#[test]
fn a_power_loss_never_separates_a_dictionary_from_its_rows() {
    let first = MemoryDisk::default();
    let open = |disk: &MemoryDisk| Backend::open(Storage::Custom(disk.boxed()), options(true)).unwrap();
    put(&open(&first), 1..70, 1);
    // One commit adds a dictionary, and removes another one.
    let prepare = |disk: &MemoryDisk| {
        std::mem::swap(&mut *disk.0.lock().unwrap(), &mut *first.after_restart().0.lock().unwrap());
        let store = open(disk);
        insert(&store, 70..150, of_kind(2));
        store.delete_rows(keys(1..140));
        store
    };
    let before = Contents::of(&open(&first));
    let store = prepare(&MemoryDisk::default());
    store.flush().unwrap();
    assert!(store.file().saved_bytes() > 10 * 400);
    let after = Contents::of(&store);
    let check = |is_done: bool, found: Contents| assert!(found == after || found == before && !is_done);
    with_power_losses(prepare, |store| store.flush().map(drop), 1, check);
}

#[test]
fn a_damaged_dictionary_is_found_by_the_scrub_by_reads_and_by_writes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    put(&open(&path, true), 1..70, 1);
    let mut file = std::fs::read(&path).unwrap();
    let at = find(&file, 1).unwrap();
    file[at] ^= 1;
    std::fs::write(&path, file).unwrap();
    let store = open(&path, true);
    assert!(matches!(store.file().scrub(&ScrubCursor::default(), usize::MAX), Err(Error::Corrupt(_))));
    assert!(matches!(store.get(&row_key(69, 0)), Err(Error::Corrupt(_))));
    drop(store);
    let store = open(&path, true);
    insert(&store, 70..71, of_kind(1));
    assert!(matches!(store.flush(), Err(Error::Corrupt(_))));
}

/// Changes an entry of a closed store as bad memory would: its page gets a valid checksum.
fn change_through_redb(
    path: &Path,
    table: TableDefinition<u64, &[u8]>,
    key: u64,
    change: impl FnOnce(&mut Vec<u8>),
) {
    let database = redb::Database::open(path).unwrap();
    let write = database.begin_write().unwrap();
    let mut table = write.open_table(table).unwrap();
    let mut bytes = table.get(key).unwrap().unwrap().value().to_vec();
    change(&mut bytes);
    table.insert(key, bytes.as_slice()).unwrap();
    drop(table);
    write.commit().unwrap();
}

#[test]
fn a_wrong_byte_in_a_valid_page_is_found_by_the_scrub_and_by_the_sender_of_a_refused_snapshot() {
    let changes: [fn(&mut Vec<u8>); 2] = [|bytes| bytes[100] ^= 1, |bytes| bytes.truncate(20)];
    for (compresses, block, change) in
        [(false, 0, 0), (false, 12, 0), (false, 5, 1), (true, 0, 0), (true, 3, 0)]
    {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        put(&open(&path, compresses), 1..200, 1);
        scrub(&open(&path, compresses), 1).unwrap();
        change_through_redb(&path, VALUES, block, changes[change]);
        let store = open(&path, compresses);
        for step in [1, 30_000, usize::MAX] {
            assert!(matches!(scrub(&store, step), Err(Error::Corrupt(_))), "block {block}");
        }
        if compresses {
            // A sender whose snapshots are accepted does not decompress them.
            pairs(&store);
            store.confirm_snapshot();
            let received = store.receive_pairs(&mut &pairs(&store)[..], store.consistent(), Target::memory());
            assert!(matches!(received, Err(Error::Body(_))) && store.damage().is_none());
        }
        assert!(matches!(store.export().unwrap().write_pairs(Vec::new()), Err(Error::Corrupt(_))));
        assert!(store.damage().is_some());
        assert!(!compresses || store.get(&row_key(20, 0)).is_ok(), "other values are served");
    }
}

#[test]
fn a_scrub_reads_the_file_about_once_in_short_steps() {
    const STEP: usize = 256 << 10;
    for (compresses, rows, length) in [(false, 40, 100_000), (false, 4_000, 1_000), (true, 4_000, 1_000)] {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory.path().join("db"), compresses);
        insert(&store, 1..rows, |main| letters(main, length));
        store.flush_all().unwrap();
        let expected = store.file().stored_bytes() as usize / STEP;
        let steps = scrub(&store, STEP).unwrap();
        assert!(steps.abs_diff(expected) <= expected / 4 + 1, "{steps} steps instead of {expected}");
    }
}

#[test]
fn the_size_of_a_copy_is_known_without_opening_the_store() {
    let directory = tempfile::tempdir().unwrap();
    for compresses in [false, true] {
        let path = directory.path().join(compresses.to_string());
        assert_eq!(Footprint::read(&path), None);
        let store = open(&path, compresses);
        put(&store, 1..200, 1);
        let data = Footprint::read(&path).unwrap();
        assert_eq!(data, store.file().footprint());
        assert_eq!((data.warning(false).is_some(), data.warning(true)), (compresses, None));
    }
}

#[test]
fn a_wrong_dictionary_in_a_valid_page_gives_no_wrong_value() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    put(&open(&path, true), 1..70, 1);
    let changes: [fn(&mut Vec<u8>); 2] = [|bytes| bytes[200..].fill(b'x'), |bytes| bytes.truncate(20)];
    for change in changes {
        change_through_redb(&path, DICTIONARIES, 1, change);
        let store = open(&path, true);
        assert!(matches!(scrub(&store, 1), Err(Error::Corrupt(_))));
        let received = store.receive_pairs(&mut &pairs(&store)[..], store.consistent(), Target::memory());
        assert!(matches!(received, Err(Error::Body(_))), "the damage is not copied");
        assert!(matches!(store.get(&row_key(69, 0)), Err(Error::Corrupt(_))));
    }
}

/// Flips a bit in one of `stride` bytes of the written pages, each time in a copy of the store.
fn flip_bytes(stride: usize) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let store = open(&path, true);
    put(&store, 1..70, 1);
    store.file().defragment().unwrap();
    let state = |store: Backend| Ok((store.hash_tables()?, store.file().saved_bytes()));
    let truth: Result<_, Error> = state(store);
    assert_eq!(dictionaries(&path), [1]);
    let whole = std::fs::read(&path).unwrap();
    let is_written: Vec<bool> = whole.chunks(4096).map(|page| page != [0; 4096]).collect();
    let mut refused = 0;
    for at in (0..whole.len()).step_by(stride).filter(|at| is_written[at / 4096]) {
        let mut damaged = whole.clone();
        damaged[at] ^= 1 << (at % 8);
        match Backend::open(Storage::Custom(MemoryDisk::with(damaged).boxed()), options(true)).and_then(state)
        {
            Err(Error::Corrupt(_)) => refused += stride,
            found => assert_eq!(found, truth, "byte {at}"),
        }
    }
    assert!(refused > 20_000, "{refused}");
}

#[test]
fn a_flipped_bit_is_harmless_or_damage() {
    flip_bytes(251);
}

#[test]
#[ignore = "long: it opens a store for each byte"]
fn a_flipped_bit_in_every_byte_is_harmless_or_damage() {
    flip_bytes(1);
}
