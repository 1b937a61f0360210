//! Access to the files of a stopped member.

use std::io;
use std::path::{Path, PathBuf};

use wal::{Disk as _, RealDisk};

use super::error::Error;

/// Locks the member in a data directory. Returns the path of its store, and the lock that keeps the member from
/// starting.
///
/// # Errors
/// The directory has no member of Cairn, or it is running.
pub(crate) fn store(data_dir: &Path) -> Result<(PathBuf, impl Sized), Error> {
    let member = data_dir.join("member");
    let path = member.join("cairn.redb");
    if let Err(error) = path.metadata() {
        let etcds = member.join("snap").join("db");
        return Err(if migrate::has_database(&member) {
            Error::Foreign(etcds)
        } else {
            Error::Io("stat", path, error)
        });
    }
    let alone = RealDisk.lock(&member).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::InUse(data_dir.to_owned()),
        _ => Error::Io("lock", member.clone(), error),
    })?;
    Ok((path, alone))
}

/// Checks that a data directory has a stopped member of Cairn.
///
/// # Errors
/// It has none, or it is running.
pub fn check_stopped(data_dir: &Path) -> Result<(), Error> {
    store(data_dir).map(drop)
}
