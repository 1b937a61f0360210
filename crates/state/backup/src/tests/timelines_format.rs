//! Backups in the format with timelines, markers and periods.
//!
//! A lone member put `greeting` (revision 2), wrote a full backup, waited six seconds, and put it again (3).
//! It was restarted with zstd and a key, wrote a second full backup, and put `greeting` a last time (4).

use std::path::Path;

use api::key_range::KeyRange;

use super::cluster::{State, open_snapshot, scratch};
use crate::{Archive, Keys, Objects, Until};

/// A time between revisions 2 and 3.
const BETWEEN: i64 = 1_798_242_607;

#[tokio::test]
async fn plain_compressed_and_encrypted_objects_are_restored() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/lives");
    let key = Keys::read(fixture.join("key").to_str().unwrap()).unwrap();
    let root = Objects::open(&format!("file://{}/backups", fixture.display()), &tls::Client::default());
    let archive = Archive::all(&root.unwrap(), &key).await.unwrap().remove(0);
    for (until, revision, value, is_packed) in [
        (Until::Newest, 4, &b"last"[..], true),
        (Until::Entry(7), 3, b"\xff\x00binary", true),
        (Until::Revision(3), 3, b"\xff\x00binary", false),
        (Until::Time(BETWEEN), 2, b"hello", false),
    ] {
        let work = scratch();
        let file = work.path().join("saved");
        let found = crate::save(&archive, until.into(), work.path(), &file, &mut |_, _, _| {}).await.unwrap();
        let stored = found.route.full.stored.unwrap();
        assert_eq!((stored.zstd, stored.key.is_some()), (is_packed, is_packed), "{until:?}");
        let state = State::of(&open_snapshot(&file));
        assert_eq!((state.revision, &state.keys[0].value[..]), (revision, value), "{until:?}");
        assert_eq!(crate::get(&archive, until.into(), &KeyRange::all()).await.unwrap().1, state.keys);
    }
    let verified = crate::verify(&archive, (None, true), scratch().path(), &mut |_, _, _| {}).await.unwrap();
    assert!(verified.problems.is_empty() && verified.lines.len() == 2, "{verified:?}");
}
