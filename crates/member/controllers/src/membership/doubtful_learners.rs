//! Asks the other members whether etcd has added a [doubtful](apply::Doubts) learner.
//!
//! This is the only place where applying an entry depends on the network. The thread "apply" waits for [`ask`], and then calls [`decide`].
//!
//! Servers that join at the same time, as under k3s and Talos, leave such entries behind.
//!
//! | situation | the learner is added if |
//! |---|---|
//! | etcd responds, or else a member of Cairn that has applied the entry | that member lists it, or has removed it |
//! | members run etcd, but none can say | the limit allows it: one for etcd 3.5, and otherwise this member's `--max-learners` |
//! | none can say, but a silent member may be an etcd from before this member's restart | `--max-learners` allows it, or one more with `--auto-repair` |
//! | no member runs etcd, and none has applied the entry | always, since Cairn checks the limit before the log |

use std::sync::atomic::Ordering;

use apply::Evidence;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{Request, StatusCode};
use raft::Index;

use crate::calls::applied_members;
use crate::calls::members::{self, PROBE_TIMEOUT};
use crate::{IdentityHost, Signing};

/// What a process has learned about the programs of its peers since it started.
pub trait PeerPrograms: IdentityHost {
    /// The URLs of the peers that run etcd, and of those that have never connected but `may_run` it.
    fn urls_of_possible_etcds(&self, may_run: impl Fn(u64) -> bool) -> Vec<String>;

    /// The URLs of the connected peers that run Cairn.
    fn urls_of_active_cairns(&self) -> Vec<String>;

    /// A request to which etcd responds with 410 if it has removed the member `id`, and with 404 if it does not know it.
    fn removal_probe(&self, id: u64) -> Request<Bytes>;
}

/// The first response of an etcd member, or else of a member of Cairn that has applied the entry. It gives up after some seconds, since
/// applying must not wait for an etcd that may never return.
pub async fn ask(host: &impl PeerPrograms, learner: u64, entry: Index) -> Option<Evidence> {
    // The machine of a member that has never started may be silent.
    let cluster = host.cluster();
    let has_started = |id| cluster.members.get(&id).is_none_or(|one| !one.name.is_empty());
    // Planted: etcd-not-asked.
    let etcds =
        if planted::is("etcd-not-asked") { Vec::new() } else { host.urls_of_possible_etcds(has_started) };
    let requests = FuturesUnordered::from_iter(etcds.iter().map(|url| ask_etcd(host, url, learner)));
    if let Some(evidence) = first(requests).await {
        return Some(evidence);
    }
    // A leader that applies an entry of its own term is not late, and must not wait for a silent member.
    let is_late = crate::backups::leading_term(host.engine()).is_none();
    let cairns = if is_late { host.urls_of_active_cairns() } else { Vec::new() };
    let cluster_id = host.engine().cluster_id();
    let requests = FuturesUnordered::from_iter(
        cairns.iter().map(|url| applied_members::ask(host, url, cluster_id, entry, learner)),
    );
    first(requests).await
}

/// The evidence by which the entry is applied: the `response` to [`ask`], or else the limit that etcd has if it runs with this member's flags.
pub fn decide(host: &impl PeerPrograms, learner: u64, response: Option<Evidence>) -> Evidence {
    let evidence = response.unwrap_or_else(|| match host.oldest_etcd() {
        // A repair may exceed the limit if its leader knows of no etcd, and all members of Cairn must agree.
        _ if host.cluster().repair_that_added(learner).is_some() => Evidence::NO_ETCD,
        // It has no flag for the limit.
        Some((3, ..=5, _)) => Evidence::Limit(1),
        Some(_) => Evidence::Limit(host.settings().max_learners),
        // No entry of a leader of Cairn with these flags exceeds this limit. Planted: restart-forgets-etcd.
        None if may_have_silent_etcd(host) && !planted::is("restart-forgets-etcd") => {
            Evidence::Limit(host.settings().learner_limit())
        }
        None => Evidence::NO_ETCD,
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

/// Whether the etcd that an earlier process has met may still be a member, although it has not connected to this one. Only Cairn presents
/// the ID of its directory, and these IDs outlast a restart.
fn may_have_silent_etcd(host: &impl PeerPrograms) -> bool {
    if !host.shared_identity().met_etcd.load(Ordering::Relaxed) {
        return false;
    }
    let (cluster, cairns) = (host.cluster(), host.shared_identity().lock().directories().peers.clone());
    let has_started = |id| cluster.members.get(&id).is_some_and(|one| !one.name.is_empty());
    !host.urls_of_possible_etcds(|id| has_started(id) && !cairns.contains_key(&id)).is_empty()
}

/// The first evidence that one of the requests returns.
async fn first<F: Future<Output = Option<Evidence>>>(mut requests: FuturesUnordered<F>) -> Option<Evidence> {
    loop {
        if let Some(evidence) = requests.next().await? {
            return Some(evidence);
        }
    }
}

/// None unless a member of etcd in this cluster responds at `url`.
async fn ask_etcd(host: &impl PeerPrograms, url: &str, learner: u64) -> Option<Evidence> {
    let first = members::ask(host, url, Signing::Unsigned, PROBE_TIMEOUT).await?;
    if first.process.is_some() || first.known.cluster_id != host.engine().cluster_id() {
        return None;
    }
    let current = members::ask_current(host, url).await?;
    if let Some(listed) = current.members.iter().find(|listed| listed.id == learner) {
        return Some(if listed.is_learner { Evidence::Learner } else { Evidence::Voter });
    }
    match host.send(url, host.removal_probe(learner), Signing::Unsigned, PROBE_TIMEOUT).await.ok()?.status() {
        StatusCode::GONE => Some(Evidence::Removed),
        StatusCode::NOT_FOUND => Some(Evidence::Absent),
        _ => None,
    }
}
