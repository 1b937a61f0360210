//! Directories for unfinished files, under names that nothing else has.

use std::fs::{self, DirEntry, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::process::geteuid;

use super::cleanup::{self, Unfinished};

/// The prefix of all names of `tempfile`. What a killed command or a profile leaves in a data directory does not stop a restore.
pub const PREFIX: &str = ".tmp";

/// A private directory. It is removed when dropped, on a signal, or else when the next one is created beside it.
pub struct Scratch {
    /// Closed first, since NFS cannot remove a directory with an open file.
    _lock: File,
    dir: Unfinished,
}

impl Scratch {
    /// Creates one in `parent`.
    ///
    /// # Errors
    /// `parent` is missing or not writable.
    pub fn within(parent: &Path) -> io::Result<Scratch> {
        cleanup::on_signals()?;
        let prefix = format!("{PREFIX}-cairn-");
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(&prefix)
                && is_abandoned(&entry).unwrap_or(false)
            {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        let private = Permissions::from_mode(0o700);
        let dir = tempfile::Builder::new().prefix(&prefix).permissions(private).tempdir_in(parent)?;
        let dir = Unfinished::new(dir.keep());
        // The file gets its name once it is locked. Without that name, a directory never counts as abandoned.
        let unlocked = dir.path().join("unlocked");
        let lock = File::create(&unlocked)?;
        if lock.try_lock().is_ok() {
            fs::rename(unlocked, dir.path().join("lock"))?;
        }
        Ok(Scratch { _lock: lock, dir })
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Whether a [`Scratch`] is this user's, and its process has ended.
fn is_abandoned(entry: &DirEntry) -> io::Result<bool> {
    let found = entry.metadata()?;
    let is_own = found.is_dir() && found.uid() == geteuid().as_raw();
    Ok(is_own && File::options().write(true).open(entry.path().join("lock"))?.try_lock().is_ok())
}
