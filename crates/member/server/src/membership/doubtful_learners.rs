//! Asks the other members whether etcd has added a [doubtful](apply::Doubts) learner.

use apply::Evidence;
use duties::calls::applied_members;
use duties::calls::members::{self, PROBE_TIMEOUT};
use duties::{Signing, Transport as _};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, future};
use http::StatusCode;
use raft::Index;

use crate::calls::members::wait;
use crate::member::Member;

/// The first response of an etcd member, or else of a member of Cairn that has applied the entry. Without one, the limit that etcd has if
/// it runs with this member's flags. Applying must not wait for an etcd that may never return.
pub(crate) fn ask_etcd(member: &Member, learner: u64, entry: Index) -> Evidence {
    // The machine of a member that has never started may be silent.
    let cluster = member.cluster();
    let has_started = |id| cluster.members.get(&id).is_none_or(|one| !one.name.is_empty());
    let etcds = member.peers().urls_of_possible_etcds(has_started);
    let response = first(etcds.iter().map(|url| ask(member, url, learner).boxed())).or_else(|| {
        // A leader that applies an entry of its own term is not late, and must not wait for a silent member.
        let is_late = duties::backups::leading_term(member.engine()).is_none();
        let cairns = if is_late { member.peers().urls_of_active_cairns() } else { Vec::new() };
        first(
            cairns
                .iter()
                .map(|url| applied_members::ask(member, url, member.cluster_id(), entry, learner).boxed()),
        )
    });
    let evidence = response.unwrap_or_else(|| match member.peers().oldest_etcd() {
        // A repair may exceed the limit if its leader knows of no etcd, and all members of Cairn must agree.
        _ if cluster.repair_that_added(learner).is_some() => Evidence::NO_ETCD,
        None => Evidence::NO_ETCD,
        // It has no flag for the limit.
        Some((3, ..=5, _)) => Evidence::Limit(1),
        Some(_) => Evidence::Limit(member.config().duties.max_learners),
    });
    if evidence != Evidence::NO_ETCD {
        tracing::info!(
            "learner-id" = format!("{learner:x}"),
            ?evidence,
            "a Raft log entry adds a learner that etcd may reject; applying the entry in the same way \
             as the other members"
        );
    }
    evidence
}

/// The first evidence that one of the requests returns.
fn first<'a>(requests: impl Iterator<Item = future::BoxFuture<'a, Option<Evidence>>>) -> Option<Evidence> {
    let requests = Some(FuturesUnordered::from_iter(requests)).filter(|requests| !requests.is_empty())?;
    wait(async { requests.filter_map(future::ready).next().await }).flatten()
}

/// None unless a member of etcd in this cluster responds at `url`.
async fn ask(member: &Member, url: &str, learner: u64) -> Option<Evidence> {
    let first = members::ask(member, url, Signing::Unsigned, PROBE_TIMEOUT).await?;
    if first.process.is_some() || first.known.cluster_id != member.cluster_id() {
        return None;
    }
    let current = members::ask_current(member, url).await?;
    if let Some(listed) = current.members.iter().find(|listed| listed.id == learner) {
        return Some(if listed.is_learner { Evidence::Learner } else { Evidence::Voter });
    }
    let probe = member.peers().removal_probe(learner);
    match member.send(url, probe, Signing::Unsigned, PROBE_TIMEOUT).await.ok()?.status() {
        StatusCode::GONE => Some(Evidence::Removed),
        StatusCode::NOT_FOUND => Some(Evidence::Absent),
        _ => None,
    }
}
