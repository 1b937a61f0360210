//! Errors of reading and writing database files.

use std::fmt;
use std::io;

/// Why a database file could not be read or written.
#[derive(Debug)]
pub enum Error {
    /// Reading the input or writing the output failed.
    Io(io::Error),
    /// Neither of the first two pages is a valid meta page of a bbolt database.
    NotADatabase(&'static str),
    /// A page violates the format.
    Damaged {
        /// The number of the page.
        page: u64,
        /// The violation.
        what: &'static str,
    },
    /// The file has no bucket of this name.
    NoBucket(Vec<u8>),
    /// A nested bucket, which bbolt supports and etcd does not use.
    NestedBucket {
        /// The outer bucket.
        bucket: Vec<u8>,
        /// The name of the inner bucket.
        key: Vec<u8>,
    },
    /// A bucket or key was written out of order.
    OutOfOrder {
        /// The previous name or key.
        before: Vec<u8>,
        /// The name or key that was refused.
        given: Vec<u8>,
    },
    /// A bucket name or key to write is empty.
    Empty,
    /// A key or value is too long: its length and the limit, in bytes.
    TooLong(usize, usize),
    /// The file does not end with a SHA-256.
    Digest(&'static str),
    /// The SHA-256 at the end of the file is wrong.
    Mismatch {
        /// The digest in the file.
        stored: [u8; 32],
        /// The digest that was computed from the database's bytes.
        found: [u8; 32],
    },
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        Error::Io(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Io(error) => write!(f, "database file: {error}"),
            Error::NotADatabase(why) => write!(f, "not a bbolt database: {why}"),
            Error::Damaged { page, what } => write!(f, "damaged database: page {page}: {what}"),
            Error::NoBucket(name) => write!(f, "no bucket \"{}\"", name.escape_ascii()),
            Error::NestedBucket { bucket, key } => {
                let bucket = bucket.escape_ascii();
                let key = key.escape_ascii();
                write!(f, "bucket \"{bucket}\" contains a bucket \"{key}\": nested buckets are not supported")
            }
            Error::OutOfOrder { before, given } => {
                let before = before.escape_ascii();
                let given = given.escape_ascii();
                write!(f, "not in ascending order: \"{given}\" after \"{before}\"")
            }
            Error::Empty => write!(f, "an empty bucket name or key"),
            Error::TooLong(length, limit) => write!(f, "{length} bytes exceed the limit of {limit}"),
            Error::Mismatch { .. } => write!(f, "snapshot file: SHA-256 mismatch"),
            Error::Digest(why) => write!(f, "snapshot file: {why}"),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Io(error) => Some(error),
            _ => None,
        }
    }
}
