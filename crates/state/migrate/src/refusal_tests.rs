//! Members that cannot be converted: the error names the file and what to do, and no file changes.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use datadir::DataDir;

use crate::test_member::{create_member, v2_entry};
use crate::{V2Keys, convert_from_etcd, export, export_in_place};

/// The contents of all files below a directory.
fn tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(tree(&path));
            files.insert(path, Vec::new());
        } else {
            let bytes = fs::read(&path).unwrap();
            files.insert(path, bytes);
        }
    }
    files
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// The first file in a directory with this suffix.
fn only(dir: &Path, end: &str) -> PathBuf {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.to_str().unwrap().ends_with(end)).min().unwrap()
}

#[test]
fn invalid_files_are_named_and_not_changed() {
    type Damage = fn(&DataDir);
    let cases: [(&str, Damage, &[&str]); 4] = [
        (
            "another file in the place of the database",
            |dirs| change(&dirs.etcd_database(), |bytes| *bytes = b"no database".to_vec()),
            &["snap/db", "Nothing has been changed", "`etcdctl member remove`", "`cairn snapshot restore`"],
        ),
        (
            "a database that was cut off",
            |dirs| change(&dirs.etcd_database(), |bytes| bytes.truncate(bytes.len() / 2)),
            &["snap/db", "Nothing has been changed", "`etcdctl member remove`", "`cairn snapshot restore`"],
        ),
        (
            "a byte of the log",
            |dirs| change(&only(dirs.wal(), ".wal"), |bytes| bytes[28] ^= 1),
            &[".wal is damaged at byte", "Nothing was changed", "cairn snapshot restore copy.db"],
        ),
        (
            "no log",
            |dirs| fs::remove_dir_all(dirs.wal()).unwrap(),
            &["member/wal", "no WAL was found", "--wal-dir", "--force-new-cluster"],
        ),
    ];
    for (what, damage, words) in cases {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::new(&dir.path().join("data"), None);
        create_member(&dirs);
        export_in_place(&dirs, Default::default(), &mut |_, _, _| {}).unwrap();
        dirs.remove_converted().unwrap();
        damage(&dirs);
        let before = tree(dir.path());
        let said = convert_from_etcd(&dirs, V2Keys::Refuse, 1, &mut |_, _, _| {}).unwrap_err().to_string();
        assert!(words.iter().all(|word| said.contains(word)), "{what}: {said}");
        assert!(before == tree(dir.path()), "{what}: files have been touched");
    }
}

#[test]
fn a_member_that_has_lost_entries_or_is_outdated_is_not_exported() {
    let dir = tempfile::tempdir().unwrap();
    let dirs = DataDir::new(&dir.path().join("data"), None);
    create_member(&dirs);
    for name in ["lost-entries", "outdated"] {
        let mark = dirs.member().join(name);
        fs::write(&mark, "").unwrap();
        let copied = export(&dirs, &dir.path().join("copy"), Default::default(), &mut |_, _, _| {});
        for result in [copied, export_in_place(&dirs, Default::default(), &mut |_, _, _| {})] {
            let said = result.unwrap_err().to_string();
            assert!(said.contains(&format!("member/{name}: this member")), "{said}");
        }
        fs::remove_file(mark).unwrap();
    }
    export_in_place(&dirs, Default::default(), &mut |_, _, _| {}).unwrap();
}

#[test]
fn v2_keys_are_dropped_only_on_request() {
    for (requests, is_refused) in [(["PUT /1/a", "PUT /1/b"], true), (["PUT /1/a", "DELETE /1/a"], false)] {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::new(dir.path(), None);
        create_member(&dirs);
        export_in_place(&dirs, Default::default(), &mut |_, _, _| {}).unwrap();
        let (mut wal, _) = wal::Wal::open(dirs.disk(), dirs.wal(), raft::Index(1)).unwrap();
        wal.append(None, &[v2_entry(5, requests[0]), v2_entry(6, requests[1])]).unwrap();
        wal.sync().unwrap();
        drop(wal);
        let taken = convert_from_etcd(&dirs, V2Keys::Refuse, 1, &mut |_, _, _| {});
        assert_eq!(dirs.contents().unwrap().data == datadir::Data::Etcd, is_refused, "{taken:?}");
        if let Err(error) = taken {
            assert!(error.to_string().contains("such as \"/a\""), "{error}");
            convert_from_etcd(&dirs, V2Keys::Drop, 1, &mut |_, _, _| {}).unwrap();
        }
    }
}
