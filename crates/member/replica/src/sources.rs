//! Which sources a replica knows, and which one it prefers.
//!
//! Its sources are those in `--replica-of`. If one of them is a member, all other members come after them, so the replica outlasts
//! the replacement of members. A replica of replicas learns none, or the failure of its source would bring it down on the members.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join_all, select_all};

use crate::feed::REPORT_INTERVAL;
use crate::host::{Error, Host, ReplicaHost};
use crate::upstream::{SHORTEST_LIMIT, Upstream, Url};
use crate::wire::{Reason, Refusal, Request, Response};

/// The interval at which a replica tries to return to a source that comes earlier in its list.
const RETURN_INTERVAL: Duration = Duration::from_secs(10);
/// The first pause between two searches for a successor, which clients wait for, and the longest.
const SEARCH_PAUSES: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(1));

impl Upstream {
    /// The peer URLs of all sources, best first.
    pub fn urls(&self) -> Vec<std::sync::Arc<str>> {
        let (state, mut seen) = (self.state.lock(), BTreeSet::new());
        let distinct = self.named.iter().chain(&state.learned).filter(|url| seen.insert(*url));
        distinct.map(|url| Url::from(url.as_str())).collect()
    }

    /// The sources that the replica has found in its data. It needs them at its next start, when the named ones may be gone.
    pub fn learned(&self) -> Vec<String> {
        self.state.lock().learned.clone()
    }

    fn learn(&self, host: &impl ReplicaHost) {
        let mut members = host.member_urls();
        members.extend(host.lineage().fence.into_iter().flat_map(|fence| fence.peer_urls));
        let learned = &mut self.state.lock().learned;
        let follows_members = !learned.is_empty() || self.named.iter().any(|url| members.contains(url));
        if follows_members && !members.is_empty() {
            *learned = members;
        }
    }

    /// If the cluster has handed over, waits until a source belongs to its successor, and turns to that one.
    pub(crate) async fn turn_to_successor(&self, host: &impl ReplicaHost) {
        self.learn(host);
        if host.lineage().successor().is_some() {
            let url = find_successor(host, &self.urls(), |url, error| self.note_problem(url, error)).await;
            self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, Url::clone(&url)) != url);
        }
    }
}

/// Waits until one of `urls` serves the incarnation to which this process's cluster has handed over. `failed` gets each failure.
pub async fn find_successor(
    host: &impl Host,
    urls: &[std::sync::Arc<str>],
    failed: impl Fn(&std::sync::Arc<str>, &Error),
) -> std::sync::Arc<str> {
    let (cluster_id, incarnation, failed) = (host.ids().0, host.lineage().incarnation, &failed);
    let mut searches = Vec::new();
    for url in urls {
        searches.push(Box::pin(async move {
            let began = host.now();
            loop {
                match host.send(url, Request::default(), 4 * SHORTEST_LIMIT).await {
                    Ok(Response { source, .. })
                        if source.cluster_id == cluster_id
                            && source.continues(incarnation)
                            && source.leader != 0 =>
                    {
                        return Url::clone(url);
                    }
                    Ok(_) => failed(url, &Error::Refused(Refusal::new(Reason::Unavailable, NO_SUCCESSOR))),
                    Err(error) => failed(url, &error),
                }
                host.sleep(((host.now() - began) / 20).clamp(SEARCH_PAUSES.0, SEARCH_PAUSES.1)).await;
            }
        }));
    }
    if searches.is_empty() { std::future::pending().await } else { select_all(searches).await.0 }
}

const NO_SUCCESSOR: &str = "does not yet serve the cluster to which the fenced one has handed over";

/// Returns to a better source once it works again, so that failures do not flatten the tree for good.
pub(crate) async fn prefer(host: &impl ReplicaHost, upstream: &Upstream) {
    let mut tried = host.now();
    loop {
        host.sleep(REPORT_INTERVAL).await;
        upstream.learn(host);
        // Another source may lack the entries that a replica needs while it is behind.
        let is_due = host.now() >= tried + RETURN_INTERVAL && upstream.is_current(host.now());
        let Some(used) = upstream.source_url().filter(|_| is_due) else {
            continue;
        };
        tried = host.now();
        let candidates: Vec<&String> = upstream.named.iter().take_while(|url| **url != *used).collect();
        let mut greetings = Vec::new();
        for url in &candidates {
            greetings.push(host.send(url, upstream.request(host, None), SHORTEST_LIMIT));
        }
        let (cluster_id, id) = host.ids();
        let is_better = |response: &Result<Response, Error>| {
            let Ok(Response { source, refusal: None, .. }) = response else { return false };
            (source.cluster_id, source.incarnation) == (cluster_id, host.lineage().incarnation)
                && source.leader != 0
                && !source.path.contains(&id)
        };
        let better =
            join_all(greetings).await.iter().position(is_better).map(|at| Url::from(candidates[at].as_str()));
        if let Some(better) = better.filter(|better| !upstream.state.lock().diverged.contains(better)) {
            upstream.wanted.send_replace(better);
        }
    }
}
