//! Explains why a process cannot run with its data directory.
//!
//! A lost WAL or database counts as damage. The member has given votes and acknowledgments that it no longer
//! has on disk. So it is repaired or replaced, and never starts under its ID with the remaining files.

use controllers::start::Mismatch;
use datadir::{Action, DataDir, Denied, Kind};
use wal::WalError;

use super::StartError;
use crate::config::Config;

const ADVICE: &str = "First check that the disks are mounted, and that --data-dir and --wal-dir are correct. \
    If the files are lost, this member cannot run under its ID again. Do not just empty its directories, \
    which can lose acknowledged writes. With three or more members, start all members with --auto-repair; or \
    run `cairn member remove` and `cairn member add` against another member, and only then empty this \
    member's directories. In a single-member cluster, restore a backup";

const REPLICA_ADVICE: &str = "First check that the disks are mounted, and that --data-dir and --wal-dir are \
    correct. If the files are lost, start this replica with empty directories";

const MEMBERS_DIRECTORY: &str = "this is the data directory of a member, so it cannot be used with \
    --replica-of: it may hold writes that the replica's sources lack. Nothing was changed. To run the \
    member, remove --replica-of. To run a replica, move the directory away, or use another --data-dir (and \
    --wal-dir, if it is set)";

const REPLICAS_DIRECTORY: &str = "this is the data directory of a replica, not of a member. To run the \
    replica, start it with --replica-of and without --force-new-cluster. `cairn replica promote` can then \
    turn it into a new cluster, even while its sources are down. To make it a member of the cluster that it \
    copies, start it with --join";

/// The error of a refused start.
pub(crate) fn explain(config: &Config, mismatch: Mismatch, is_member: bool) -> StartError {
    let wal_dir = config.wal_dir();
    let advice = if is_member { ADVICE } else { REPLICA_ADVICE };
    let not_ours = |what: &str| StartError::NotOurs(config.data_dir.clone(), what.to_owned());
    let is_locked = || {
        config.dir().disk().lock(&wal_dir).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
    };
    match mismatch {
        Mismatch::MembersDirectory => not_ours(MEMBERS_DIRECTORY),
        Mismatch::ReplicasDirectory => not_ours(REPLICAS_DIRECTORY),
        Mismatch::EtcdsDirectory => not_ours(&format!(
            "this data directory belongs to etcd (its database is {}), and --no-takeover forbids converting \
             it. Remove --no-takeover to convert it, or use another --data-dir",
            config.dir().etcd_database().display()
        )),
        Mismatch::LostWal => {
            let what = format!(
                "this directory holds no write-ahead log, although a member has already run in {}. {advice}. \
                 {}",
                config.data_dir.display(),
                migrate::rescue_advice(&config.dir())
            );
            StartError::Damaged(wal_dir, what)
        }
        Mismatch::UnfinishedRestore => StartError::Cluster(format!(
            "a restore to {} is still running or was interrupted. Wait for the restore to finish, or run it \
             again. To start without the restored data, remove {}",
            config.data_dir.display(),
            config.dir().unfinished_restore().unwrap_or_default().display()
        )),
        // The WAL is locked, so it belongs to another running member. The missing database must then not
        // count as damage, or a repair would move that WAL away.
        Mismatch::LostDatabase if is_locked() => StartError::Wal(WalError::Locked(wal_dir)),
        Mismatch::LostDatabase => {
            let what = format!(
                "this directory holds a write-ahead log, but the database {} is missing. {advice}",
                config.backend_path().display()
            );
            StartError::Damaged(wal_dir, what)
        }
    }
}

/// The error for a start that the condition of the data directory (`denied.condition`) does not permit.
pub(crate) fn denied(dir: &DataDir, denied: &Denied) -> StartError {
    let why = denied.explain(dir);
    // A condition that a repair can resolve counts as damage.
    match denied.condition.allows(Action::Repair) {
        true => StartError::Damaged(why.path.clone(), why.to_string()),
        false => StartError::NotOurs(why.path.clone(), why.to_string()),
    }
}

/// Refuses a file in place of the data directory.
pub(crate) fn check_is_directory(dir: &DataDir) -> Result<(), StartError> {
    let fs = dir.file_system();
    if matches!(fs.resolve(dir.root()).and_then(|root| fs.kind(&root)), Ok(Kind::File(_))) {
        let what = "the data directory path exists, but is not a directory".to_owned();
        return Err(StartError::NotOurs(dir.root().to_owned(), what));
    }
    Ok(())
}

/// Refuses a directory with two databases, or whose database was overwritten, and leaves it unchanged.
pub(crate) fn check_is_ours(dir: &DataDir) -> Result<(), StartError> {
    let bolt = dir.etcd_database();
    // Cairn keeps a hard link to its own database at the path of etcd's database. If that file now has etcd's
    // format, a copy to the path has overwritten Cairn's database.
    if dir.has_db_hard_link() && migrate::is_etcds(dir) {
        let what = format!(
            "a snapshot was copied to {0}, which is a second name of this member's database, and has overwritten \
             that database. To use the snapshot, run `cairn snapshot restore {1} --data-dir NEW`, and start on \
             that directory. To get the data from the other members instead, replace this member",
            bolt.display(),
            tty::shell::path(&bolt)
        );
        return Err(StartError::NotOurs(dir.root().to_owned(), what));
    }
    // An etcd database that has never applied an entry holds no data, and is ignored.
    if dir.has_etcd_database() && dir.has_database() && !migrate::is_unused(dir) {
        let what = format!(
            "this data directory holds both Cairn's database and an etcd database, {}. If etcd has run here \
             after Cairn, stop etcd, run `cairn migrate export --in-place --data-dir {}`, which keeps the \
             writes of both, and start again. If you copied the etcd database here from a restore, move it \
             away; then start on the restored directory, or restore the backup into an empty directory",
            bolt.display(),
            tty::shell::path(dir.root())
        );
        return Err(StartError::NotOurs(dir.root().to_owned(), what));
    }
    Ok(())
}
