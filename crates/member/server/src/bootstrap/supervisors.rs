//! Recognizes the data directories of RKE2 and Gardener. These *supervisors* start etcd and also parse its
//! database file, which a conversion removes.
//!
//! After a conversion, a supervisor fails only at its own next start, long after the switch to Cairn seemed
//! to work. A supervisor runs outside the member's container, so the member can recognize it only by the path
//! of the data directory.

use std::path::Path;

use datadir::{DataDir, Fact, Replacement};

use super::StartError;

/// For each supervisor: the suffix of its data directory, its name with what goes wrong, and the time at
/// which the operator must export the data to etcd's format.
const SUPERVISORS: [(&str, &str, &str); 2] = [
    (
        "server/db/etcd",
        "RKE2, which does not start without etcd's member/snap/db",
        "Before each start of RKE2, also after a reboot",
    ),
    (
        "data/new.etcd",
        "Gardener, whose etcd-backup-restore DELETES a directory without etcd's member/snap/db",
        "Before it runs again",
    ),
];

fn find(data_dir: &Path) -> Option<(&'static str, &'static str, &'static str)> {
    let resolved = data_dir.canonicalize().unwrap_or_default();
    SUPERVISORS.into_iter().find(|(end, ..)| data_dir.ends_with(end) || resolved.ends_with(end))
}

/// The warning that is logged at every start if `data_dir` belongs to a supervisor.
pub fn supervisor_warning(data_dir: &Path) -> Option<String> {
    let (_, supervisor, when) = find(data_dir)?;
    Some(format!(
        "this looks like the data directory of {supervisor}. {when}, stop this member and run `cairn migrate export --in-place`"
    ))
}

/// Refuses to convert a supervisor's data directory, unless the operator has allowed that with a marker file,
/// or has exported the directory before.
pub(super) fn check_consent(dir: &DataDir) -> Result<(), StartError> {
    let Some((_, supervisor, _)) = find(dir.root()) else { return Ok(()) };
    // Earlier releases wrote no marker file at an export. So the old member directory that an export sets
    // aside (`kept`) counts as consent too.
    if dir.state()?.deployment.allows_conversion || dir.kept(&Replacement::ToEtcd).member.exists() {
        return Ok(());
    }
    let why = format!(
        "this looks like the data directory of {supervisor}, so Cairn does not convert it. Nothing has been changed, \
         and etcd can start on it. To convert it anyway, read 'RKE2 and Gardener' in docs/migrate-from-etcd.md, \
         run `touch {}`, and start again",
        tty::shell::path(&dir.path_of(Fact::AllowsConversion))
    );
    Err(StartError::NotOurs(dir.root().to_owned(), why))
}
