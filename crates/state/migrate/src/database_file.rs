//! Checks, before a restore from a member's raw database file, that the file lacks no writes that are only in
//! the member's WAL.

use std::fs;
use std::path::{Path, PathBuf};

use datadir::DataDir;
use raft::{Entry, EntryKind, Index};

use crate::error::Error;
use crate::etcd::DatabaseInfo;
use crate::log;

/// The maximum number of symbolic links to follow, as in the kernel.
const LINKS: usize = 40;

/// Checks that a member's database lacks no entry of the member's log, which is beside the database or in
/// `wal_dir`. Without `wal_dir`, a file outside of a member's directory is a copy and is accepted.
///
/// # Errors
/// Entries are missing, the log is missing or damaged, or the member is running.
pub fn check_complete(file: &Path, wal_dir: Option<&Path>) -> Result<(), Error> {
    let member = member_of(file);
    let log = match (wal_dir, &member) {
        (Some(dir), _) => dir.to_owned(),
        (None, Some(member)) => member.join("wal"),
        (None, None) => return Ok(()),
    };
    // The advice for restoring without this check: a copy outside of the member's directory is accepted.
    let copy = format!("copy the database with `cp {} copy.db` and restore the copy", tty::shell::path(file));
    // `file` is passed as the data directory only as a placeholder: `dirs` is used only for its WAL directory
    // and its file system.
    let dirs = DataDir::new(file, Some(&log));
    if !dirs.has_wal() {
        let why = format!(
            "no WAL was found here, and without it {} may lack the last acknowledged writes. If etcd ran \
             with --wal-dir, pass that directory as --etcd-wal-dir. If the WAL is lost, {copy}",
            file.display()
        );
        return Err(Error::refused(&log, why));
    }
    // The restore reports a damaged database in more detail.
    let Ok(info) = DatabaseInfo::read(&dirs, file) else { return Ok(()) };
    let recovered = match log::read(&dirs, Index(info.index)).map_err(Error::from) {
        Ok((_, recovered)) => recovered,
        Err(Error::InUse(_)) => return Err(Error::InUse(file.to_owned())),
        Err(error) => {
            let why = format!(
                "{error}. The writes that are in this WAL but not in {} cannot be recovered. To restore \
                 without them, {copy}",
                file.display()
            );
            return Err(Error::refused(&log, why));
        }
    };
    let Some(missing) = lacking(&recovered, &log) else { return Ok(()) };
    let start = member.as_deref().and_then(Path::parent).map(|data_dir| {
        let log = wal_dir.map(|dir| format!(" --wal-dir {}", tty::shell::path(dir))).unwrap_or_default();
        format!(
            "run `cairn --data-dir {}{log}`, which converts the data directory including its WAL, or ",
            tty::shell::path(data_dir)
        )
    });
    let start = start.unwrap_or_default();
    let why = format!(
        "this database lacks {missing}. To avoid losing data, {start}start etcd on the data directory once \
         more, stop it with SIGTERM, and retry"
    );
    Err(Error::refused(file, why))
}

/// Describes what the WAL in `dir` has that its database lacks, if anything.
pub(crate) fn lacking(recovered: &wal::Recovered, dir: &Path) -> Option<String> {
    let is_request = |entry: &&Entry| entry.kind == EntryKind::Normal && !entry.data.is_empty();
    match (&recovered.install, recovered.entries.iter().filter(is_request).count()) {
        (Some(meta), _) => {
            Some(format!("the snapshot at index {} that the member has received from the leader", meta.index))
        }
        (None, 0) => None,
        (None, requests) => Some(format!(
            "{requests} requests that are only in the WAL {}, and may have been acknowledged",
            dir.display()
        )),
    }
}

/// The directory of the member to which a database belongs, even if `file` is a link to it.
pub(crate) fn member_of(file: &Path) -> Option<PathBuf> {
    let owning_member = |name: &PathBuf| {
        let above = name.parent()?;
        let member = if above.ends_with("snap") { above.parent()? } else { above };
        let dir = DataDir::new(member.parent()?, None).with_member(member.to_owned());
        // The directory is a member's if it has a WAL, or has the usual name.
        let is_member_dir = dir.has_wal() || member.file_name()? == "member";
        ([dir.etcd_database(), dir.database()].contains(name) && is_member_dir).then(|| member.to_owned())
    };
    names(file).iter().find_map(owning_member)
}

/// All absolute paths under which a file is reached. The chain of symbolic links from `file` is followed, and
/// each path in it is listed twice: with the links in its parent directory resolved, and as it is.
fn names(file: &Path) -> Vec<PathBuf> {
    let mut names = Vec::new();
    let mut next = Some(file.to_owned());
    for _ in 0..LINKS {
        let Some(Ok(name)) = next.take().map(std::path::absolute) else { break };
        let (Some(dir), Some(last)) = (name.parent(), name.file_name()) else { break };
        next = fs::read_link(&name).ok().map(|to| dir.join(to));
        names.extend(fs::canonicalize(dir).map(|dir| dir.join(last)));
        names.push(name);
    }
    names
}
