//! Maintains `member/snap/db`, the path of etcd's database, as a [hard link](DbHardLink) to Cairn's database.
//! Scripts and runbooks for etcd test, delete or replace that file, and a start must respect what they have
//! done. [`migrate::etcd_folders`] has the cases.
//!
//! The link exists if scripts for etcd may manage the member: the member was converted from etcd, was started
//! or restored by a binary with one of etcd's names, or already has such a file. Other members have no link,
//! so that earlier releases can open their directories.

use datadir::{DbHardLink, MemberState};
use migrate::etcd_folders;

use super::{StartError, file_time};
use crate::config::Config;

/// Creates or repairs the hard link, if the member needs one. `found_at_path` is what was at that path before
/// the database was opened. A failure is only logged, since a member can run without the link.
pub(super) fn keep(config: &Config, state: &MemberState, found_at_path: DbHardLink) {
    let dir = config.dir();
    let is_wanted = found_at_path != DbHardLink::Missing
        || config.is_named_etcd
        || state.deployment.has_db_hard_link
        // A conversion has left a directory with etcd's old files.
        || dir.converted().is_ok_and(|kept| !kept.is_empty());
    // A foreign file is one that Cairn has not written. The link replaces such a file only if the file is the
    // database of an etcd that has never applied an entry (`is_unused`).
    if !is_wanted || found_at_path == DbHardLink::Foreign && !migrate::is_unused(&dir) {
        return;
    }
    let link = || {
        if found_at_path == DbHardLink::OtherDatabase {
            let kept = dir.set_db_hard_link_aside(&backup::unix_time().to_string())?;
            tracing::warn!(
                path = %kept.display(),
                "member/snap/db was a copy that differs from this member's database, and was moved aside. \
                 Delete the copy, or restore it with `cairn snapshot restore`"
            );
        }
        dir.create_db_hard_link()
    };
    if let Err(error) = link() {
        tracing::warn!(
            %error,
            "cannot link member/snap/db to the database; a start script that looks for that file will take this \
             member for empty, and may remove it from its cluster"
        );
    }
}

/// If a script has emptied `member/snap` and `member/wal`, the member must start without data. This moves its
/// database aside for that.
pub(crate) fn empty(config: &Config) -> Result<(), StartError> {
    let kept = etcd_folders::empty(&config.dir(), &file_time(backup::unix_time()))?;
    tracing::warn!(
        path = %kept.display(),
        "member/snap and the write-ahead log were emptied, so this member starts without data. Its previous \
         database was moved aside; delete it when you no longer need it"
    );
    Ok(())
}

/// Lets a member continue with the copy that was put in place of its `member/snap` and `member/wal`.
pub(crate) fn adopt_copy(config: &Config) -> Result<(), StartError> {
    match etcd_folders::adopt_copy(&config.dir(), &file_time(backup::unix_time()))? {
        Some(kept) => tracing::warn!(
            path = %kept.display(),
            "member/snap and the write-ahead log were replaced by a copy, so this member starts with that \
             copy. Its previous database was moved aside; delete it when you no longer need it"
        ),
        None => tracing::info!("found this member's database at member/snap/db"),
    }
    Ok(())
}
