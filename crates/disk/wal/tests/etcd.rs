//! Cairn reads a log that etcd wrote, and etcd reads one that Cairn wrote.
//!
//! Needs etcd and etcdctl in `CAIRN_ETCD_BIN_DIR`.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;

use raft::{EntryKind, Index};
use testkit::{Etcd, etcd_binaries};
use wal::{Options, RealDisk, Recovered, Wal, WalError};

fn read(dir: &Path) -> Result<Recovered, WalError> {
    Wal::open(Arc::new(RealDisk), dir, Index(0)).map(|(_, recovered)| recovered)
}

fn holds(recovered: &Recovered, value: &str) -> bool {
    recovered.entries.iter().any(|e| e.data.windows(value.len()).any(|w| w == value.as_bytes()))
}

#[test]
#[ignore = "needs etcd"]
fn etcd_and_cairn_read_each_others_logs() {
    let bin = etcd_binaries();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let wal_dir = data.join("member/wal");

    let etcd = Etcd::start(&bin, &data).unwrap();
    for i in 0..50 {
        etcd.ctl(&["put", &format!("key-{i:03}"), &format!("first-{i:03}").repeat(1 + i * 20)]);
    }
    let keys = etcd.ctl(&["get", "", "--prefix"]);
    assert!(matches!(read(&wal_dir), Err(WalError::Locked(_))), "etcd is running on it");
    // It is killed: every acknowledged entry must be in the log.
    drop(etcd);

    // etcd's log, read by Cairn.
    let theirs = read(&wal_dir).unwrap();
    assert_eq!(theirs.repaired, None);
    assert_eq!(theirs.entries[0].kind, EntryKind::ConfChange, "a cluster begins by adding its members");
    assert_eq!(theirs.entries[0].index, Index(1));
    for i in 0..50 {
        assert!(holds(&theirs, &format!("first-{i:03}")), "key {i} is missing");
    }

    // Cairn's log, read by etcd: the same entries in other batches and several small segments.
    std::fs::rename(&wal_dir, dir.path().join("theirs")).unwrap();
    let options = Options { segment_bytes: 40_000 };
    let mut ours = Wal::create_with(Arc::new(RealDisk), &wal_dir, &theirs.metadata, options).unwrap();
    for batch in theirs.entries.chunks(7) {
        let mut state = theirs.hard_state;
        state.term = batch[batch.len() - 1].term;
        state.commit = batch[batch.len() - 1].index;
        ours.append(Some(&state), batch).unwrap();
        ours.sync().unwrap();
        ours.prepare().unwrap();
    }
    assert!(ours.segment_count() > 2, "{} segments", ours.segment_count());
    drop(ours);
    let etcd = Etcd::start(&bin, &data).unwrap();
    assert_eq!(etcd.ctl(&["get", "", "--prefix"]), keys);
    etcd.ctl(&["put", "after", "written by etcd behind our records"]);
    drop(etcd);

    // A log that both wrote, read by Cairn.
    let both = read(&wal_dir).unwrap();
    assert!(both.entries.starts_with(&theirs.entries));
    assert!(holds(&both, "written by etcd behind our records"));
}
