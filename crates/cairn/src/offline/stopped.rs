//! Access to the files of a stopped member.

use std::path::{Path, PathBuf};

use datadir::DataDir;

use super::error::Error;

/// Locks the member in a data directory. Returns the path of its store, and the lock that keeps the member
/// from starting.
///
/// # Errors
/// The directory has no member of Cairn, or the member is running.
pub(crate) fn store(data_dir: &Path) -> Result<(PathBuf, impl Sized), Error> {
    let dir = DataDir::new(data_dir, None);
    if let Err(error) = dir.database().metadata() {
        return Err(match dir.has_etcd_database() {
            true => Error::Foreign(dir.etcd_database()),
            false => Error::Io("stat", dir.database(), error),
        });
    }
    Ok((dir.database(), dir.lock()?))
}

/// Checks that a data directory has a stopped member of Cairn.
///
/// # Errors
/// The directory has no member of Cairn, or the member is running.
pub fn check_stopped(data_dir: &Path) -> Result<(), Error> {
    store(data_dir).map(drop)
}
