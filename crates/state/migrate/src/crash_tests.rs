//! Interrupts a conversion before each of its changes to a directory, and repeats it. Each attempt is a process of
//! its own, so that nothing is cleaned up by destructors.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use backend::{Backend, Storage};
use raft::Index;

use crate::digest::Digest;
use crate::etcd::EtcdMember;
use crate::test_member::create_member;
use crate::{MemberDirs, clean, dirs, export_in_place, finish_interrupted, log, take_over};

/// The number of changes before the process exits.
static LEFT: AtomicUsize = AtomicUsize::new(usize::MAX);

/// The exit status of an interrupted process.
const ENDED: i32 = 86;

/// The variable with the arguments of a process: the direction, whether directories are copied, the number of changes,
/// the data directory and the log's.
const ARGUMENTS: &str = "CAIRN_TEST_MOVE";

pub(crate) fn before_a_change() {
    if LEFT.load(Ordering::Relaxed) != usize::MAX && LEFT.fetch_sub(1, Ordering::Relaxed) == 0 {
        std::process::exit(ENDED);
    }
}

/// Whether the file system refuses to rename directories.
static COPIES: AtomicBool = AtomicBool::new(false);

pub(crate) fn cannot_rename() -> bool {
    COPIES.load(Ordering::Relaxed)
}

/// Runs in the child processes. In a normal test run it does nothing.
#[test]
fn convert_in_a_child_process() {
    let Ok(order) = std::env::var(ARGUMENTS) else { return };
    let [way, copies, changes, data_dir, wal_dir] = order.split('\n').collect::<Vec<_>>()[..] else {
        panic!("{order}")
    };
    let dirs = MemberDirs::new(Path::new(data_dir), Some(Path::new(wal_dir)));
    COPIES.store(copies == "true", Ordering::Relaxed);
    LEFT.store(changes.parse().unwrap(), Ordering::Relaxed);
    if way == "out" {
        export_in_place(&dirs, &mut |_, _, _| {}).unwrap();
        return;
    }
    // As at the start of a member.
    finish_interrupted(&dirs).unwrap();
    if dirs.is_etcd() {
        take_over(&dirs, &mut |_, _, _| {}).unwrap();
    }
}

/// Converts a member in a child process. False if it was interrupted.
fn convert(dirs: &MemberDirs, way: &str, copies: bool, changes: usize) -> bool {
    let [data_dir, wal_dir] = [&dirs.data_dir, &dirs.wal_dir].map(|dir| dir.to_str().unwrap());
    let order = [way, &copies.to_string(), &changes.to_string(), data_dir, wal_dir];
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "crash_tests::convert_in_a_child_process"])
        .env(ARGUMENTS, order.join("\n"))
        .output()
        .unwrap();
    match output.status.code() {
        Some(0) => true,
        Some(ENDED) => false,
        _ => panic!("{way} after {changes} changes: {output:?}"),
    }
}

/// The contents of a member, and the number of entries behind them in its log.
fn held(dirs: &MemberDirs) -> (Digest, usize) {
    if dirs.is_etcd() {
        let etcd = EtcdMember::read(dirs).unwrap();
        let mut reader = bolt::Reader::open(File::open(&etcd.database).unwrap()).unwrap();
        return (Digest::of_database(&mut reader).unwrap(), etcd.entries.len());
    }
    let store = Storage::File(dirs::store(&dirs.member()));
    let backend = Backend::open(store, backend::Options::default()).unwrap();
    let (_, recovered) = log::read(&dirs.wal_dir, Index(backend.consistent().index)).unwrap();
    (Digest::of_store(&backend).unwrap(), recovered.entries.len())
}

/// Converts a member back and forth, and interrupts it one change later each time, until it finishes first.
fn interrupt_anywhere(wal_dir: Option<&str>, copies: bool) {
    let dir = tempfile::tempdir().unwrap();
    let dirs =
        MemberDirs::new(&dir.path().join("data"), wal_dir.map(|name| dir.path().join(name)).as_deref());
    create_member(&dirs);
    let before = held(&dirs);
    let mut changes = 0;
    loop {
        let mut was_ended = false;
        for way in ["out", "in"] {
            if !convert(&dirs, way, copies, changes) {
                was_ended = true;
                // The second attempt may be interrupted too.
                convert(&dirs, way, copies, changes % 7);
            }
            assert!(convert(&dirs, way, copies, usize::MAX));
            assert_eq!(dirs.is_etcd(), way == "out", "{changes}");
            assert_eq!(held(&dirs), before, "{way} after {changes} changes");
            for dir in [&dirs.data_dir, &dirs.wal_dir] {
                let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
                let left: Vec<_> = names.filter(|name| name.to_string_lossy().starts_with('.')).collect();
                assert!(left.is_empty(), "{way} after {changes} changes: {left:?}");
            }
        }
        assert!(!clean(&dirs).unwrap().is_empty());
        if !was_ended {
            break;
        }
        changes += 1;
    }
    assert!(changes > 10, "{changes}");
}

#[test]
fn an_interrupted_conversion_is_finished_by_the_next_one() {
    interrupt_anywhere(None, false);
}

#[test]
fn an_interrupted_conversion_with_a_separate_log_is_finished_by_the_next_one() {
    interrupt_anywhere(Some("log"), false);
}

#[test]
fn an_interrupted_conversion_that_has_to_copy_is_finished_by_the_next_one() {
    interrupt_anywhere(None, true);
}
