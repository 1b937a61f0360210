//! Temporary directories for unfinished files, with unique names.

use std::fs::{self, DirEntry, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::process::geteuid;

use super::cleanup::{self, Unfinished};

/// The prefix of all names that `tempfile` creates. A restore ignores entries with this prefix, which a
/// killed command or a profiler can leave in a data directory.
pub const PREFIX: &str = ".tmp";

/// A private temporary directory. It is removed when dropped or on a signal. After a crash, it is removed
/// when the next one is created in the same parent.
pub struct Scratch {
    /// The lock that shows that the directory is in use. This field is dropped first, since NFS cannot remove
    /// a directory with an open file.
    _lock: File,
    /// The guard that removes the directory.
    dir: Unfinished,
}

impl Scratch {
    /// Creates a directory in `parent`, and removes the abandoned ones there.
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
        // The file is named `lock` only once it is locked. A directory without a file `lock` never counts as
        // abandoned, so no other process removes it meanwhile.
        let unlocked = dir.path().join("unlocked");
        let lock = File::create(&unlocked)?;
        if lock.try_lock().is_ok() {
            fs::rename(unlocked, dir.path().join("lock"))?;
        }
        Ok(Scratch { _lock: lock, dir })
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Whether a [`Scratch`] directory belongs to this user, and the process that created it has exited.
fn is_abandoned(entry: &DirEntry) -> io::Result<bool> {
    let found = entry.metadata()?;
    let is_own = found.is_dir() && found.uid() == geteuid().as_raw();
    Ok(is_own && File::options().write(true).open(entry.path().join("lock"))?.try_lock().is_ok())
}
