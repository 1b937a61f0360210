//! The temporary files of this process.

use std::path::absolute;

use ctl::scratch::Scratch;
use rustix::fs::{Access, access};

use super::error::Error;

/// Chooses the directory for all temporary files, unless `TMPDIR` is set. It is the first writable one of
/// `/tmp`, the working directory and `/dev/shm`. In a read-only container, the working directory is the
/// image's volume, and `/dev/shm` is small but always exists.
pub(crate) fn choose() {
    let is_writable = |dir: &&str| access(*dir, Access::WRITE_OK | Access::EXEC_OK).is_ok();
    if std::env::var_os("TMPDIR").is_none()
        && let Some(Ok(dir)) = ["/tmp", ".", "/dev/shm"].into_iter().find(is_writable).map(absolute)
    {
        let _ = tempfile::env::override_temp_dir(&dir);
    }
}

/// Creates a scratch directory in the directory that [`choose`] has selected.
pub(crate) fn directory() -> Result<Scratch, Error> {
    Scratch::within(&tempfile::env::temp_dir()).map_err(Error::Temporary)
}
