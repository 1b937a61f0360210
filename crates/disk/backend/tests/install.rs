//! Exports the state of one store and installs it in another.

use std::io::Cursor;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::{Contents, MemoryDisk, Model, all_rows};
use backend::{
    Backend, Consistent, Error, Export, Options, Row, Seal, Storage, Table, TableOp, Target, row_key,
};
use bytes::Bytes;
use testkit::Random;

fn open(path: &Path) -> Backend {
    let options = Options { flush_rows: 12, apart_bytes: 60, ..Options::default() };
    Backend::open(Storage::File(path.to_owned()), options).unwrap()
}

fn body(export: &Export) -> Vec<u8> {
    export.write_to(Cursor::new(Vec::new())).unwrap().into_inner()
}

/// Installs the state of one store in another.
fn install(from: &Backend, to: &Backend) {
    let export = from.export().unwrap();
    let at = export.consistent().clone();
    let incoming = to.receive(Cursor::new(body(&export)), at, Target::Beside).unwrap();
    to.install(incoming).unwrap().publish();
}

/// A store with some data that is not flushed, not sealed or not removed yet.
pub(crate) fn with_history(store: &Backend, rng: &mut Random, steps: usize) -> Model {
    let mut model = Model::default();
    for _ in 0..steps {
        match rng.below(8) {
            0..3 => model.insert(store, rng),
            3 | 4 => model.seal(store, rng),
            5 => model.remove(store, rng),
            6 => model.note(store, rng),
            _ => model.durable_at(store.flush().unwrap().index),
        }
    }
    model
}

#[test]
fn an_installed_state_equals_the_exported_one() {
    for seed in 0..12 {
        let rng = &mut Random::new(seed);
        let dir = tempfile::tempdir().unwrap();
        let here = open(&dir.path().join("here"));
        let there = open(&dir.path().join("there"));
        let mut model = with_history(&here, rng, 200);
        model.seal(&here, rng);
        // The other store has an open batch.
        let old = with_history(&there, rng, 60);
        let before = there.view().unwrap();
        let rows_before = all_rows(&before);
        install(&here, &there);
        assert_eq!(Contents::of(&there), model.sealed(), "seed {seed}");
        assert_eq!(there.consistent(), here.consistent());
        assert_eq!(there.size_in_use(), here.size_in_use());
        assert_eq!(there.hash_tables(), here.hash_tables());
        // Views that were taken before still show the old state.
        assert_eq!(all_rows(&before), rows_before);
        assert!(
            old.open.iter().all(|(key, _)| there.get(key).unwrap().is_none() || model.ever.contains_key(key))
        );
        drop(before);
        // The log continues behind it, and flushes write only data of the new state.
        for _ in 0..3 {
            model.insert(&there, rng);
            model.seal(&there, rng);
        }
        there.flush_all().unwrap();
        assert_eq!(Contents::of(&there), model.sealed());
        let in_use = there.size_in_use();
        drop(there);
        let again = open(&dir.path().join("there"));
        assert_eq!(Contents::of(&again), model.sealed());
        assert_eq!(again.size_in_use(), in_use);
    }
}

