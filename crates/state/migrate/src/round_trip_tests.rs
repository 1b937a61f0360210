//! Converts a member to etcd and back. The simulator interrupts the replacement of the directory.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};

use backend::{Backend, Storage};
use datadir::DataDir;
use raft::Index;

use crate::digest::Digest;
use crate::etcd::EtcdMember;
use crate::test_member::create_member;
use crate::{V2Keys, convert_from_etcd, export, export_in_place, log};

/// The contents of a member, and the number of entries behind them in its log.
fn held(dir: &DataDir) -> (Digest, usize) {
    if is_etcd(dir) {
        let etcd = EtcdMember::read(dir, 1).unwrap();
        let mut reader = bolt::Reader::open(File::open(&etcd.database).unwrap()).unwrap();
        return (Digest::of_database(&mut reader).unwrap(), etcd.entries.len());
    }
    let backend = Backend::open(Storage::File(dir.database()), backend::Options::default()).unwrap();
    let (_, recovered) = log::read(dir, Index(backend.consistent().index)).unwrap();
    (Digest::of_store(&backend).unwrap(), recovered.entries.len())
}

#[test]
fn a_member_keeps_its_data_and_its_log_wherever_that_is() {
    for wal_dir in [None, Some("log"), Some("data/member/log")] {
        let temporary = tempfile::tempdir().unwrap();
        let path = |name| temporary.path().join(name);
        let dir = DataDir::new(&path("data"), wal_dir.map(path).as_deref());
        create_member(&dir);
        let before = held(&dir);
        export(&dir, &path("copy"), Default::default(), &mut |_, _, _| {}).unwrap();
        assert_eq!(held(&DataDir::new(&path("copy"), None)), before);
        let convert =
            || format!("{:?}", export_in_place(&dir, Default::default(), &mut |_, _, _| {}).unwrap());
        assert_eq!(convert(), convert(), "a repeated call returns the same result");
        assert!(is_etcd(&dir) && held(&dir) == before);
        convert_from_etcd(&dir, V2Keys::Refuse, 1, &mut |_, _, _| {}).unwrap();
        assert!(!is_etcd(&dir) && held(&dir) == before);
        assert_eq!(fs::read_dir(dir.root()).unwrap().count(), 1);
    }
}

#[test]
fn only_a_restored_directory_gets_an_origin_and_it_is_that_of_cairns_restore() {
    for is_restored in [true, false] {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataDir::new(temporary.path(), None);
        crate::test_member::create_member_with(&dir, if is_restored { 0 } else { 3 });
        let digest = {
            let backend = Backend::open(Storage::File(dir.database()), backend::Options::default()).unwrap();
            backup::state_digest(&apply::Machine::open(backend, apply::Options::default()).unwrap().1)
                .unwrap()
        };
        export_in_place(&dir, Default::default(), &mut |_, _, _| {}).unwrap();
        convert_from_etcd(&dir, V2Keys::Refuse, 1, &mut |_, _, _| {}).unwrap();
        assert_eq!(dir.state().unwrap().identity.origin.state, is_restored.then_some(digest));
    }
}

#[test]
fn without_a_snapshot_file_the_members_come_from_etcds_database() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::new(temporary.path(), None);
    create_member(&dir);
    let members = || {
        let backend = Backend::open(Storage::File(dir.database()), backend::Options::default()).unwrap();
        let cluster = apply::Machine::open(backend, apply::Options::default()).unwrap().1.cluster.get();
        (cluster.members.clone(), cluster.conf_state.clone())
    };
    let before = (members(), held(&dir));
    export_in_place(&dir, Default::default(), &mut |_, _, _| {}).unwrap();
    let mut files = fs::read_dir(dir.member().join("snap")).unwrap().map(|entry| entry.unwrap().path());
    fs::remove_file(files.find(|path| path.extension() == Some("snap".as_ref())).unwrap()).unwrap();
    convert_from_etcd(&dir, V2Keys::Refuse, 1, &mut |_, _, _| {}).unwrap();
    assert_eq!((members(), held(&dir)), before);
}

fn is_etcd(dir: &DataDir) -> bool {
    dir.contents().unwrap().data == datadir::Data::Etcd
}
