//! Refuses a member that has lost its WAL or its database. That is damage like any other: the member has made promises that it
//! cannot keep, so it is repaired or replaced, and never starts under its ID with what is left.

use std::panic::{AssertUnwindSafe, catch_unwind};

use backend::{Backend, Options, Storage};
use datadir::StateFile;
use wal::{Disk as _, RealDisk, WalError};

use super::StartError;
use crate::config::Config;

const ADVICE: &str = "If a disk is not mounted, or --data-dir or --wal-dir is wrong, correct that. Otherwise this member cannot run \
                      under its ID again, and emptying its directories can lose acknowledged writes. In a cluster of three or \
                      more, start all members with --auto-repair; or run `etcdctl member remove` and `etcdctl member add` at \
                      another member, and only then empty its directories. If it is the only member, restore a backup";

const REPLICA_ADVICE: &str = "If a disk is not mounted, or --data-dir or --wal-dir is wrong, correct that. Otherwise start this \
                              replica with empty directories";

impl Config {
    /// True if a member has run in this data directory, and its WAL is missing.
    pub fn has_lost_wal(&self) -> bool {
        let has_applied = || {
            let open = || Backend::open(Storage::File(self.backend_path()), Options::default());
            // The start reports why a database cannot be opened.
            catch_unwind(AssertUnwindSafe(|| open().is_ok_and(|store| store.consistent().index > 0)))
                .unwrap_or(false)
        };
        !self.holds_member()
            && (self.dir().has(StateFile::DirectoryIds).unwrap_or(false)
                || self.backend_path().exists() && has_applied())
    }
}

/// Checks that the member has both its WAL and its database, or neither.
pub(super) fn check(config: &Config) -> Result<(), StartError> {
    let (wal_dir, database) = (config.wal_dir(), config.backend_path());
    let advice = if crate::is_replica(config) { REPLICA_ADVICE } else { ADVICE };
    if config.has_lost_wal() {
        let what = format!(
            "it holds no write-ahead log, but a member has run in {}. {advice}",
            config.data_dir.display()
        );
        return Err(StartError::Damaged(wal_dir, what));
    }
    if !config.holds_member()
        || database.try_exists().map_err(|error| StartError::Io(database.clone(), error))?
    {
        return Ok(());
    }
    // A repair must not move the WAL of another member that runs.
    if RealDisk.lock(&wal_dir).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock) {
        return Err(StartError::Wal(WalError::Locked(wal_dir)));
    }
    let what = format!("it holds a write-ahead log, but no {}. {advice}", database.display());
    Err(StartError::Damaged(wal_dir, what))
}
