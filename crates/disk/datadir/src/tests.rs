//! Formats, and replacements on the real file system. The simulator has the crashes.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::{DataDir, Error, Replacement, StateFile};

fn write(path: PathBuf, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn read(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap()
}

fn created() -> (tempfile::TempDir, DataDir) {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::new(&temporary.path().join("data"), None).on(crate::Local::UNSYNCED);
    dir.create().unwrap();
    (temporary, dir)
}

#[test]
fn no_flipped_bit_and_no_truncation_passes_for_another_value() {
    let (_temporary, dir) = created();
    let value = BTreeMap::from([("revision".to_owned(), json!(12)), ("state".to_owned(), json!("ab"))]);
    for file in [StateFile::Origin, StateFile::RepairInProgress, StateFile::DirectoryIds] {
        assert!(dir.read::<Value>(file).unwrap().is_none());
        dir.write(file, &value).unwrap();
        assert_eq!(dir.read(file).unwrap(), Some(value.clone()));
        let bytes = fs::read(dir.path(file)).unwrap();
        let flipped = (0..8 * bytes.len()).map(|bit| {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        });
        for damaged in flipped.chain((0..bytes.len()).map(|end| bytes[..end].to_vec())) {
            fs::write(dir.path(file), &damaged).unwrap();
            match dir.read::<BTreeMap<String, Value>>(file) {
                // The name of the optional checksum was hit.
                Ok(Some(read)) => assert!(value.iter().all(|(name, field)| read[name] == *field), "{read:?}"),
                other => assert!(matches!(other, Err(Error::Damaged(path)) if path == dir.path(file))),
            }
        }
    }
}

#[test]
fn the_encodings_are_those_of_earlier_releases() {
    let (_temporary, dir) = created();
    dir.write(StateFile::HandedOver, &123_456_789).unwrap();
    assert_eq!(read(dir.path(StateFile::HandedOver)), "123456789\ne3069283\n");
    // They parse the whole file as JSON, ignore unknown fields, and write no checksum.
    dir.write(StateFile::Origin, &json!({"revision": 5})).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&read(dir.path(StateFile::Origin))).unwrap()["revision"], 5);
    write(dir.path(StateFile::Origin), r#"{"revision":6}"#);
    assert_eq!(dir.read(StateFile::Origin).unwrap(), Some(json!({"revision": 6})));
}

#[test]
fn a_replacement_keeps_the_link_to_the_wal_and_the_markers() {
    for why in [Replacement::Repair("now".to_owned()), Replacement::ToCairn] {
        let (temporary, dir) = created();
        write(temporary.path().join("fast/0.wal"), "old");
        std::os::unix::fs::symlink("../../fast", dir.wal()).unwrap();
        write(dir.etcd_database(), "old");
        let markers = [StateFile::SecretIsDemanded, StateFile::NamedBySettings];
        markers.into_iter().for_each(|marker| dir.mark(marker).unwrap());
        let staged = dir.stage(why.clone()).unwrap();
        write(staged.dir().database(), "new");
        write(staged.dir().wal().join("0.wal"), "new");
        assert!(matches!(dir.recover(), Err(Error::InUse(_))), "it is still being built");
        let kept = staged.commit().unwrap();
        assert_eq!(kept, dir.kept(&why));
        assert_eq!([read(kept.member.join("snap/db")), read(kept.wal.unwrap().join("0.wal"))], ["old"; 2]);
        assert_eq!([read(dir.database()), read(temporary.path().join("fast/0.wal"))], ["new"; 2]);
        assert!(dir.wal().is_symlink());
        assert_eq!(markers.map(|marker| dir.has(marker).unwrap()), [why != Replacement::ToCairn; 2]);
    }
}

#[test]
fn a_canceled_conversion_leaves_nothing_and_a_second_one_keeps_both_old_members() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::new(&temporary.path().join("data"), Some(&temporary.path().join("log")));
    write(dir.etcd_database(), "old");
    write(dir.wal().join("etcd-before-cairn/0.wal"), "older");
    drop(dir.stage(Replacement::ToCairn).unwrap());
    assert_eq!([dir.root(), dir.wal()].map(|path| dir.list(path).unwrap().len()), [1, 1]);
    let staged = dir.stage(Replacement::ToCairn).unwrap();
    write(staged.dir().database(), "new");
    write(staged.dir().wal().join("0.wal"), "new");
    assert_eq!(staged.commit().unwrap().wal, Some(dir.wal().join("etcd-before-cairn.2")));
    assert_eq!([dir.remove_converted().unwrap().len(), dir.remove_converted().unwrap().len()], [3, 0]);
    assert_eq!(read(dir.database()), "new");
}

#[test]
fn a_conversion_that_an_earlier_release_left_while_it_changed_the_wal_is_finished() {
    for (new, old) in [(".cairn-taking-over/wal/0.wal", "0.wal"), ("0.wal", ".cairn-taking-over/old/0.wal")] {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataDir::new(&temporary.path().join("data"), Some(&temporary.path().join("log")));
        write(dir.database(), "new");
        fs::create_dir_all(dir.wal().join(".cairn-taking-over/wal")).unwrap();
        write(dir.wal().join(new), "new");
        write(dir.wal().join(old), "old");
        dir.recover().unwrap();
        assert_eq!(
            ["0.wal", "etcd-before-cairn/0.wal"].map(|name| read(dir.wal().join(name))),
            ["new", "old"]
        );
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_volume_may_be_mounted_on_a_file_system_without_syncs() {
    let volume = PathBuf::from("/proc/self");
    let dir = DataDir::new(&volume, None);
    assert!(dir.sync_parent(&volume).is_err());
    dir.sync_name(&volume).unwrap();
}
