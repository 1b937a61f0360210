//! Kept history (`--keep-history`): checks whether the member has the memory and the disk space for it, and
//! describes how far back it reaches.

use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use api::cairnpb::KeptHistory;
use api::key_range::KeyRange;

use crate::compaction::free_space::{copy_bytes, disk_free};
use crate::jobs::DISK_RESERVE;
use crate::member::Member;

/// The memory that an old version occupies in the index. The bytes of deleted keys are counted separately.
const VERSION_BYTES: u64 = 128;

/// How long the space of a temporary file may still be occupied after its removal. It is freed in steps, and
/// some file systems report that late.
const FREEING_TIME: Duration = Duration::from_secs(60);

/// The reason why kept history must be shortened, if there is one (see
/// [`controllers::CompactionHost::shortage`]). Old versions may occupy a quarter of the memory limit, and the
/// disk must have room for a copy of the store. What requests and background jobs occupy does not count: they
/// release it soon, whereas deleted history is lost for good.
pub(crate) fn shortage(member: &Member) -> Option<&'static str> {
    let sizes = member.store().sizes(&KeyRange::all());
    let memory = (sizes.old_versions() * VERSION_BYTES + sizes.deleted_bytes) as usize;
    if member.memory().limit().is_some_and(|limit| memory > limit / 4) {
        return Some("has no more room for it within its --memory-limit");
    }
    let needed = copy_bytes(member) + DISK_RESERVE;
    // The space of temporary files counts as free. It is measured after the free space, so that a temporary
    // file that grows in between is counted twice instead of not at all, and causes no false shortage.
    let free = disk_free(member)?;
    let temporary = temporary_bytes(member);
    let temporary = member.compaction.temporary_space.lock().update(member.now(), temporary);
    (free.saturating_add(temporary) < needed).then_some("has little free space on its disk")
}

/// The disk space of a drill, of received snapshots and of copies of the store.
fn temporary_bytes(member: &Member) -> u64 {
    let dir = member.config().dir();
    let paths = [dir.drill(), dir.snapshots()].into_iter().flat_map(std::fs::read_dir).flatten().flatten();
    // After a conversion, etcd's database may remain in the directory of snapshots. That file is not
    // temporary.
    let paths = paths.map(|entry| entry.path()).filter(|path| *path != dir.etcd_database());
    paths.map(|path| allocated_bytes(&path)).sum::<u64>() + member.backend().file().temporary_bytes()
}

fn allocated_bytes(file: &Path) -> u64 {
    file.metadata().map_or(0, |metadata| metadata.blocks() * 512)
}

/// Tracks the largest measurement of the last [`FREEING_TIME`]. The queue has the time and the value of each
/// measurement that is larger than all later ones.
#[derive(Default)]
pub(super) struct RecentPeak(VecDeque<(Duration, u64)>);

impl RecentPeak {
    /// Adds a measurement, and returns the peak.
    fn update(&mut self, now: Duration, bytes: u64) -> u64 {
        self.0.retain(|&(time, earlier)| earlier > bytes && now < time + FREEING_TIME);
        self.0.push_back((now, bytes));
        self.0[0].1
    }
}

/// The tenant whose old versions occupy the most space, not counting the tenants nested in it. Returns None
/// if the keys outside all tenants occupy more.
fn heaviest_tenant(member: &Member) -> Option<String> {
    let cluster = member.cluster();
    let tenants = cluster.tenancy.tenants();
    let weigh = |range: KeyRange| {
        let sizes = member.store().sizes(&range);
        sizes.old_bytes() + sizes.old_versions() * VERSION_BYTES
    };
    let mut outside = weigh(KeyRange::all());
    let mut weights: Vec<u64> = Vec::new();
    for tenant in tenants.iter() {
        let weight = weigh(KeyRange::prefix(&tenant.prefix));
        // The weight is subtracted from that of the enclosing tenant, or else from `outside`. `containing`
        // returns the positions of tenants, the innermost first. The first is this tenant, so the second is
        // the enclosing one.
        let outer = match tenants.containing(&tenant.prefix).nth(1) {
            Some(at) => &mut weights[at],
            None => &mut outside,
        };
        *outer = outer.saturating_sub(weight);
        weights.push(weight);
    }
    let (tenant, weight) = tenants.iter().zip(weights).max_by_key(|(_, weight)| *weight)?;
    (weight > outside).then(|| tenant.name.clone())
}

/// Describes the kept history. Returns None if this member has no `--keep-history` and the cluster keeps
/// none.
pub fn kept_history(member: &Member) -> Option<KeptHistory> {
    let cluster = member.cluster();
    let store = member.store();
    let requested = member.config().duties.keep_history;
    let tenancy = &cluster.tenancy;
    let compacted = store.compact_revision();
    if requested.is_zero() && !tenancy.has_floors(store) {
        return None;
    }
    let seconds = |time: Duration| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let oldest_time = if compacted > 0 { member.time_index().written(compacted) } else { None };
    // The period of history that the cluster is set to keep, in seconds.
    let kept = seconds(tenancy.keep_history());
    // A cut is a compaction that has removed kept history early, for example because space was short.
    let cut = tenancy.reason_of_cut(store);
    let is_short = oldest_time.map_or(cut.is_some(), |oldest| backup::unix_time() - oldest < kept);
    // Explains why less history is kept than requested. An *obstacle* is a reason why the cluster cannot
    // adopt this member's `--keep-history`.
    let shortfall = match (member.compaction.progress.obstacle(), cut) {
        (Some(obstacle), _) if requested > tenancy.keep_history() => obstacle.to_string(),
        (_, Some(reason)) if is_short => reason.to_owned(),
        (_, None) if is_short => {
            "older revisions were already compacted: before --keep-history had its current value, by `cairn \
             compact --physical`, or because the quota was reached"
                .to_owned()
        }
        _ => String::new(),
    };
    let is_cut = is_short && cut.is_some();
    // The first sample of the time index, if the times of the oldest kept revisions are unknown.
    let late_start = member.time_index().first().filter(|first| first.revision > compacted.max(1));
    Some(KeptHistory {
        seconds: kept,
        asked_seconds: seconds(requested),
        // The empty name stands for clients without a user.
        floor: tenancy.floor(store, "").max(0),
        oldest_time: oldest_time.unwrap_or(0),
        shortened_by: is_cut.then(|| heaviest_tenant(member)).flatten().unwrap_or_default(),
        times_since: late_start.map_or(0, |first| first.time + 1),
        shortfall,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_space_counts_for_a_minute_after_its_removal() {
        let mut peak = RecentPeak::default();
        for (second, bytes, expected) in
            [(0, 5, 5), (1, 9, 9), (30, 4, 9), (60, 0, 9), (61, 0, 4), (90, 0, 0)]
        {
            assert_eq!(peak.update(Duration::from_secs(second), bytes), expected, "{second}");
        }
    }
}
