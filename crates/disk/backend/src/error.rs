//! Errors of the store.

use crate::page::Damage;
use std::fmt;
use std::io;
use std::path::Path;

/// A failure of the store. Unless noted, the member cannot continue with this handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The file was not written by Cairn. Nothing was changed.
    NotOurs(String),
    /// Another process has the store open.
    InUse(String),
    /// The store is damaged: the disk returns other bytes than were written, or cannot read them.
    Corrupt(String),
    /// A call to the disk failed.
    Storage(String),
    /// An earlier call failed, with this error. The state of the disk is unknown, so every further call
    /// fails.
    Poisoned(String),
    /// Another defragmentation, or the installation of a snapshot, is running. The handle stays valid.
    Busy,
    /// The sink of an export failed. The handle stays valid.
    Sink(String),
    /// A snapshot's body is invalid or cannot be read. Nothing was installed, and the handle stays valid.
    Body(String),
    /// The read would have waited for the disk, within [`without_waiting`](crate::without_waiting). The
    /// handle stays valid.
    Uncached,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::NotOurs(what) => write!(f, "not a Cairn database: {what}"),
            Error::InUse(what) => write!(f, "the database is in use by another process: {what}"),
            Error::Corrupt(what) => write!(f, "the database is corrupt: {what}"),
            Error::Storage(what) => write!(f, "the database cannot be read or written: {what}"),
            Error::Poisoned(what) => write!(f, "the database is closed after an earlier failure: {what}"),
            Error::Busy => {
                write!(f, "a defragmentation is already running on this member; wait for it to finish")
            }
            Error::Sink(what) => write!(f, "the snapshot cannot be written: {what}"),
            Error::Body(what) => write!(f, "the snapshot cannot be installed: {what}"),
            Error::Uncached => write!(f, "the data is not cached, and must be read from disk"),
        }
    }
}

impl std::error::Error for Error {}

/// The end of the text in [`Error::NotOurs`] for a file that has no known format.
pub(crate) const NOT_REDB: &str = "is not a redb file";

impl Error {
    /// Turns the error for an unknown file format into [`Error::Corrupt`]. Use this where the file is known
    /// to have been a store.
    #[must_use]
    pub fn for_known_store(self) -> Error {
        match self {
            Error::NotOurs(what) if what.ends_with(NOT_REDB) => Error::Corrupt(what),
            other => other,
        }
    }

    /// Names the file in a report of damage, unless that was done already.
    pub(crate) fn in_file(self, path: &Path) -> Error {
        let prefix = format!("{}: ", path.display());
        match self {
            Error::Corrupt(what) if !what.starts_with(&prefix) => Error::Corrupt(prefix + &what),
            other => other,
        }
    }
}

impl From<Damage> for Error {
    fn from(damage: Damage) -> Error {
        Error::Corrupt(damage.to_string())
    }
}

/// Converts redb's errors. A file that is too short or invalid is corrupt; other I/O errors are failures of
/// the disk.
pub(crate) fn failed(error: impl Into<redb::Error>) -> Error {
    let error = error.into();
    match &error {
        redb::Error::DatabaseAlreadyOpen => Error::InUse(error.to_string()),
        redb::Error::Corrupted(_) | redb::Error::UpgradeRequired(_) => Error::Corrupt(error.to_string()),
        redb::Error::Io(io)
            if matches!(io.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) =>
        {
            Error::Corrupt(io.to_string())
        }
        _ => Error::Storage(error.to_string()),
    }
}

/// Whether a failed read means that the stored bytes are gone, so that the store is damaged: the file ends
/// too early, or a sector cannot be read.
pub(crate) fn is_lost(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::UnexpectedEof || platform::is_data_lost(error)
}

/// An error of a read at `offset`.
pub(crate) fn read_failed(offset: u64, error: &io::Error) -> Error {
    let what = format!("the page at byte {offset} cannot be read: {error}");
    if is_lost(error) { Error::Corrupt(what) } else { Error::Storage(what) }
}

/// An error of a file operation.
pub(crate) fn io_failed(what: &str, path: &Path, error: &io::Error) -> Error {
    Error::Storage(format!("{what} {}: {error}", path.display()))
}
