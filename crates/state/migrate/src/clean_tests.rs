//! The old files of a conversion go only if the present database is readable.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::PathBuf;

use backend::{Backend, Storage};
use datadir::DataDir;

use crate::test_member::create_member;
use crate::{V2Keys, convert_from_etcd, dispensable, export_in_place};

/// A member after a conversion, and its present database.
fn converted(is_cairn: bool) -> (tempfile::TempDir, DataDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let dirs = DataDir::new(&dir.path().join("data"), None);
    create_member(&dirs);
    export_in_place(&dirs, Default::default(), &mut |_, _, _| {}).unwrap();
    if is_cairn {
        convert_from_etcd(&dirs, V2Keys::Refuse, 1, &mut |_, _, _| {}).unwrap();
    }
    let database = if is_cairn { dirs.database() } else { dirs.etcd_database() };
    (dir, dirs, database)
}

fn is_refused(dirs: &DataDir) -> bool {
    dispensable(dirs).is_err_and(|error| error.to_string().contains("last readable copy"))
}

#[test]
fn the_old_files_stay_if_the_database_is_truncated_or_has_lost_a_page_of_values() {
    for is_cairn in [true, false] {
        let (_dir, dirs, database) = converted(is_cairn);
        let whole = fs::read(&database).unwrap();
        for length in [0, 1, 4096, whole.len() / 2, whole.len() - 4096] {
            fs::write(&database, &whole[..length]).unwrap();
            assert!(is_refused(&dirs), "{is_cairn}: {length} bytes");
        }
        let has_value = |page: &[u8]| page.windows(500).any(|bytes| bytes == [b'v'; 500]);
        let pages = Vec::from_iter(whole.chunks(4096).enumerate().filter(|(_, page)| has_value(page)));
        assert!(pages.len() > 3);
        for (number, _) in pages {
            let mut damaged = whole.clone();
            damaged[number * 4096..][..4096].fill(0);
            fs::write(&database, damaged).unwrap();
            assert!(is_refused(&dirs), "{is_cairn}: page {number}");
        }
        fs::write(&database, &whole).unwrap();
        assert_eq!(dispensable(&dirs).unwrap().len(), 1);
        assert!(fs::read(&database).unwrap() == whole, "the check writes nothing");
    }
}

#[test]
fn the_old_files_stay_if_the_database_is_missing_or_new_or_one_of_them() {
    for is_cairn in [true, false] {
        let (_dir, dirs, database) = converted(is_cairn);
        let moved = dirs.converted().unwrap()[0].join("moved");
        fs::rename(&database, &moved).unwrap();
        assert!(is_refused(&dirs), "{is_cairn}: missing");
        std::os::unix::fs::symlink(&moved, &database).unwrap();
        assert!(is_refused(&dirs), "{is_cairn}: a link");
        fs::remove_file(&database).unwrap();
        if is_cairn {
            Backend::open(Storage::File(database), backend::Options::default()).unwrap();
        } else {
            bolt::Writer::create(fs::File::create_new(database).unwrap()).unwrap().finish().unwrap();
        }
        assert!(is_refused(&dirs), "{is_cairn}: new");
        dirs.remove_converted().unwrap();
        assert!(dispensable(&dirs).unwrap().is_empty(), "without old files, there is nothing to refuse");
    }
}

#[test]
fn old_files_of_a_running_member_go_but_operator_copies_stay() {
    for is_cairn in [true, false] {
        let (_dir, dirs, database) = converted(is_cairn);
        let kept = dirs.converted().unwrap();
        for suffix in [".copy", "-2026", ".tar.gz"] {
            fs::create_dir(format!("{}{suffix}", kept[0].display())).unwrap();
        }
        let _member = dirs.lock().unwrap();
        let _etcd =
            (!is_cairn).then(|| crate::etcd::lock(&DataDir::new(&database, None), &database).unwrap());
        let _cairn =
            is_cairn.then(|| Backend::open(Storage::File(database), backend::Options::default()).unwrap());
        assert_eq!(dispensable(&dirs).unwrap(), kept);
    }
}
