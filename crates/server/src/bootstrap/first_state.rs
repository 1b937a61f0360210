//! The state with which a member's log began: a restored one, or the empty state of a new cluster.
//!
//! A restore keeps the IDs of the cluster and its members, so these do not tell a restored member from one that still has its
//! data from before. Members whose first states differ exchange neither log entries nor hashes. A member that was added later,
//! taken over from etcd or created by an earlier release has no known first state, and is accepted by all.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// An empty file in the directory of a member that has created its cluster together with others.
const FILE: &str = "began-empty";

/// The first state of such a member. Restored states are hexadecimal digests.
const EMPTY: &str = "empty";

/// Records at a member's first start whether it is one of several that create a cluster.
pub(super) fn record(member_dir: &Path, is_founder: bool) -> io::Result<()> {
    let path = member_dir.join(FILE);
    match (is_founder, path.try_exists()?) {
        (true, false) => drop(File::create(path)?),
        (false, true) => fs::remove_file(path)?,
        _ => return Ok(()),
    }
    File::open(member_dir)?.sync_all()
}

/// The first state of the member in `data_dir`, if it is known.
pub(crate) fn read(data_dir: &Path) -> io::Result<Option<String>> {
    let member_dir = data_dir.join("member");
    let began_empty = member_dir.join(FILE).try_exists()?;
    Ok(backup::Origin::read(&member_dir)?.state.or_else(|| began_empty.then(|| EMPTY.to_owned())))
}
