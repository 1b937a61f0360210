//! Decides at each start whether the database has [a second name](backend::second_name), `member/snap/db`.
//!
//! It has one if scripts for etcd may manage the member: the member came from etcd, was started or restored under etcd's names, or has
//! such a file already. Other members have none, so that earlier releases open their directories.

use backend::second_name::Holder;
use datadir::StateFile;

use crate::config::Config;

/// Creates or restores the name, which `holder` had before the database was opened. A member can run without it.
pub(super) fn keep(config: &Config, holder: Holder) {
    let dir = config.dir();
    let is_wanted = holder != Holder::None
        || config.is_named_etcd
        || dir.has(StateFile::SecondName).unwrap_or(false)
        || dir.converted().is_ok_and(|kept| !kept.is_empty());
    let path = dir.etcd_database();
    if !is_wanted || holder == Holder::Foreign && !migrate::is_unused(&path) {
        return;
    }
    let set_aside = || {
        let kept = path.with_extension(format!("found-{}", backup::unix_time()));
        std::fs::rename(&path, &kept).map_err(|error| error.to_string())?;
        tracing::warn!(
            path = %kept.display(),
            "member/snap/db was a copy that differs from this member's database, and was moved aside. Delete \
             the copy, or restore it with `cairn snapshot restore`"
        );
        Ok(())
    };
    let is_free = if holder == Holder::OtherStore { set_aside() } else { Ok(()) };
    if let Err(error) =
        is_free.and_then(|()| migrate::give_second_name(&dir).map_err(|error| error.to_string()))
    {
        tracing::warn!(
            error,
            "cannot link member/snap/db to the database; a start script that looks for that file will take this \
             member for empty, and may remove it from its cluster"
        );
    }
}
