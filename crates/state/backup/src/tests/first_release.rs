//! Backups that commit fbcf692 has written, plain and encrypted.
//!
//! A lone member put `greeting` (revision 2), waited six seconds, put it again (3), put `other` (4), was
//! restarted, wrote a second full backup, and put `greeting` a last time (5).

use std::path::{Path, PathBuf};

use api::key_range::KeyRange;

use super::cluster::{State, open_snapshot, scratch};
use crate::{Archive, Error, Keys, Objects, Until};

/// A time between revisions 2 and 3.
const BETWEEN: i64 = 1_798_231_912;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/fbcf692").join(name)
}

async fn open(kind: &str, keys: &Keys) -> Archive {
    let root =
        Objects::open(&format!("file://{}", fixture(kind).display()), &tls::Client::default()).unwrap();
    Archive::all(&root, keys).await.unwrap().remove(0)
}

#[tokio::test]
async fn backups_of_fbcf692_are_restored() {
    let key = Keys::read(fixture("key").to_str().unwrap()).unwrap();
    for archive in [open("plain", &Keys::default()).await, open("encrypted", &key).await] {
        for (until, revision, value) in [
            (Until::Newest, 5, &b"last"[..]),
            (Until::Revision(3), 3, b"\xff\x00binary"),
            (Until::Revision(4), 4, b"\xff\x00binary"),
            (Until::Time(BETWEEN), 2, b"hello"),
        ] {
            let (found, pairs) = crate::get(&archive, until.into(), &KeyRange::all()).await.unwrap();
            assert_eq!((found.moment.revision, &pairs[0].value[..]), (revision, value), "{until:?}");
            let work = scratch();
            let file = work.path().join("saved");
            crate::save(&archive, until.into(), work.path(), &file, &mut |_, _, _| {}).await.unwrap();
            assert_eq!(State::of(&open_snapshot(&file)).keys, pairs);
        }
        let verified =
            crate::verify(&archive, (None, true), scratch().path(), &mut |_, _, _| {}).await.unwrap();
        assert!(verified.problems.is_empty() && verified.lines.len() == 2, "{verified:?}");
    }
    for wrong in [Keys::default(), super::keys([1])] {
        let refused =
            crate::get(&open("encrypted", &wrong).await, Until::Newest.into(), &KeyRange::all()).await;
        assert!(matches!(refused, Err(Error::Key(_))), "{refused:?}");
    }
}
