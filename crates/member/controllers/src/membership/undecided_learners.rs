//! Queries the other members about an [undecided](apply::UndecidedConfChanges) learner: an addition in the
//! log that etcd may have rejected when it applied the entry. All members must apply the entry as etcd did.
//!
//! This is the only place where applying an entry depends on the network. The thread "apply" waits for
//! [`query`], and then calls [`decide`].
//!
//! etcd rejects such an entry if the cluster already has as many learners as its limit allows. That happens
//! when several servers join at the same time, as under k3s and Talos.
//!
//! | situation | the learner is added if |
//! |---|---|
//! | etcd responds, or else a member of Cairn that has applied the entry | that member lists it, or has removed it |
//! | members run etcd, but none responds | the limit allows it: one for etcd 3.5, and otherwise this member's `--max-learners` |
//! | no member responds, but a silent one may be an etcd from before this member's restart | `--max-learners` allows it, or one more with `--auto-repair` |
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

/// What a process has learned since its start about which peers run etcd, and which Cairn.
pub trait PeerPrograms: IdentityHost {
    /// The URLs of the peers that are known to run etcd, and of each peer that has never connected and for
    /// whose ID `may_run` returns true.
    fn urls_of_possible_etcds(&self, may_run: impl Fn(u64) -> bool) -> Vec<String>;

    /// The URLs of the connected peers that run Cairn.
    fn urls_of_active_cairns(&self) -> Vec<String>;

    /// A request to which etcd responds with 410 if it has removed the member `id`, and with 404 if it does
    /// not know it.
    fn removal_probe(&self, id: u64) -> Request<Bytes>;
}

/// Finds out whether other members have added `learner` at the index `entry`. Returns the first response of
/// an etcd member, or else of a member of Cairn that has applied the entry. Returns `None` if no member
/// responds within some seconds, since applying must not wait for an etcd that may never return.
pub async fn query(host: &impl PeerPrograms, learner: u64, entry: Index) -> Option<Evidence> {
    // Members that have never started are skipped, since their machines may not exist yet.
    let cluster = host.cluster();
    let has_started = |id| cluster.members.get(&id).is_none_or(|one| !one.name.is_empty());
    // Planted: etcd-not-asked.
    let etcds =
        if planted::is("etcd-not-asked") { Vec::new() } else { host.urls_of_possible_etcds(has_started) };
    let requests = FuturesUnordered::from_iter(etcds.iter().map(|url| query_etcd(host, url, learner)));
    if let Some(evidence) = first(requests).await {
        return Some(evidence);
    }
    // Members of Cairn are queried only if they may have applied the entry before this member. A leader is
    // the first to apply the entries of its own term, so it skips the query, and does not wait for a silent
    // member. `leading_term` is set once a leader has applied all entries of earlier terms.
    let may_be_behind = crate::backups::leading_term(host.engine()).is_none();
    let cairns = if may_be_behind { host.urls_of_active_cairns() } else { Vec::new() };
    let cluster_id = host.engine().cluster_id();
    let requests = FuturesUnordered::from_iter(
        cairns.iter().map(|url| applied_members::query(host, url, cluster_id, entry, learner)),
    );
    first(requests).await
}

/// Decides how the entry is applied. Returns the `response` from [`query`], if there is one. Otherwise
/// returns `Evidence::Limit(n)`, which adds the learner only if the cluster then has at most `n` learners, or
/// `NO_ETCD`, which always adds it. The limit is the one that etcd would have with this member's flags.
pub fn decide(host: &impl PeerPrograms, learner: u64, response: Option<Evidence>) -> Evidence {
    let evidence = response.unwrap_or_else(|| match host.oldest_etcd() {
        // A leader that knows of no etcd may add a repair's successor beyond the limit. All members of Cairn
        // must apply that entry alike, so they always add a successor.
        _ if host.cluster().repair_that_added(learner).is_some() => Evidence::NO_ETCD,
        // etcd 3.5 has no flag for the limit, and always allows one learner.
        Some((3, ..=5, _)) => Evidence::Limit(1),
        Some(_) => Evidence::Limit(host.settings().max_learners),
        // No etcd is known, but a silent one may have rejected the entry. `learner_limit` is
        // `--max-learners`, plus one with `--auto-repair`. A Cairn leader with this member's flags stays
        // within that limit, so its entries are still accepted. Planted: restart-forgets-etcd.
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

/// Whether an etcd peer from before this member's restart may still be a member, although it has not
/// connected since. Peers with a stored directory ID are excluded, because only Cairn presents such an ID.
fn may_have_silent_etcd(host: &impl PeerPrograms) -> bool {
    if !host.shared_identity().met_etcd.load(Ordering::Relaxed) {
        return false;
    }
    let cluster = host.cluster();
    let cairns = host.shared_identity().lock().directories().peers.clone();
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

/// Whether the etcd member at `url` has added, removed or never seen the `learner`. None unless an etcd
/// member of this cluster responds there.
async fn query_etcd(host: &impl PeerPrograms, url: &str, learner: u64) -> Option<Evidence> {
    // The first request identifies the server. Only if it is an etcd of this cluster is its current member
    // list requested.
    let first = members::query(host, url, Signing::Unsigned, PROBE_TIMEOUT).await?;
    // Only Cairn reports a process number.
    if first.process.is_some() || first.cluster_info.cluster_id != host.engine().cluster_id() {
        return None;
    }
    let current = members::request_current(host, url).await?;
    if let Some(listed) = current.members.iter().find(|listed| listed.id == learner) {
        return Some(if listed.is_learner { Evidence::Learner } else { Evidence::Voter });
    }
    match host.send(url, host.removal_probe(learner), Signing::Unsigned, PROBE_TIMEOUT).await.ok()?.status() {
        StatusCode::GONE => Some(Evidence::Removed),
        StatusCode::NOT_FOUND => Some(Evidence::Absent),
        _ => None,
    }
}
