//! The record that this process was refused as a copy of a running member, which keeps it silent across restarts.
//!
//! The file `member/refused-as-copy` exists until a peer connects to this process at the member's peer URL.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::config::Config;

fn path(config: &Config) -> PathBuf {
    config.data_dir.join("member").join("refused-as-copy")
}

/// True if an earlier process with this data directory was refused.
pub(super) fn resume(config: &Config) -> io::Result<bool> {
    let is_copy = path(config).try_exists()?;
    if is_copy {
        log_refusal();
    }
    Ok(is_copy)
}

/// Creates or removes the record.
pub(super) fn record(config: &Config, is_copy: bool) {
    match is_copy {
        true => log_refusal(),
        false => {
            tracing::info!("a peer has connected at the member's peer URL; this process takes part again")
        }
    }
    if let Err(error) = set_record(&path(config), is_copy) {
        tracing::warn!(path = %path(config).display(), %error, "cannot create or remove the file");
    }
}

/// Creates or removes an empty file durably.
pub(super) fn set_record(path: &Path, exists: bool) -> io::Result<()> {
    if exists {
        File::create(path)?.sync_all()?;
    } else {
        fs::remove_file(path)?;
    }
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

fn log_refusal() {
    tracing::warn!(
        reason = "another process with this member ID was running at the member's peer URL",
        advice = "stop this process if its data directory is a copy; if the member has moved here, run `etcdctl member update`",
        "this process takes no part in the cluster until a peer connects to it"
    );
}
