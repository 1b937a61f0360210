//! Errors of work on the files of a stopped member.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use go_compat::system_words;

/// Why the work failed. Nothing has changed, unless the message says so.
#[derive(Debug)]
pub enum Error {
    /// A system call failed: the call, the path, and the error.
    Io(&'static str, PathBuf, io::Error),
    /// The file is something other than a bbolt database.
    Kind {
        /// The path.
        path: PathBuf,
        /// What the file is, in words that follow its path in the message, such as "is a zip archive".
        what: &'static str,
        /// How to get a snapshot file from such a file.
        hint: &'static str,
    },
    /// The file is not a bbolt database, or is damaged.
    Database(bolt::Error),
    /// The file has no SHA-256 at its end.
    NoDigest,
    /// What follows the database is shorter or longer than a SHA-256.
    PartialDigest,
    /// The SHA-256 at the end does not match: the stored one, and the computed one.
    Digest([u8; bolt::digest::LENGTH], [u8; bolt::digest::LENGTH]),
    /// An invalid row of the database.
    Row(String),
    /// The new data directory exists and is not empty.
    DataDir(PathBuf),
    /// The directory for the new WAL is not empty.
    WalDir(PathBuf),
    /// No temporary directory could be created.
    Temporary(io::Error),
    /// Another process uses the directory.
    InUse(PathBuf),
    /// The member list is invalid. The text is etcd's message.
    Members(String),
    /// The store could not be written or read.
    Backend(backend::Error),
    /// The history could not be read.
    Read(mvcc::ReadError),
    /// The state machine cannot load the data.
    State(apply::Failure),
    /// The crate `migrate` or `datadir` has refused the files of a member, or could not read or write them.
    Refused(migrate::Error),
    /// The data directory is etcd's.
    Foreign(PathBuf),
}

impl From<bolt::Error> for Error {
    fn from(error: bolt::Error) -> Error {
        Error::Database(error)
    }
}

impl Error {
    /// Returns a function for `map_err` that turns an I/O error of `call` on `path` into [`Error::Io`].
    pub(crate) fn io<'a>(call: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Error + 'a {
        move |error| Error::Io(call, path.to_owned(), error)
    }
}

impl From<datadir::Error> for Error {
    fn from(error: datadir::Error) -> Self {
        match error {
            datadir::Error::Io(call, path, error) => Error::Io(call, path, error),
            datadir::Error::InUse(path) => Error::InUse(path),
            damaged => Error::Refused(damaged.into()),
        }
    }
}

impl From<migrate::Error> for Error {
    fn from(error: migrate::Error) -> Self {
        match error {
            migrate::Error::InUse(path) => Error::InUse(path),
            error => Error::Refused(error),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Io(call, path, error) => write!(f, "{call} {}: {}", path.display(), system_words(error)),
            Error::Kind { path, what, hint } => write!(f, "{} {what}: {hint}", path.display()),
            Error::Database(error) => write!(f, "{error}"),
            Error::NoDigest => f.write_str("snapshot missing hash but --skip-hash-check=false"),
            Error::PartialDigest => f.write_str(
                "the file does not end with a whole sha256 checksum: it was truncated or extended after it \
                 was saved. Use another copy",
            ),
            Error::Digest(stored, found) => {
                write!(f, "expected sha256 {}, got {}", bytes(stored), bytes(found))?;
                f.write_str(
                    "; the file has changed since it was saved, and may be corrupt. Use another copy. If \
                     you ran etcd's `etcdutl hashkv` on the file, which modifies it, restore with \
                     --skip-hash-check",
                )
            }
            Error::Row(what) => f.write_str(what),
            Error::DataDir(path) => {
                write!(f, "data-dir {:?} not empty or could not be read", path.display().to_string())
            }
            Error::WalDir(path) => {
                write!(f, "wal-dir {:?} exists and is not empty", path.display().to_string())
            }
            Error::Temporary(error) => {
                write!(f, "cannot create a temporary directory; set TMPDIR to a writable one: {error}")
            }
            Error::InUse(path) => write!(f, "{} is in use by another process", path.display()),
            Error::Members(message) => f.write_str(message),
            Error::Backend(error) => write!(f, "{error}"),
            Error::Read(error) => write!(f, "{error}"),
            Error::State(failure) => write!(f, "{failure}"),
            Error::Refused(error) => write!(f, "{error}"),
            Error::Foreign(path) => write!(
                f,
                "{} belongs to etcd, and this command works only on Cairn's data; use etcd's own etcdutl, \
                 or restore the file with `cairn snapshot restore --skip-hash-check`",
                path.display()
            ),
        }
    }
}

impl std::error::Error for Error {}

/// Formats bytes as Go prints a byte slice: in decimal, as in `[1 2 3]`.
fn bytes(bytes: &[u8]) -> String {
    let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("[{}]", numbers.join(" "))
}