/// The exported body and its position are from the same transaction, whatever is written meanwhile.
#[test]
fn an_export_has_the_state_at_one_index() {
    let dir = tempfile::tempdir().unwrap();
    let store = Backend::open(Storage::File(dir.path().join("db")), Options::default()).unwrap();
    let stop = AtomicBool::new(false);
    // Batch n inserts row n, writes n to a table, and removes row n - 20 if that is even.
    let write = || {
        let mut index = 0;
        while !stop.load(Ordering::Relaxed) {
            index += 1;
            let record = Bytes::from(format!("row {index}"));
            store.insert_row(row_key(index, 0), Row { tombstone: index % 3 == 0, record: record.clone() });
            let ops = vec![TableOp::put(Table::Cluster, "newest", record)];
            let conf_state = (index % 5 == 0).then(|| Bytes::from(format!("conf {index}")));
            store.seal(Seal { index: index as u64, term: 7, conf_state, last_request: None, ops });
            // Limited by the disk, since an export flushes everything sealed before it.
            while store.buffered_bytes() > 1 << 14 && !stop.load(Ordering::Relaxed) {
                std::thread::yield_now();
            }
        }
        index
    };
    let flush = || {
        while !stop.load(Ordering::Relaxed) {
            store.flush().unwrap();
        }
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        scope.spawn(flush);
        let mut last = 0;
        for _ in 0..20 {
            let export = store.export().unwrap();
            let Consistent { index, term, conf_state } = export.consistent().clone();
            assert!(index >= last);
            last = index;
            if index == 0 {
                continue;
            }
            let conf = index / 5 * 5;
            let expected = (conf > 0).then(|| Bytes::from(format!("conf {conf}")));
            assert_eq!((term, conf_state), (7, expected), "at {index}");
            let mut reader = bolt::Reader::open(Cursor::new(body(&export))).unwrap();
            let mut rows = 0;
            reader
                .for_each::<bolt::Error>(b"key", |key, record| {
                    rows += 1;
                    let mut name = row_key(rows, 0).to_vec();
                    name.extend((rows % 3 == 0).then_some(b't'));
                    assert_eq!((key, record), (&name[..], format!("row {rows}").as_bytes()));
                    Ok(())
                })
                .unwrap();
            assert_eq!(rows as u64, index);
            let mut newest = Vec::new();
            reader
                .for_each::<bolt::Error>(b"cluster", |_, value| {
                    newest = value.to_vec();
                    Ok(())
                })
                .unwrap();
            assert_eq!(newest, format!("row {index}").as_bytes());
        }
        stop.store(true, Ordering::Relaxed);
        assert!(writer.join().unwrap() as u64 >= last);
    });
}

/// A body, its position, and a store whose own state must not change.
struct Receiver {
    dir: tempfile::TempDir,
    store: Backend,
    contents: Contents,
    at: Consistent,
    body: Vec<u8>,
}

impl Receiver {
    fn new() -> Receiver {
        let dir = tempfile::tempdir().unwrap();
        let rng = &mut Random::new(5);
        let from = open(&dir.path().join("from"));
        let mut model = with_history(&from, rng, 120);
        model.seal(&from, rng);
        let export = from.export().unwrap();
        let store = open(&dir.path().join("store"));
        let mut own = with_history(&store, rng, 40);
        own.seal(&store, rng);
        store.flush_all().unwrap();
        let contents = Contents::of(&store);
        Receiver { store, contents, at: export.consistent().clone(), body: body(&export), dir }
    }

    fn refused(&self, body: Vec<u8>, at: &Consistent) -> Error {
        let error = self.store.receive(Cursor::new(body), at.clone(), Target::Beside).err().unwrap();
        assert!(matches!(error, Error::Body(_)), "{error}");
        assert_eq!(Contents::of(&self.store), self.contents);
        let names = self.dir.path().read_dir().unwrap().map(|entry| entry.unwrap().file_name());
        let names: Vec<_> = names.filter(|name| name.to_string_lossy().contains("installing")).collect();
        assert!(names.is_empty(), "{names:?}");
        error
    }
}

/// Bodies that are truncated at every 4 KiB, and a little behind.
#[test]
fn a_truncated_body_is_refused() {
    let receiver = Receiver::new();
    for length in (0..receiver.body.len()).step_by(4096) {
        receiver.refused(receiver.body[..length].to_vec(), &receiver.at);
        receiver.refused(receiver.body[..length + 100].to_vec(), &receiver.at);
    }
    // The complete body is accepted.
    drop(receiver.store.receive(Cursor::new(&receiver.body), receiver.at.clone(), Target::Beside).unwrap());
    receiver.refused(Vec::new(), &receiver.at);
}

/// The receiver refuses a body that is older or newer than its metadata.
#[test]
fn a_body_of_another_index_is_refused() {
    let receiver = Receiver::new();
    let at = &receiver.at;
    for other in [
        Consistent { index: at.index - 1, ..at.clone() },
        Consistent { index: at.index + 1, ..at.clone() },
        Consistent { term: at.term + 1, ..at.clone() },
    ] {
        let error = receiver.refused(receiver.body.clone(), &other).to_string();
        assert!(error.contains(&format!("index {}", at.index)), "{error}");
    }
    // The configuration is that of the metadata, not the body's own.
    let conf_state = Some(Bytes::from("another"));
    let other = Consistent { conf_state: conf_state.clone(), ..at.clone() };
    let incoming = receiver.store.receive(Cursor::new(&receiver.body), other, Target::Beside).unwrap();
    receiver.store.install(incoming).unwrap().publish();
    assert_eq!(receiver.store.consistent().conf_state, conf_state);
}

