//! Which sources and other replicas a replica knows, and which source it prefers.
//!
//! A replica prefers the *named* sources, which are those in `--replica-of`. If one of them is a member, the
//! replica also learns all other members as sources of a lower rank, so that it outlasts the replacement of
//! members. A replica of replicas learns no members, since the failure of its source would otherwise move its
//! load to the members. A named source that was a member, and is a replica now, ranks last. So if the cluster
//! moves to other machines, the replica follows it.
//!
//! A replica also learns the other direct followers of its sources. A failover queries them, since the
//! sources may be lost.

use std::collections::BTreeSet;
use std::time::Duration;

use datadir::LearnedPeers;
use futures_util::future::{join_all, select_all};

use crate::feed::REPORT_INTERVAL;
use crate::host::{Error, Host, ReplicaHost};
use crate::upstream::{SHORTEST_LIMIT, Upstream, Url};
use crate::wire::{Reason, Refusal, Request, Response};

/// The interval at which a replica queries its sources for their other followers, and tries to return to a
/// better source.
const QUERY_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest and the longest pause between two searches for the promoted cluster. Clients wait during the
/// search.
const SEARCH_PAUSES: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(1));

impl Upstream {
    /// The peer URLs of all sources, best first.
    pub fn urls(&self) -> Vec<std::sync::Arc<str>> {
        self.state.lock().learned.rank(&self.named).map(|url| Url::from(url.as_str())).collect()
    }

    /// The peer URLs of the other direct followers of this replica's sources, except those that are sources
    /// themselves.
    pub fn other_replicas(&self) -> BTreeSet<String> {
        let learned = &self.state.lock().learned;
        let is_source = |url: &String| self.named.contains(url) || learned.members.contains(url);
        learned.other_replicas.values().flatten().filter(|url| !is_source(url)).cloned().collect()
    }

    /// What the replica must keep for its next start.
    pub fn learned(&self) -> LearnedPeers {
        self.state.lock().learned.clone()
    }

    /// Updates the known members from the applied member list, and from the URLs of a promoted replica.
    fn learn(&self, host: &impl ReplicaHost) {
        let mut members = host.member_urls();
        let is_current = self.is_current(host.now());
        let promoted_urls = host.lineage().fence.into_iter().flat_map(|fence| fence.peer_urls);
        let learned = &mut self.state.lock().learned;
        // If the replica is current, each URL in the member list is recorded as a member's. The list is used
        // because a member that is down cannot report its role itself.
        for url in members.iter().filter(|_| is_current) {
            learned.record_role(&self.named, url, true);
        }
        members.extend(promoted_urls);
        // The members become sources if a named URL is in the member list or is a former member's. Any other
        // named URL may lead to a member through a tunnel, and be the only way to the cluster, so it does not
        // make the members sources.
        let follows_members = !learned.members.is_empty()
            || self.named.iter().any(|url| members.contains(url) || learned.is_former_member(url));
        if follows_members && !members.is_empty() {
            learned.members = members;
        }
    }

    /// If the cluster has handed over, waits until a source belongs to the promoted cluster, and switches to
    /// that source.
    pub(crate) async fn turn_to_successor(&self, host: &impl ReplicaHost) {
        self.learn(host);
        if host.lineage().successor().is_some() {
            let url = find_successor(host, &self.urls(), |url, error| self.note_problem(url, error)).await;
            // `wanted` holds the source that the replica follows next.
            self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, Url::clone(&url)) != url);
        }
    }
}

/// Waits until one of `urls` serves the *successor*, the promoted cluster to which this process's cluster has
/// handed over. Returns that URL. `failed` is called for each attempt that fails.
pub async fn find_successor(
    host: &impl Host,
    urls: &[std::sync::Arc<str>],
    failed: impl Fn(&std::sync::Arc<str>, &Error),
) -> std::sync::Arc<str> {
    let cluster_id = host.ids().0;
    let incarnation = host.lineage().incarnation;
    let failed = &failed;
    let mut searches = Vec::new();
    for url in urls {
        searches.push(Box::pin(async move {
            let began = host.now();
            loop {
                // `SHORTEST_LIMIT` is the shortest timeout for a request to a source.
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
                // The pause grows with the duration of the search.
                host.sleep(((host.now() - began) / 20).clamp(SEARCH_PAUSES.0, SEARCH_PAUSES.1)).await;
            }
        }));
    }
    if searches.is_empty() { std::future::pending().await } else { select_all(searches).await.0 }
}

