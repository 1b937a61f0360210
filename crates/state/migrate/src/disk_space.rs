//! Checks the free space of a disk before a store is written.

use std::path::Path;

use crate::digest::Digest;
use crate::error::Error;
use crate::progress::Progress;

/// The space for everything except the rows.
const LEAST: u64 = 16 << 20;

/// Checks that there is space for rows of this size. Pages are not completely full.
pub(crate) fn check(dir: &Path, bytes: u64) -> Result<(), Error> {
    let needed = bytes + bytes / 4 + LEAST;
    let system =
        rustix::fs::statvfs(dir).map_err(|error| Error::Io("look at", dir.to_owned(), error.into()))?;
    let free = system.f_bavail.saturating_mul(system.f_frsize);
    if free < needed { Err(Error::NoSpace(dir.to_owned(), needed, free)) } else { Ok(()) }
}

/// Checks that there is space for a store with the contents of etcd's database. `dir` may not exist yet.
///
/// # Errors
/// There is not enough: the bytes needed, and the bytes free.
pub fn check_free_space(dir: &Path, database: &Path, mut progress: Progress<'_>) -> Result<(), Error> {
    let is_there = |dir: &&Path| !dir.as_os_str().is_empty() && dir.exists();
    let dir = dir.ancestors().find(is_there).unwrap_or(Path::new("."));
    let size = database.metadata().map_err(Error::io("look at", database))?.len();
    check(dir, size).or_else(|_| match Digest::read(database, &mut progress) {
        // The file may have many free pages.
        Ok(found) => check(dir, found.bytes),
        // The conversion reports a damaged file in more detail.
        Err(_) => Ok(()),
    })
}
