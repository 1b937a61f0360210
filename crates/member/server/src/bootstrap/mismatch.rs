//! Explains why a process cannot run with its data directory.
//!
//! A lost WAL or database is damage like any other: the member has made promises that it cannot keep, so it is repaired or
//! replaced, and never starts under its ID with what is left.

use datadir::{DataDir, StateFile};
use duties::identity::outdated;
use duties::start::Mismatch;
use wal::{Disk as _, RealDisk, WalError};

use super::StartError;
use crate::config::Config;

const ADVICE: &str = "If a disk is not mounted, or --data-dir or --wal-dir is wrong, correct that. Otherwise this member cannot run \
                      under its ID again, and emptying its directories can lose acknowledged writes. In a cluster of three or \
                      more, start all members with --auto-repair; or run `cairn member remove` and `cairn member add` at \
                      another member, and only then empty its directories. If it is the only member, restore a backup";

const REPLICA_ADVICE: &str = "If a disk is not mounted, or --data-dir or --wal-dir is wrong, correct that. Otherwise start this \
                              replica with empty directories";

const MEMBERS_DIRECTORY: &str = "this is the data directory of a member, and it may have writes that the sources in --replica-of \
    lack. Nothing was changed. To run the member, remove --replica-of. To run a replica, move the directory away, or name another \
    --data-dir (and --wal-dir, if it is set)";

const REPLICAS_DIRECTORY: &str = "this is the data directory of a replica. Start it with --replica-of and without \
    --force-new-cluster; `cairn replica promote` then turns it into a cluster, also while its sources are down. To make it a member \
    of its cluster, start it with --join";

/// The error of a refused start.
pub(crate) fn explain(config: &Config, mismatch: Mismatch, is_member: bool) -> StartError {
    let wal_dir = config.wal_dir();
    let advice = if is_member { ADVICE } else { REPLICA_ADVICE };
    let not_ours = |what: &str| StartError::NotOurs(config.data_dir.clone(), what.to_owned());
    let is_locked =
        || RealDisk.lock(&wal_dir).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
    match mismatch {
        Mismatch::MembersDirectory => not_ours(MEMBERS_DIRECTORY),
        Mismatch::ReplicasDirectory => not_ours(REPLICAS_DIRECTORY),
        Mismatch::EtcdsDirectory => not_ours(&format!(
            "it belongs to etcd, whose database is {}; start without --no-takeover to go on with it",
            config.dir().etcd_database().display()
        )),
        Mismatch::LostWal => {
            let what = format!(
                "it holds no write-ahead log, but a member has run in {}. {advice}. {}",
                config.data_dir.display(),
                migrate::rescue_advice(&config.dir())
            );
            StartError::Damaged(wal_dir, what)
        }
        Mismatch::UnfinishedRestore => StartError::Cluster(format!(
            "a restore to {} is running or was interrupted. Wait for it or run it again; to start without the restored data, \
             remove {}",
            config.data_dir.display(),
            config.dir().unfinished_restore().unwrap_or_default().display()
        )),
        // A repair must not move the WAL of another member that runs.
        Mismatch::LostDatabase if is_locked() => StartError::Wal(WalError::Locked(wal_dir)),
        Mismatch::LostDatabase => {
            let what =
                format!("it holds a write-ahead log, but no {}. {advice}", config.backend_path().display());
            StartError::Damaged(wal_dir, what)
        }
    }
}

/// Refuses a directory that an earlier process has found outdated. `--force-new-cluster` accepts it.
pub(super) fn check_not_outdated(config: &Config) -> Result<(), StartError> {
    let dir = config.dir();
    let path = config.data_dir.clone();
    match dir.read_bytes(StateFile::Outdated)? {
        None => Ok(()),
        Some(_) if config.duties.force_new_cluster => Ok(dir.remove(StateFile::Outdated)?),
        Some(text) if text.is_empty() => Err(StartError::Damaged(path, outdated::reason(&dir))),
        Some(text) => Err(StartError::NotOurs(path, String::from_utf8_lossy(&text).into_owned())),
    }
}

/// Refuses a directory with two databases, or a file in its place, and leaves it unchanged.
pub(crate) fn check_is_ours(dir: &DataDir) -> Result<(), StartError> {
    if dir.root().exists() && !dir.root().is_dir() {
        let what = "it is not a directory".to_owned();
        return Err(StartError::NotOurs(dir.root().to_owned(), what));
    }
    let bolt = dir.etcd_database();
    if dir.has_etcd_database() && dir.has_database() && !migrate::is_unused(&bolt) {
        let what = format!(
            "there is a database of etcd, {}, beside Cairn's store. If etcd has run here since Cairn did, stop it, call \
             `cairn migrate export --in-place --data-dir {}`, which keeps what both have written, and start again. If \
             the file was copied here from a restore, move it away, and start on the directory that was restored, or \
             restore the backup into an empty one",
            bolt.display(),
            dir.root().display()
        );
        return Err(StartError::NotOurs(dir.root().to_owned(), what));
    }
    Ok(())
}