#[test]
fn a_body_with_unknown_contents_is_refused() {
    let receiver = Receiver::new();
    type Pair<'a> = (&'a [u8], &'a [u8], &'a [u8]);
    let index = receiver.at.index.to_be_bytes();
    let term = receiver.at.term.to_be_bytes();
    let position: [Pair<'_>; 2] = [(b"meta", b"consistent_index", &index), (b"meta", b"term", &term)];
    let build = |pairs: &[Pair<'_>]| {
        let mut pairs: Vec<Pair<'_>> = pairs.iter().chain(&position).copied().collect();
        pairs.sort_unstable();
        let mut writer = bolt::Writer::create(Cursor::new(Vec::new())).unwrap();
        pairs.iter().for_each(|(bucket, key, value)| writer.put(bucket, key, value).unwrap());
        writer.finish().unwrap().into_inner()
    };
    receiver.refused(build(&[(b"later", b"a", b"b")]), &receiver.at);
    let short = &row_key(2, 0)[..16];
    let long = [&row_key(2, 0)[..], b"tt"].concat();
    let odd = [&row_key(2, 0)[..], b"x"].concat();
    for key in [short, &long, &odd] {
        receiver.refused(build(&[(b"key", key, b"record")]), &receiver.at);
    }
    let nothing = bolt::Writer::create(Cursor::new(Vec::new())).unwrap().finish().unwrap().into_inner();
    receiver.refused(nothing, &receiver.at);
    // Local metadata is not exported.
    let layout = build(&[(b"meta", b"storageVersion", b"3.6.0"), (b"meta", b"scheduledCompactRev", b"x")]);
    let incoming = receiver.store.receive(Cursor::new(layout), receiver.at.clone(), Target::Beside).unwrap();
    assert_eq!(incoming.table_get(Table::Meta, b"storageVersion").unwrap(), None);
    assert_eq!(incoming.table_get(Table::Meta, b"scheduledCompactRev").unwrap().unwrap(), "x");
    assert_eq!(incoming.view().approximate_rows().unwrap(), 0);
}

#[test]
fn the_old_state_stays_in_use_until_the_install() {
    let receiver = Receiver::new();
    let store = &receiver.store;
    let incoming = store.receive(Cursor::new(&receiver.body), receiver.at.clone(), Target::Beside).unwrap();
    store.file().defragment().unwrap();
    // Batches that are flushed meanwhile are durable until the new state replaces them.
    let index = receiver.contents.index;
    store.insert_row(row_key(1 << 40, 0), Row { tombstone: false, record: Bytes::new() });
    store.seal(Seal { index: index + 1, ..Seal::default() });
    assert_eq!(store.flush_all().unwrap().index, index + 1);
    let placed = store.install(incoming).unwrap();
    assert_eq!(store.file().defragment(), Err(Error::Busy));
    assert!(store.get(&row_key(1 << 40, 0)).unwrap().is_some(), "nobody sees the new state yet");
    std::thread::scope(|scope| {
        // The flush waits for the install and then has nothing to write.
        let flushing = scope.spawn(|| store.flush_all());
        placed.publish();
        assert_eq!(flushing.join().unwrap().unwrap().index, receiver.at.index);
    });
    assert!(store.get(&row_key(1 << 40, 0)).unwrap().is_none());
    store.file().defragment().unwrap();
    store
        .view()
        .unwrap()
        .for_each_row(row_key(0, 0), row_key(9, 0), |_, _, _| ControlFlow::Continue(()))
        .unwrap();
}

