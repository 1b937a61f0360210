//! Snapshots in Cairn's own format, and received states that outlive their process.

use crate::common::Contents;
use crate::install::with_history;
use backend::{Backend, Error, Incoming, Options, Row, Seal, Storage, Target, row_key};
use std::io::{self, Read};
use std::path::Path;
use testkit::Random;

fn open(storage: Storage, compresses: bool) -> Backend {
    Backend::open(storage, Options { apart_bytes: 60, compresses, ..Options::default() }).unwrap()
}

pub(crate) fn pairs(store: &Backend) -> Vec<u8> {
    let export = store.export().unwrap();
    let body = export.write_pairs(Vec::new()).unwrap();
    assert_eq!(export.measure_pairs(), Ok(body.len() as u64));
    body
}

fn with_one_row(index: u64, record: Vec<u8>) -> Backend {
    let store = open(Storage::memory(), false);
    store.insert_row(row_key(2, 0), Row { tombstone: false, record: record.into() });
    store.seal(Seal { index, term: 1, ..Seal::default() });
    store
}

fn receive(from: &Backend, to: &Backend, target: Target<'static>) -> Incoming<'static> {
    to.receive_pairs(&mut &pairs(from)[..], from.consistent(), target).unwrap()
}

fn keep(from: &Backend, to: &Backend) -> Incoming<'static> {
    let mut incoming = receive(from, to, Target::Beside);
    incoming.keep().unwrap();
    incoming
}

fn files(directory: &Path) -> usize {
    std::fs::read_dir(directory).unwrap().count()
}

#[test]
fn a_snapshot_arrives_unchanged_with_any_compression_settings() {
    let senders = (0..12).map(|seed| {
        let sender = open(Storage::memory(), seed < 6);
        with_history(&sender, &mut Random::new(seed), 20 * seed as usize);
        sender
    });
    for (number, sender) in senders.chain([with_one_row(1, Random::new(1).bytes(2_500_000))]).enumerate() {
        let receiver = open(Storage::memory(), number % 2 == 1);
        receiver.install(receive(&sender, &receiver, Target::memory())).unwrap().publish();
        assert_eq!(receiver.hash_tables(), sender.hash_tables());
        assert_eq!(receiver.consistent(), sender.consistent());
    }
}

/// Members of different releases exchange these bytes.
#[test]
fn the_format_is_fixed() {
    let parts: [&[u8]; 5] = [
        b"cairn pairs 1\n",
        b"\0\0\0\x03\0\0\0\x11\0\0\0\x01key\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0r",
        b"\0\0\0\x04\0\0\0\x10\0\0\0\x08metaconsistent_index\0\0\0\0\0\0\0\x07",
        b"\0\0\0\x04\0\0\0\x04\0\0\0\x08metaterm\0\0\0\0\0\0\0\x01",
        &[0; 12],
    ];
    let body = |order: [usize; 5]| {
        let mut bytes = order.map(|at| parts[at]).concat();
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    };
    let store = with_one_row(7, b"r".to_vec());
    assert_eq!(pairs(&store), body([0, 1, 2, 3, 4]));
    let unordered =
        store.receive_pairs(&mut &body([0, 1, 3, 2, 4])[..], store.consistent(), Target::memory());
    assert!(matches!(unordered, Err(Error::Body(_))));
}

/// The end of a transfer whose signature is wrong.
struct Unverified;

impl Read for Unverified {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::InvalidData.into())
    }
}

#[test]
fn a_changed_truncated_or_unverified_body_is_refused() {
    let store = with_one_row(7, b"record".to_vec());
    let whole = pairs(&store);
    let is_refused = |body: &mut dyn Read| {
        matches!(store.receive_pairs(body, store.consistent(), Target::memory()), Err(Error::Body(_)))
    };
    for at in 0..whole.len() {
        let mut changed = whole.clone();
        changed[at] ^= 1 << (at % 8);
        assert!(is_refused(&mut &changed[..]) && is_refused(&mut &whole[..at]), "byte {at}");
    }
    assert!(is_refused(&mut whole.as_slice().chain(&b"x"[..])));
    assert!(is_refused(&mut whole.as_slice().chain(Unverified)));
    assert!(is_refused(&mut &pairs(&with_one_row(8, Vec::new()))[..]), "it has another index");
    assert!(!is_refused(&mut &whole[..]));
}

#[test]
fn a_kept_state_is_installed_after_a_crash_or_a_stop() {
    let [stopped, crashed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let sender = with_one_row(7, vec![1]);
    {
        let store = open(Storage::File(stopped.path().join("db")), false);
        let _kept = [keep(&sender, &store), keep(&with_one_row(8, vec![2]), &store)];
        let _not_kept = receive(&with_one_row(9, vec![3]), &store, Target::Beside);
        for file in std::fs::read_dir(stopped.path()).unwrap().flatten() {
            std::fs::copy(file.path(), crashed.path().join(file.file_name())).unwrap();
        }
    }
    for directory in [stopped.path(), crashed.path()] {
        let start = || open(Storage::File(directory.join("db")), false);
        drop(start().find_kept(7).unwrap());
        let store = start();
        assert!(store.find_kept(9).unwrap().is_none());
        store.install(store.find_kept(7).unwrap().unwrap()).unwrap().publish();
        assert_eq!(store.size_in_use(), sender.size_in_use());
        store.remove_kept(Some(7)).unwrap();
        assert_eq!(files(directory), 2);
        std::fs::write(directory.join("db.received-0000000000000008-1"), "damaged").unwrap();
        assert!(matches!(store.find_kept(8), Err(Error::Corrupt(what)) if what.contains("db.received")));
        store.remove_kept(None).unwrap();
        assert_eq!(files(directory), 1);
        drop(store);
        assert_eq!(Contents::of(&start()), Contents::of(&sender));
    }
}

#[test]
fn the_same_state_from_two_leaders_has_two_files() {
    let directory = tempfile::tempdir().unwrap();
    let start = || open(Storage::File(directory.path().join("db")), false);
    let sender = with_one_row(7, vec![1]);
    let store = start();
    let first = keep(&sender, &store);
    drop(keep(&sender, &store));
    store.install(first).unwrap().publish();
    store.remove_kept(Some(7)).unwrap();
    store.seal(Seal { index: 8, term: 1, ..Seal::default() });
    store.flush_all().unwrap();
    drop(store);
    assert_eq!((start().consistent().index, files(directory.path())), (8, 1));
}
