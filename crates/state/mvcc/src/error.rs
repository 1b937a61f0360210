//! The errors with which a read of the store fails.

use std::fmt;

use crate::revision::Revision;

/// Why a read fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// The requested revision is below the compacted one.
    Compacted {
        /// The oldest revision that can be read.
        compact_revision: i64,
    },
    /// The requested revision does not exist yet.
    Future {
        /// The newest revision that can be read.
        current_revision: i64,
    },
    /// The backend failed. The member must stop, unless the read [is uncached](ReadError::is_uncached).
    Storage(backend::Error),
}

impl ReadError {
    /// Whether the read failed only because its data was not cached, and the caller had [forbidden waiting
    /// for the disk](crate::without_waiting).
    pub fn is_uncached(&self) -> bool {
        matches!(self, ReadError::Storage(backend::Error::Uncached))
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadError::Compacted { compact_revision } => {
                write!(f, "required revision has been compacted (up to {compact_revision})")
            }
            ReadError::Future { current_revision } => {
                write!(f, "required revision is a future revision (current is {current_revision})")
            }
            ReadError::Storage(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ReadError {}

impl From<backend::Error> for ReadError {
    fn from(error: backend::Error) -> ReadError {
        ReadError::Storage(error)
    }
}

/// The error for a revision that is in the index, but has no row in the backend.
pub(crate) fn missing_row(at: Revision) -> ReadError {
    ReadError::Storage(backend::Error::Corrupt(format!(
        "the record of revision {at} is missing from the database"
    )))
}

pub(crate) fn malformed_row(at: Revision) -> ReadError {
    let what = format!("the record of revision {at} cannot be decoded as a key-value pair");
    ReadError::Storage(backend::Error::Corrupt(what))
}
