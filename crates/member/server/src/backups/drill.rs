//! The restore drill: a test restore of the newest backup. It uses only the memory and the disk space that
//! clients do not need.

use std::fs::{self, File};
use std::path::Path;

use api::key_range::KeyRange;
use backup::{Archive, Budget, Error, Route};
use tokio::runtime::Handle;

use crate::jobs::{Job, Needs, check_room, check_start};
use crate::member::Member;

/// While the drill runs, it repeatedly checks that this many bytes of disk space are still available.
const DISK_STEP: u64 = 16 << 20;

/// Restores `route` into a temporary directory beside the member's data, and compares the hash of the
/// restored store with that of the member's store. Blocks the calling thread.
///
/// # Errors
/// [`Error::Skipped`] if memory or disk space is short, at the beginning or later. Any other error means that
/// the restore has failed.
pub(crate) fn run(member: &Member, archive: &Archive, route: &Route, runtime: &Handle) -> Result<(), Error> {
    let _paced = member.backend().give_way();
    let result = restore(member, archive, route, runtime);
    match &result {
        Err(Error::Skipped(reason)) => member.jobs().skip(Job::Drill, reason.clone()),
        Ok(()) => member.jobs().completed(Job::Drill),
        // The drill has run and failed, so `not_due` clears an earlier report that it was skipped. The caller
        // reports the failure.
        Err(_) => member.jobs().not_due(Job::Drill),
    }
    result
}

fn restore(member: &Member, archive: &Archive, route: &Route, runtime: &Handle) -> Result<(), Error> {
    check_start(member, Job::Drill, needs(member, route)).map_err(Error::Skipped)?;
    let dir = member.config().dir().drill();
    fs::create_dir_all(&dir).map_err(|error| Error::Local(format!("{}: {error}", dir.display())))?;
    // The restore calls this check repeatedly, with the memory that it needs, and stops if the check fails.
    let check = |memory| check_room(member, Needs { memory, disk: DISK_STEP });
    let expected = controllers::backups::expected_hash(member.store(), route);
    let restored = runtime.block_on(backup::replay_for_drill(archive, route, &dir, Budget::Shared(&check)));
    remove(&dir);
    controllers::backups::check_drill(expected, route, &restored?)
}

/// Estimates the memory and the disk space of a drill from the member's own state, which is about what the
/// drill restores.
fn needs(member: &Member, route: &Route) -> Needs {
    let versions = member.store().sizes(&KeyRange::all()).versions as usize;
    let leases = member.lessor().lock().len();
    // The restored store starts at the size of the full backup, and reaches that of the member's store. The
    // initial size gets a margin of 25%, and the final size one of 50%.
    let initial_bytes = (route.full.size / 4).saturating_mul(5);
    let final_bytes = member.backend().size_in_use() / 2 * 3;
    Needs {
        memory: backup::drill_memory(route, versions, leases),
        disk: initial_bytes.max(final_bytes).max(DISK_STEP),
    }
}

/// Removes the drill's files, and frees their space in steps. Files that cannot be removed now are removed at
/// the member's next start.
fn remove(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if let Ok(file) = File::options().write(true).open(entry.path()) {
            let _ = fs::remove_file(entry.path()).and_then(|()| backend::pace::free_space(&file));
        }
    }
    let _ = fs::remove_dir_all(dir);
}
