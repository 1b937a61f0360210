//! The memory and the disk that kept history may occupy, and how far it reaches.

use std::time::Duration;

use api::cairnpb::KeptHistory;
use api::key_range::KeyRange;

use crate::compaction::free_space::{RESERVE, disk_free};
use crate::member::Member;

/// The memory of an old version in the index, without the name of a deleted key.
const VERSION_BYTES: u64 = 128;

/// See [`duties::CompactionHost::shortage`]. Old versions may have a quarter of the memory limit, or a thirty-second while the process
/// is near it. The disk must have room for a copy of the store.
pub(crate) fn shortage(member: &Member) -> Option<&'static str> {
    let sizes = member.store().sizes(&KeyRange::all());
    let memory = (sizes.old_versions() * VERSION_BYTES + sizes.deleted_bytes) as usize;
    let parts = if member.memory().budget().is_short() { 32 } else { 4 };
    if member.memory().limit().is_some_and(|limit| memory > limit / parts) {
        return Some("has no more room for it within its --memory-limit");
    }
    let needed = member.backend().size_in_use() / 4 * 5 + RESERVE;
    disk_free(member).filter(|free| *free < needed).map(|_| "has little free space on its disk")
}

/// Describes the kept history, if this member asks for some or the cluster has some.
pub fn kept_history(member: &Member) -> Option<KeptHistory> {
    let (cluster, store, asked) = (member.cluster(), member.store(), member.config().keep_history);
    let (tenancy, compacted) = (&cluster.tenancy, store.compact_revision());
    if asked.is_zero() && !tenancy.has_floors(store) {
        return None;
    }
    let seconds = |time: Duration| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let oldest_time = if compacted > 0 { member.moments().written(compacted) } else { None };
    let (kept, cut) = (seconds(tenancy.keep_history()), tenancy.reason_of_cut(store));
    let is_short = oldest_time.map_or(cut.is_some(), |oldest| backup::unix_time() - oldest < kept);
    let shortfall = match (member.compaction.progress.obstacle(), cut) {
        (Some(obstacle), _) if asked > tenancy.keep_history() => obstacle.to_string(),
        (_, Some(reason)) if is_short => reason.to_owned(),
        (_, None) if is_short => {
            "older versions were compacted before this --keep-history was set, or with --physical".to_owned()
        }
        _ => String::new(),
    };
    Some(KeptHistory {
        seconds: kept,
        asked_seconds: seconds(asked),
        floor: tenancy.floor(store, "").max(0),
        oldest_time: oldest_time.unwrap_or(0),
        shortfall,
    })
}
