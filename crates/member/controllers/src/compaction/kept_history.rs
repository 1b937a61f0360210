//! `--keep-history`: a client's compaction then only raises a *floor*, below which its reads fail
//! (`apply::tenancy`). This module proposes the real compactions, which delete the history below the floors
//! later.
//!
//! - The cluster's *retention*, the time for which it keeps history, is the longest `--keep-history` of any
//!   member, so a rolling restart loses no history.
//! - The leader compacts what has expired.
//! - Space wins over history: any member or replica that is short of space compacts earlier, the oldest
//!   history first.

use std::time::Duration;

use api::etcdserverpb::CompactionRequest;
use apply::StateChange;
use apply::tenancy::{Tenancy, TenancyChange};

use super::CompactionHost;
use super::quota::percent;
use crate::calls::keep_history;
use crate::capabilities::CapabilityError;
use crate::{AutoCompaction, MembershipHost, sleep_until_aligned_tick};

/// The interval between checks of the free space.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between checks of the members' flags and of the age of the history.
const TIME_INTERVAL: Duration = Duration::from_secs(5);

/// The percentage of the quota above which history is removed early.
const QUOTA_PERCENT: u64 = 70;

/// Keeps the cluster's retention in line with the members' flags and, on the leader, compacts expired
/// history. Never returns.
pub(crate) async fn monitor_time(host: &(impl CompactionHost + MembershipHost)) {
    loop {
        sleep_until_aligned_tick(host, TIME_INTERVAL).await;
        // A fenced cluster refuses these proposals.
        if host.cluster().lineage.fence.is_none() {
            follow_flags(host).await;
            compact_expired(host).await;
        }
    }
}

/// Proposes the longest `--keep-history` of all members, if this member's flag differs from the cluster's
/// retention.
pub(crate) async fn follow_flags(host: &(impl CompactionHost + MembershipHost)) {
    // `own` is this member's flag, and `kept` is the cluster's retention, both in seconds.
    let own = keep_history::own(host);
    let kept = host.cluster().tenancy.keep_history().as_secs();
    // Any member may lengthen the retention, but only the leader shortens it.
    let is_due = own > kept || own < kept && host.raft().is_leader();
    let decision = if is_due { decide(own, kept, keep_history::request_all(host).await) } else { Ok(kept) };
    // The obstacle is the reason why this member's flag cannot take effect. It is logged only when it
    // changes.
    let before = std::mem::replace(&mut *host.compaction().obstacle.lock(), decision.clone().err());
    match decision {
        Ok(seconds) if seconds != kept => {
            // After a failure, the next call retries.
            if host.commit(StateChange::from(TenancyChange::KeepHistory(seconds)), None).await.is_ok() {
                let time = go_compat::show_duration(Duration::from_secs(seconds));
                tracing::info!("keep-history" = time, "changed how long the cluster keeps history");
            }
        }
        Err(obstacle) if before.as_ref() != Some(&obstacle) => {
            tracing::warn!(reason = %obstacle, "the --keep-history of this member is not in effect");
        }
        Ok(_) | Err(_) => {}
    }
}

/// The cluster's new retention in seconds, from this member's flag, the present retention and the other
/// members' responses. The retention rises only if all members support floors, and falls only if no member
/// may have a longer flag.
fn decide(own: u64, kept: u64, others: Vec<Result<u64, CapabilityError>>) -> Result<u64, CapabilityError> {
    others.into_iter().try_fold(own, |longest, other| match other {
        // An etcd member has no such flag, so it does not prevent a shorter retention.
        Err(CapabilityError::RunsEtcd(_)) if own < kept => Ok(longest),
        other => Ok(longest.max(other?)),
    })
}

async fn compact_expired(host: &impl CompactionHost) {
    let cluster = host.cluster();
    let compacted = host.store().compact_revision();
    let has_retention = host.settings().auto_compaction != AutoCompaction::Off;
    if host.raft().is_leader()
        && let Some(revision) = due(&cluster.tenancy, compacted, has_retention, |ago| host.revision_ago(ago))
    {
        // After a failure, the next call retries.
        let _ = host.commit(CompactionRequest { revision, physical: false }, None).await;
    }
}

