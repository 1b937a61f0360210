//! Why a backup cannot be made, found or restored.

use std::fmt;

/// An error of this crate, in words for operators.
#[derive(Debug)]
pub enum Error {
    /// The URL or another setting is wrong.
    Settings(String),
    /// A request to the bucket or the directory has failed.
    Store {
        /// The operation that has failed, such as `read`.
        what: &'static str,
        /// The name of the object or folder.
        name: String,
        /// The cause.
        cause: object_store::Error,
    },
    /// An object does not match its manifest.
    Damaged {
        /// The name of the object.
        name: String,
        /// What is wrong.
        why: String,
    },
    /// An object is encrypted, and none of the given keys decrypts it.
    Key(String),
    /// The location is not the one that the cluster has recorded, so it is not written, and its contents are
    /// not trusted.
    Away(String),
    /// Several timelines of the cluster match the request. The message lists them.
    Ambiguous(String),
    /// No backup has the requested state.
    NotCovered(String),
    /// An operation on the cluster or on this machine has failed, such as writing a local file.
    Local(String),
    /// A job was not run, because it does not fit into the memory or on the disk. The backups may be intact.
    Skipped(String),
}

impl Error {
    pub(crate) fn store(what: &'static str, name: &str) -> impl FnOnce(object_store::Error) -> Error {
        let name = name.to_owned();
        move |cause| Error::Store { what, name, cause }
    }

    pub(crate) fn damaged(name: &str, why: impl fmt::Display) -> Error {
        Error::Damaged { name: name.to_owned(), why: why.to_string() }
    }

    /// An [`Error::Local`] with the message of `error`.
    pub fn local(error: impl fmt::Display) -> Error {
        Error::Local(error.to_string())
    }

    /// The object that is damaged or missing.
    pub fn object(&self) -> Option<&str> {
        match self {
            Error::Damaged { name, .. } => Some(name),
            Error::Store { cause: object_store::Error::NotFound { .. }, name, .. } => Some(name),
            _ => None,
        }
    }

    /// The name of the object, if the bucket has moved it to an archival storage class, from which it must be
    /// restored before it can be read.
    pub(crate) fn archived(&self) -> Option<&str> {
        // The error codes of S3 and Azure. `object_store` has them only in its messages.
        const CODES: [&str; 3] = ["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"];
        let Error::Store { name, cause, .. } = self else { return None };
        let message = cause.to_string();
        CODES.iter().any(|code| message.contains(code)).then_some(name)
    }

    /// True if the object is not there.
    pub fn is_missing(&self) -> bool {
        matches!(self, Error::Store { cause: object_store::Error::NotFound { .. }, .. })
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Settings(why) | Error::NotCovered(why) | Error::Local(why) => f.write_str(why),
            Error::Key(why) | Error::Away(why) | Error::Ambiguous(why) | Error::Skipped(why) => {
                f.write_str(why)
            }
            Error::Store { what, name, cause } => write!(f, "cannot {what} {name}: {cause}"),
            Error::Damaged { name, why } => write!(f, "{name} is damaged: {why}"),
        }
    }
}

impl std::error::Error for Error {}
