//! Errors of the log.

use std::fmt;
use std::io;
use std::path::PathBuf;

use crate::disk::is_temporary;

/// A failure of the log. The member stops, unless the failure is temporary ([`WalError::is_temporary`]).
#[derive(Debug)]
pub enum WalError {
    /// A call to the disk failed. Unless the failure is temporary, the log refuses all later calls with
    /// [`WalError::Poisoned`], because the state of the disk is unknown.
    Io {
        /// The failed operation, as a verb: "write", "sync", "rename".
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// An earlier call failed, with this text; nothing is written after that.
    Poisoned(String),
    /// Another process has this log open.
    Locked(PathBuf),
    /// There is no log in this directory.
    Missing(PathBuf),
    /// `create` found a log in this directory.
    Exists(PathBuf),
    /// The log is damaged in a way that a power loss cannot cause. It was not changed.
    Damaged {
        /// The segment that holds the damage.
        file: PathBuf,
        /// The offset of the first bad record, in bytes.
        offset: u64,
        /// The kind of damage.
        reason: String,
    },
    /// Segments with entries that the caller needs are missing.
    Gap {
        /// The directory that was searched.
        dir: PathBuf,
        /// What is missing.
        reason: String,
    },
}

impl WalError {
    /// True if records that were written cannot be read any more: they are corrupt, or their file is
    /// truncated or missing.
    pub fn is_damage(&self) -> bool {
        matches!(self, WalError::Damaged { .. } | WalError::Gap { .. })
    }

    /// True if a file could not be opened or created for lack of descriptors or space. Nothing was written,
    /// and a later try may succeed.
    pub fn is_temporary(&self) -> bool {
        matches!(self, WalError::Io { doing: "open" | "create" | "lock", source, .. } if is_temporary(source))
    }
}

impl fmt::Display for WalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WalError::Io { doing, path, source } => {
                write!(f, "wal: cannot {doing} {}: {source}", path.display())
            }
            WalError::Poisoned(earlier) => {
                write!(f, "wal: no more writes are accepted after an earlier failure: {earlier}")
            }
            WalError::Locked(dir) => write!(f, "wal: {} is in use by another process", dir.display()),
            WalError::Missing(dir) => write!(f, "wal: {} contains no WAL files", dir.display()),
            WalError::Exists(dir) => {
                write!(f, "wal: cannot create a WAL in {}: the directory already contains one", dir.display())
            }
            WalError::Damaged { file, offset, reason } => write!(
                f,
                "wal: {} is damaged at byte {offset}: {reason}. Nothing was changed. Cairn does not \
                 truncate the WAL, because the entries after that point may have been acknowledged. Copy \
                 the data directory and check the disk. Then remove this member from its cluster, and add \
                 it again with an empty data directory. If it is the only member, restore a snapshot",
                file.display()
            ),
            WalError::Gap { dir, reason } => write!(
                f,
                "wal: {} lacks entries that the database needs: {reason}. Nothing was changed. Put the \
                 missing WAL files back, or remove this member from its cluster and add it again with an \
                 empty data directory. If it is the only member and the files are lost, restore a snapshot",
                dir.display()
            ),
        }
    }
}

impl std::error::Error for WalError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            WalError::Io { source, .. } => Some(source),
            _ => None,
        }
    }
}
