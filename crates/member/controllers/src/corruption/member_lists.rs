//! Compares the member lists of all members, etcd's included.
//!
//! Every verdict of a majority assumes that the members agree on who they are. Releases up to 0.6.0 added learners that etcd had refused, and
//! most members of such a cluster can have the same wrong list. So while the lists differ, no alarm names a member, and no repair
//! replaces one.

use std::collections::BTreeSet;

use apply::Member;
use futures_util::future::join_all;

use super::raised;
use crate::calls::members::{self, PROBE_TIMEOUT};
use crate::joining::Known;
use crate::{RepairHost, Signing, capabilities, membership};

/// What must be equal: the ID, the role and the peer URLs of each member.
type List<'a> = BTreeSet<(u64, bool, BTreeSet<&'a String>)>;

fn list<'a>(members: impl IntoIterator<Item = &'a Member>) -> List<'a> {
    members.into_iter().map(|one| (one.id, one.is_learner, one.peer_urls.iter().collect())).collect()
}

/// Keeps [`crate::repair::Repairs::other_member_list`] current. The sums show when the lists of Cairn's members begin to differ, so
/// this asks only during an alarm or beside etcd. Never returns.
pub(super) async fn monitor(host: &impl RepairHost) {
    loop {
        if !raised(host).is_empty()
            || host.oldest_etcd().is_some()
            || host.repairs().other_member_list().is_some()
        {
            // The next round retries.
            let _ = compare(host).await;
        }
        crate::sleep_until_aligned_tick(host, host.settings().sum_interval).await;
    }
}

/// The name of a member that has another list than this one after the same entries. A member that is down or behind has none.
///
/// # Errors
/// A list is different, and no read round shows whether this member is behind.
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

async fn differs(host: &impl RepairHost, other: &Member) -> Result<Option<String>, engine::Error> {
    let is_different = |known: &Known| {
        known.cluster_id == host.engine().cluster_id()
            && list(&known.members) != list(host.cluster().members.values())
    };
    for url in membership::urls_of(host, other) {
        let Some(first) = members::ask(host, &url, Signing::Unsigned, PROBE_TIMEOUT).await else { continue };
        if !is_different(&first.known) {
            break;
        }
        // Its current list is that after an entry between two read rounds, during which this member's list has not changed.
        host.linearize().await?;
        let before = host.cluster();
        let current = members::ask_current(host, &url).await;
        host.linearize().await?;
        let after = host.cluster();
        let is_steady =
            list(before.members.values()) == list(after.members.values()) && before.removed == after.removed;
        return Ok((is_steady && current.is_some_and(|known| is_different(&known)))
            .then(|| capabilities::name(other)));
    }
    Ok(None)
}