/// Two leaders may send a snapshot at the same time. What is left of one goes with it, or at the next start.
#[test]
fn several_states_can_be_received_before_one_is_installed() {
    let receiver = Receiver::new();
    let store = &receiver.store;
    let receive = || store.receive(Cursor::new(&receiver.body), receiver.at.clone(), Target::Beside).unwrap();
    let files = || {
        let names = receiver.dir.path().read_dir().unwrap().map(|entry| entry.unwrap().file_name());
        names.filter(|name| name.to_string_lossy().contains("installing")).count()
    };
    let first = receive();
    let second = receive();
    let third = receive();
    assert_eq!(files(), 3);
    drop(first);
    store.install(second).unwrap().publish();
    assert_eq!(files(), 1);
    // The process ends with the third one.
    std::mem::forget(third);
    let Receiver { dir, store, .. } = receiver;
    drop(store);
    let again = open(&dir.path().join("store"));
    assert_eq!(again.consistent().index, receiver.at.index);
    assert!(dir.path().read_dir().unwrap().count() <= 2, "the two stores alone are left");
}

#[test]
fn an_install_that_is_not_finished_closes_the_store() {
    let receiver = Receiver::new();
    let store = &receiver.store;
    let incoming = store.receive(Cursor::new(&receiver.body), receiver.at.clone(), Target::Beside).unwrap();
    drop(store.install(incoming).unwrap());
    assert!(matches!(store.flush(), Err(Error::Poisoned(_))));
    assert!(matches!(store.view(), Err(Error::Poisoned(_))));
}

#[test]
fn a_failed_write_ends_only_the_export() {
    struct Full(Cursor<Vec<u8>>);
    impl std::io::Write for Full {
        fn write(&mut self, buf: &[u8]) -> std::io::Result<usize> {
            if self.0.get_ref().len() > 8192 {
                Err(std::io::ErrorKind::StorageFull.into())
            } else {
                self.0.write(buf)
            }
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    impl std::io::Seek for Full {
        fn seek(&mut self, to: std::io::SeekFrom) -> std::io::Result<u64> {
            self.0.seek(to)
        }
    }
    let receiver = Receiver::new();
    let export = receiver.store.export().unwrap();
    assert!(matches!(export.write_to(Full(Cursor::default())), Err(Error::Sink(_))));
    assert_eq!(Contents::of(&receiver.store), receiver.contents);
    receiver.store.flush_all().unwrap();
}

#[test]
fn a_store_without_a_file_installs_into_a_given_medium() {
    let receiver = Receiver::new();
    let old = MemoryDisk::default();
    let new = MemoryDisk::default();
    let store = Backend::open(Storage::Custom(old.boxed()), Options::default()).unwrap();
    let receive = |target| store.receive(Cursor::new(&receiver.body), receiver.at.clone(), target);
    assert!(matches!(receive(Target::Beside).err(), Some(Error::Storage(_))));
    let mut placed = false;
    let target = Target::Custom {
        medium: new.boxed(),
        install: Box::new(|| {
            placed = true;
            Ok(())
        }),
    };
    store.install(receive(target).unwrap()).unwrap().publish();
    assert!(placed);
    let contents = Contents::of(&store);
    assert_eq!(contents.index, receiver.at.index);
    drop(store);
    let again = Backend::open(Storage::Custom(new.after_restart().boxed()), Options::default()).unwrap();
    assert_eq!(Contents::of(&again), contents);
    // A medium that is not empty is refused.
    let target = Target::Custom { medium: new.after_restart().boxed(), install: Box::new(|| Ok(())) };
    let error = again.receive(Cursor::new(&receiver.body), receiver.at.clone(), target).err();
    assert!(matches!(error, Some(Error::Storage(_))), "{error:?}");
}

/// The parts of a new file are written without the allocator's state, which the last commit must add.
#[test]
fn after_a_crash_a_new_file_needs_no_repair() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let store = open(&path);
    with_history(&store, &mut Random::new(1), 200);
    let check = |disk: MemoryDisk| {
        let mut opening = redb::Builder::new();
        // It would read the whole file.
        opening.set_repair_callback(|repair| repair.abort());
        opening.create_with_backend(disk).unwrap();
    };
    store.file().defragment().unwrap();
    check(MemoryDisk::with(std::fs::read(&path).unwrap()));
    let old = MemoryDisk::default();
    let new = MemoryDisk::default();
    let other = Backend::open(Storage::Custom(old.boxed()), Options::default()).unwrap();
    let export = store.export().unwrap();
    let target = Target::Custom { medium: new.boxed(), install: Box::new(|| Ok(())) };
    let incoming = other.receive(Cursor::new(body(&export)), export.consistent().clone(), target).unwrap();
    other.install(incoming).unwrap().publish();
    check(new.after_restart());
}
