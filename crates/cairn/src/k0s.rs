//! k0s treats a machine as a member if `member/snap/db` exists, and otherwise tries to join the cluster again at each start.
//!
//! Under k0s, Cairn therefore creates that file, empty. Elsewhere it does not: a script that copies the file as a backup
//! has to fail, not store nothing.

use std::fs::{File, OpenOptions};
use std::path::Path;

/// k0s sets this variable for the processes that it supervises.
const SUPERVISED: &str = "_K0S_MANAGED";

/// Creates the marker in the directory of snapshots, if k0s has started this process.
pub(crate) fn leave_marker(snapshots: &Path) {
    if std::env::var_os(SUPERVISED).is_none() {
        return;
    }
    let path = snapshots.join("db");
    let created = OpenOptions::new().create(true).append(true).open(&path);
    if let Err(error) = created.and_then(|_| File::open(snapshots)?.sync_all()) {
        tracing::warn!(path = %path.display(), %error, "cannot create the file by which k0s recognizes a \
            member; until it exists, k0s tries to join the cluster again at each start");
    }
}
