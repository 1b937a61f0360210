//! The second name of a store's file: the hard link `snap/db` beside it, where etcd has its database.
//!
//! Start scripts take a member without that file for empty, and backup scripts copy it. A copy of an empty file or of a symbolic link
//! would have no data. etcd cannot parse the file, so it exits before it writes.
//!
//! The name always exists, and never keeps a replaced file alive, because it moves to the new file first. After a crash between the two
//! renames it leads to the finished successor, and [`link`] takes it back at the next start.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::error::{Error, io_failed};
use crate::open::{parent_of, remove_stale, sibling, sync_parent};

/// The suffix of a link that is about to become the second name.
const LINKING: &str = ".linking";

/// These bytes contain redb's header, which every commit changes.
const HEADER: u64 = 512;

/// What has the second name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// Nothing.
    None,
    /// The store's file.
    Store,
    /// Something without data of its own: an empty file, a link, or a copy of the store's file, as `cp -r` makes of a hard link.
    StandIn,
    /// The only name of another store's file, or of another state.
    OtherStore,
    /// Anything else, such as etcd's database.
    Foreign,
}

fn of(store: &Path) -> PathBuf {
    parent_of(store).join("snap/db")
}

/// What has the second name of the store at this path. Opening the store makes a copy of it differ.
pub fn holder(store: &Path) -> Holder {
    let name = of(store);
    let Ok(found) = name.symlink_metadata() else { return Holder::None };
    if store.metadata().is_ok_and(|own| (own.dev(), own.ino()) == (found.dev(), found.ino())) {
        return Holder::Store;
    }
    let header = |path: &Path| {
        let mut bytes = Vec::new();
        File::open(path).and_then(|file| file.take(HEADER).read_to_end(&mut bytes)).ok().map(|_| bytes)
    };
    match header(&name) {
        Some(bytes) if bytes.is_empty() => Holder::StandIn,
        Some(bytes) if bytes.starts_with(b"redb") => {
            let is_only_copy = found.is_file() && found.nlink() == 1 && header(store) != Some(bytes);
            if is_only_copy { Holder::OtherStore } else { Holder::StandIn }
        }
        _ => Holder::Foreign,
    }
}

/// Gives the store at this path its second name durably, in place of whatever has it.
///
/// # Errors
/// The disk has failed, or the file system has no hard links.
pub fn link(store: &Path) -> Result<(), Error> {
    let name = of(store);
    fs::create_dir_all(parent_of(&name))
        .map_err(|error| io_failed("cannot create", parent_of(&name), &error))?;
    point(store, &store.canonicalize().map_err(|error| io_failed("cannot open", store, &error))?)
}

/// Makes the second name of `store` a name of `file`.
fn point(store: &Path, file: &Path) -> Result<(), Error> {
    let (name, new) = (of(store), sibling(store, LINKING));
    remove_stale(&new)?;
    let linked = fs::hard_link(file, &new).and_then(|()| fs::rename(&new, &name));
    // A rename does nothing if both names are of one file.
    remove_stale(&new)?;
    linked.map_err(|error| io_failed("cannot create the hard link", &name, &error))?;
    sync_parent(&name)
}

/// Renames the finished file `new` to `store`. If that has a second name, the name moves along.
pub(crate) fn replace(store: &Path, new: &Path) -> Result<(), Error> {
    let has_name = holder(store) == Holder::Store;
    let moved = if has_name { point(store, new) } else { Ok(()) };
    let renamed =
        moved.and_then(|()| fs::rename(new, store).map_err(|error| io_failed("cannot rename", new, &error)));
    if has_name && renamed.is_err() {
        // The next start tries again.
        let _ = link(store);
    }
    renamed
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_name_never_is_missing_or_leads_to_a_replaced_file() {
        // The process ends after so many steps of a replacement.
        for steps in 0..=3 {
            let dir = tempfile::tempdir().unwrap();
            let (store, new) = (dir.path().join("store"), dir.path().join("store.new"));
            fs::write(&store, "redb old").unwrap();
            fs::write(&new, "redb new").unwrap();
            link(&store).unwrap();
            let old = File::open(&store).unwrap();
            match steps {
                0 => assert!(replace(&store, &dir.path().join("missing")).is_err()),
                1 => fs::hard_link(&new, sibling(&store, LINKING)).unwrap(),
                2 => point(&store, &new).unwrap(),
                _ => replace(&store, &new).unwrap(),
            }
            assert_eq!(fs::read_to_string(of(&store)).unwrap(), ["redb old", "redb new"][steps / 2]);
            assert_eq!(old.metadata().unwrap().nlink(), [2, 2, 1, 0][steps]);
            assert_eq!(holder(&store), if steps == 2 { Holder::StandIn } else { Holder::Store });
            link(&store).unwrap();
            assert!(holder(&store) == Holder::Store && !sibling(&store, LINKING).exists());
        }
    }
}
