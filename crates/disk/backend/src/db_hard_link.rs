//! Moves the hard link `snap/db` along when a store's file is replaced. That link gives the store's file the
//! path of etcd's database, where etcd's tools look for it. The crate `datadir` creates it.
//!
//! A replacement takes two renames: the first points the link to the finished new file, and the second gives
//! that file the store's name. So the link is never missing, and never keeps a replaced file alive. After a
//! crash between the two renames, the link points to the new file, and the next start points it to the
//! store's file again.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::error::{Error, io_failed};
use crate::open::{parent_of, remove_stale, sibling, sync_parent};

/// The suffix of a temporary link that is about to be renamed to `snap/db`.
const LINKING: &str = ".linking";

/// The path of the hard link for `store`.
fn link_path(store: &Path) -> PathBuf {
    parent_of(store).join("snap/db")
}

fn is_linked(store: &Path) -> bool {
    let id = |file: fs::Metadata| (file.dev(), file.ino());
    store.metadata().is_ok_and(|own| link_path(store).symlink_metadata().ok().map(id) == Some(id(own)))
}

/// Atomically points the hard link of `store` to `file`.
fn point_link(store: &Path, file: &Path) -> Result<(), Error> {
    let name = link_path(store);
    let new = sibling(store, LINKING);
    remove_stale(&new)?;
    let linked = file.canonicalize().and_then(|file| fs::hard_link(file, &new));
    let linked = linked.and_then(|()| fs::rename(&new, &name));
    // If both names are links to the same file, the rename succeeds and leaves both.
    remove_stale(&new)?;
    linked.map_err(|error| io_failed("cannot create the hard link", &name, &error))?;
    sync_parent(&name)
}

/// Renames the finished file `new` to `store`. If the store has the hard link, the link moves to the new
/// file.
pub(crate) fn replace(store: &Path, new: &Path) -> Result<(), Error> {
    let has_link = is_linked(store);
    let moved = if has_link { point_link(store, new) } else { Ok(()) };
    let renamed =
        moved.and_then(|()| fs::rename(new, store).map_err(|error| io_failed("cannot rename", new, &error)));
    if has_link && renamed.is_err() {
        // Point the link back to the old file. If that fails too, the next start repairs it.
        let _ = point_link(store, store);
    }
    renamed
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_hard_link_is_never_missing_or_stale() {
        // The process ends after so many steps of a replacement.
        for steps in 0..=3 {
            let dir = tempfile::tempdir().unwrap();
            let (store, new) = (dir.path().join("store"), dir.path().join("store.new"));
            fs::write(&store, "redb old").unwrap();
            fs::write(&new, "redb new").unwrap();
            fs::create_dir(dir.path().join("snap")).unwrap();
            point_link(&store, &store).unwrap();
            let old = fs::File::open(&store).unwrap();
            match steps {
                0 => assert!(replace(&store, &dir.path().join("missing")).is_err()),
                1 => fs::hard_link(&new, sibling(&store, LINKING)).unwrap(),
                2 => point_link(&store, &new).unwrap(),
                _ => replace(&store, &new).unwrap(),
            }
            assert_eq!(fs::read_to_string(link_path(&store)).unwrap(), ["redb old", "redb new"][steps / 2]);
            assert_eq!(old.metadata().unwrap().nlink(), [2, 2, 1, 0][steps]);
            assert_eq!(is_linked(&store), steps != 2);
        }
    }
}