/// The revision that the leader compacts now, if any. `compacted` is the last compacted revision.
/// `has_retention` is true if automatic compaction is on, whatever `--keep-history` is. `revision_ago` maps
/// an age to the revision that was current then ([`CompactionHost::revision_ago`]). From these two,
/// [`Tenancy::expired`] computes the revision up to which history has expired.
pub fn due(
    tenancy: &Tenancy,
    compacted: i64,
    has_retention: bool,
    revision_ago: impl Fn(Duration) -> Option<i64>,
) -> Option<i64> {
    // Each compaction walks the whole index. To make compactions rare, one is due only when the history
    // exceeds the retention by an eighth.
    let is_due = tenancy.highest_floor() > compacted
        && tenancy.expired(has_retention, |ago| revision_ago(ago + ago / 8)) > compacted;
    is_due.then(|| tenancy.expired(has_retention, revision_ago)).filter(|revision| *revision > compacted)
}

/// Removes kept history while this member or replica is short of space.
pub async fn monitor_space(host: &impl CompactionHost) {
    if planted::is("history-never-cut") {
        return;
    }
    loop {
        sleep_until_aligned_tick(host, SPACE_INTERVAL).await;
        let cluster = host.cluster();
        let compacted = host.store().compact_revision();
        // History is kept only between the compacted revision and the highest floor.
        if cluster.tenancy.highest_floor() <= compacted
            || cluster.lineage.fence.is_some()
            || shortage(host).await.is_none()
        {
            continue;
        }
        // Wait until the rows of the last compaction are removed, which may free enough space.
        host.removed(compacted).await;
        let Some(shortage) = shortage(host).await.filter(|_| host.store().compact_revision() == compacted)
        else {
            continue;
        };
        let reason = format!("{} {shortage}", host.settings().name);
        // `next_cut` returns two commands: `note` records the reason, and `compaction` removes the oldest
        // eighth of the history.
        if let Some((note, compaction)) = cluster.tenancy.next_cut(host.store(), &reason)
            && host.commit(note, None).await.is_ok()
            && host.commit(compaction, None).await.is_ok()
        {
            tracing::info!(
                revision = compaction.revision,
                reason,
                "compacted kept history earlier than --keep-history asks for, to free space"
            );
        }
    }
}

/// Describes the shortage of space, if there is one. The text continues a sentence that begins with the
/// member's name.
async fn shortage(host: &impl CompactionHost) -> Option<String> {
    let quota = host.engine().shared().quota.limit();
    let used = host.engine().backend().size_in_use();
    match quota.filter(|quota| percent(used, *quota) >= QUOTA_PERCENT) {
        Some(_) => Some(format!("has used {QUOTA_PERCENT}% of its --quota-backend-bytes")),
        None => host.shortage().await.map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_keep_history_of_all_members_applies() {
        let old = || Err(CapabilityError::RunsEtcd("m2".into()));
        let silent = || Err(CapabilityError::Silent("m2".into()));
        assert_eq!(decide(60, 0, vec![Ok(0), Ok(90)]), Ok(90));
        assert_eq!(decide(0, 60, vec![Ok(0), Ok(60)]), Ok(60), "one member still asks for it");
        assert_eq!(decide(0, 60, vec![Ok(0), Ok(0)]), Ok(0));
        assert_eq!(decide(0, 60, vec![Ok(0), silent()]), silent(), "it may be restarting with the flag");
        assert_eq!(decide(60, 0, vec![Ok(60), silent()]), silent());
        assert_eq!(decide(60, 0, vec![Ok(60), old()]), old());
        assert_eq!(decide(0, 60, vec![Ok(0), old()]), Ok(0), "it was rolled back first");
    }
}
