//! Compares the member lists of all members, including members that run etcd.
//!
//! A decision by majority assumes that all members have the same member list. Releases up to 0.6.0 added
//! learners that etcd had refused, and most members of such a cluster can have the same wrong list. So while
//! the lists differ, no alarm names a member, and no repair replaces a member.

use std::collections::BTreeSet;

use apply::Member;
use futures_util::future::join_all;

use super::raised;
use crate::calls::members::{self, PROBE_TIMEOUT};
use crate::joining::ClusterInfo;
use crate::{RepairHost, Signing, capabilities, membership};

/// What must be equal: the ID, the role and the peer URLs of each member.
type List<'a> = BTreeSet<(u64, bool, BTreeSet<&'a String>)>;

fn list<'a>(members: impl IntoIterator<Item = &'a Member>) -> List<'a> {
    members.into_iter().map(|one| (one.id, one.is_learner, one.peer_urls.iter().collect())).collect()
}

/// Keeps [`crate::repair::Repairs::other_member_list`] current. The comparison of sums raises an alarm when
/// the lists of Cairn's members differ, so the lists are requested only during an alarm, while a member runs
/// etcd, or while a difference is known. Never returns.
pub(super) async fn monitor(host: &impl RepairHost) {
    loop {
        // `raised` returns the members that an alarm names.
        if !raised(host).is_empty()
            || host.oldest_etcd().is_some()
            || host.repairs().other_member_list().is_some()
        {
            // After an error, the next iteration compares again.
            let _ = compare(host).await;
        }
        crate::sleep_until_aligned_tick(host, host.settings().sum_interval).await;
    }
}

/// The name of a member that has another list than this member after the same entries. Members that are down
/// or behind are skipped.
///
/// # Errors
/// Another member's list differs, and a read round has failed, so it is unknown whether this member is just
/// behind.
pub(crate) async fn compare(host: &impl RepairHost) -> Result<Option<String>, engine::Error> {
    let cluster = host.cluster();
    let mut comparisons = Vec::new();
    for other in cluster.members.values().filter(|other| other.id != host.id()) {
        comparisons.push(differs(host, other));
    }
    let found = join_all(comparisons).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let other = found.into_iter().flatten().next();
    host.repairs().note_other_member_list(other.clone());
    Ok(other)
}

/// The name of `other`, if its member list differs from this member's. See [`compare`].
async fn differs(host: &impl RepairHost, other: &Member) -> Result<Option<String>, engine::Error> {
    let is_different = |cluster_info: &ClusterInfo| {
        cluster_info.cluster_id == host.engine().cluster_id()
            && list(&cluster_info.members) != list(host.cluster().members.values())
    };
    for url in membership::urls_of(host, other) {
        let Some(first) = members::query(host, &url, Signing::Unsigned, PROBE_TIMEOUT).await else {
            continue;
        };
        if !is_different(&first.cluster_info) {
            break;
        }
        // Either member may just be behind. So the other list is requested again between two read rounds, and
        // counts only if this member's list has not changed between them.
        host.linearize().await?;
        let before = host.cluster();
        let current = members::request_current(host, &url).await;
        host.linearize().await?;
        let after = host.cluster();
        let is_steady =
            list(before.members.values()) == list(after.members.values()) && before.removed == after.removed;
        return Ok((is_steady && current.is_some_and(|cluster_info| is_different(&cluster_info)))
            .then(|| capabilities::name(other)));
    }
    Ok(None)
}