const NO_SUCCESSOR: &str = "does not yet serve the promoted cluster that has replaced the old one";

/// Queries all sources regularly. Learns their other followers, and returns to a better source once it works
/// again, so that failures do not change the tree of replicas permanently.
pub(crate) async fn prefer(host: &impl ReplicaHost, upstream: &Upstream) {
    let mut queried: Option<(Duration, Vec<Url>)> = None;
    loop {
        host.sleep(REPORT_INTERVAL).await;
        upstream.learn(host);
        let urls = upstream.urls();
        let now = host.now();
        let is_due = queried.as_ref().is_none_or(|(at, known)| now >= *at + QUERY_INTERVAL || *known != urls);
        // A replica that is behind keeps its source, since another source may lack the entries that it needs.
        let Some(used) = upstream.source_url().filter(|_| is_due && upstream.is_current(now)) else {
            continue;
        };
        let mut queries = Vec::new();
        for url in &urls {
            queries.push(host.send(url, upstream.request(host, None), SHORTEST_LIMIT));
        }
        let responses = join_all(queries).await;
        let (cluster_id, id) = host.ids();
        let incarnation = host.lineage().incarnation;
        let own = host.peer_urls();
        let mut state = upstream.state.lock();
        state.learned.other_replicas.retain(|source, _| urls.iter().any(|url| **url == **source));
        let mut better = None;
        // The URLs are sorted best first, so this is true until the loop reaches the one in use.
        let mut ranks_higher = true;
        for (url, response) in urls.iter().zip(responses) {
            ranks_higher &= *url != used;
            let Ok(Response { source, mut followers, refusal: None, .. }) = response else { continue };
            if (source.cluster_id, source.incarnation) != (cluster_id, incarnation) || source.leader == 0 {
                continue;
            }
            // A source with an empty path is a member. Any other is a replica, whose path lists the replicas
            // that it depends on.
            state.learned.record_role(&upstream.named, url, source.path.is_empty());
            followers.retain(|follower| !own.contains(follower));
            state.learned.other_replicas.insert(url.to_string(), followers);
            // The source must neither follow this replica, nor have shown another history.
            let is_usable = !source.path.contains(&id) && !state.diverged.contains(url);
            if ranks_higher && is_usable && state.learned.is_worth_a_change(&upstream.named, &used, url) {
                better.get_or_insert(Url::clone(url));
            }
        }
        drop(state);
        if let Some(better) = better {
            upstream.wanted.send_replace(better);
        }
        queried = Some((now, urls));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(letters: &str) -> Vec<String> {
        letters.chars().map(String::from).collect()
    }

    #[test]
    fn only_a_source_that_was_named_as_a_member_loses_its_rank_in_a_move() {
        // `--replica-of`, the members over time, and the order of the sources at the end.
        for (named, history, expected) in [
            ("ba", ["abc", "abc", "abc"], "bac"),
            ("ba", ["abc", "x", "xy"], "xyba"),
            ("ba", ["abc", "x", "abc"], "bac"),
            ("ay", ["abc", "x", "xy"], "yxa"),
            ("ra", ["abc", "x", "xy"], "rxya"),
            ("ra", ["abc", "r", "abc"], "rabc"),
            ("ax", ["xy", "xy", "xy"], "axy"),
        ] {
            let named = urls(named);
            let mut learned = LearnedPeers::default();
            for members in history {
                learned.members = urls(members);
                for url in &named {
                    learned.record_role(&named, url, members.contains(url));
                }
            }
            let ranked: String = learned.rank(&named).map(String::as_str).collect();
            assert_eq!(ranked, expected, "{named:?} after {history:?}");
        }
    }
}
