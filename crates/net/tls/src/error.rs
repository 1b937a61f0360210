//! Errors in settings and files.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// Why TLS cannot be set up.
#[derive(Debug)]
pub enum Error {
    /// The settings contradict each other. The text is etcd's, if etcd has such an error.
    Settings(String),
    /// A file cannot be read or written.
    File {
        /// Its path.
        path: PathBuf,
        /// The reason.
        error: io::Error,
    },
    /// A file's contents are invalid.
    Content {
        /// Its path.
        path: PathBuf,
        /// What is wrong with it.
        what: String,
    },
}

impl Error {
    pub(crate) fn file(path: &Path, error: io::Error) -> Error {
        Error::File { path: path.to_owned(), error }
    }

    pub(crate) fn content(path: &Path, what: impl fmt::Display) -> Error {
        Error::Content { path: path.to_owned(), what: what.to_string() }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Settings(message) => f.write_str(message),
            Error::File { path, error } => write!(f, "open {}: {error}", path.display()),
            Error::Content { path, what } => write!(f, "{}: {what}", path.display()),
        }
    }
}

impl std::error::Error for Error {}
