//! Errors of a conversion.

use std::fmt;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use datadir::DataDir;

/// Why a conversion failed. The old member is unchanged.
#[derive(Debug)]
pub enum Error {
    /// A system call failed: what it was to do, the path, and the error.
    Io(&'static str, PathBuf, io::Error),
    /// Another process uses the directory.
    InUse(PathBuf),
    /// The files at this path cannot be converted. The text has the reason, and what to do.
    Refused(PathBuf, String),
    /// The log cannot be read or written.
    Wal(wal::WalError),
    /// The new state cannot be written or opened.
    State(apply::Failure),
}

impl Error {
    /// A function for `map_err`, which turns an I/O error into [`Error::Io`].
    pub(crate) fn io<'a>(doing: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Error + 'a {
        move |error| Error::Io(doing, path.to_owned(), error)
    }

    pub(crate) fn refused(path: &Path, why: impl Into<String>) -> Error {
        Error::Refused(path.to_owned(), why.into())
    }
}

impl From<datadir::Error> for Error {
    fn from(error: datadir::Error) -> Self {
        match error {
            datadir::Error::Io(doing, path, source) => Error::Io(doing, path, source),
            datadir::Error::InUse(path) => Error::InUse(path),
            datadir::Error::Damaged(path) => Error::Refused(path, "the file is damaged".to_owned()),
        }
    }
}

impl From<wal::WalError> for Error {
    fn from(error: wal::WalError) -> Self {
        match error {
            wal::WalError::Locked(path) => Error::InUse(path),
            wal::WalError::Io { doing, path, source } => Error::Io(doing, path, source),
            error => Error::Wal(error),
        }
    }
}

impl From<apply::Failure> for Error {
    fn from(failure: apply::Failure) -> Self {
        Error::State(failure)
    }
}

impl From<backend::Error> for Error {
    fn from(error: backend::Error) -> Self {
        Error::State(apply::Failure::Backend(error))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Io(doing, path, error) => {
                write!(f, "cannot {doing} {}: {error}", path.display())?;
                f.write_str(&hint(path, error))
            }
            Error::InUse(path) => write!(
                f,
                "{} is in use by another process: stop the {} process that uses it, and retry",
                path.display(),
                if path.ancestors().any(|dir| DataDir::new(dir, None).has_database()) {
                    "Cairn"
                } else {
                    "etcd"
                }
            ),
            Error::Refused(path, why) => write!(f, "{}: {why}", path.display()),
            Error::Wal(error) => write!(f, "{error}"),
            Error::State(failure) => write!(f, "{failure}"),
        }
    }
}

impl std::error::Error for Error {}

/// What to do about an error of the system.
fn hint(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            // The path may be in a directory that cannot be read, so the message names the path or its
            // nearest ancestor whose owner can be determined.
            let found = path.ancestors().find_map(|path| Some((path, path.metadata().ok()?)));
            let Some((path, metadata)) = found else { return String::new() };
            format!(
                "; {} belongs to user {}, but this process runs as user {}. Run Cairn as the owner",
                path.display(),
                metadata.uid(),
                rustix::process::geteuid().as_raw()
            )
        }
        io::ErrorKind::ReadOnlyFilesystem => {
            "; the file system is mounted read-only: mount it read-write, and retry".to_owned()
        }
        _ => String::new(),
    }
}
