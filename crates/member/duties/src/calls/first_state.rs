//! Finds out whether a majority of the voters was restored from another state than this member.
//!
//! Members with different first states refuse each other, so such a member never serves or votes. If the others are a majority,
//! they run the cluster without it, and its data count as damaged: `--auto-repair` replaces them.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use http::{HeaderValue, StatusCode};
use peer::client;

use super::sums::SUMS;
use super::{CLUSTER_ID, FIRST_STATE, Signing, addressed, hex};
use crate::CorruptionHost;

/// True if a majority of the voters refuses this member, and all of these were restored from the same state.
pub(crate) async fn is_outvoted(host: &impl CorruptionHost) -> bool {
    let Some(own) = host.first_state() else { return false };
    let cluster = host.cluster();
    let others = cluster.members.values().filter(|other| other.id != host.id() && !other.is_learner);
    let states = join_all(others.map(|other| ask(host, other, &own))).await;
    has_majority(states.into_iter().flatten(), cluster.voters().len())
}

/// The first state of a member that refuses the state `own`.
async fn ask(host: &impl CorruptionHost, other: &apply::Member, own: &HeaderValue) -> Option<HeaderValue> {
    for url in &other.peer_urls {
        let mut request = addressed(other.id, client::get(SUMS));
        request.headers_mut().insert(FIRST_STATE, own.clone());
        if let Ok(response) =
            host.send(url, request, Signing::Signed, host.settings().request_timeout()).await
        {
            let is_refusal = response.status() == StatusCode::PRECONDITION_FAILED
                && response.headers().get(CLUSTER_ID) == Some(&hex(host.engine().cluster_id()));
            return response.headers().get(FIRST_STATE).filter(|_| is_refusal).cloned();
        }
    }
    None
}

/// Only digests count. Members that were never restored must not replace a restored one: their own restore may follow.
fn has_majority(states: impl Iterator<Item = HeaderValue>, voters: usize) -> bool {
    let mut counts: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    for state in states.filter(|state| state.as_bytes().iter().all(u8::is_ascii_hexdigit)) {
        *counts.entry(state.as_bytes().to_vec()).or_default() += 1;
    }
    counts.into_values().any(|count| count >= raft::quorum::majority(voters))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_with_one_restored_state_outvotes_a_member() {
        let outvotes = |states: &[&'static str], voters| {
            has_majority(states.iter().copied().map(HeaderValue::from_static), voters)
        };
        assert!(outvotes(&["a1", "a1"], 3) && outvotes(&["a1", "b2", "a1", "a1"], 5));
        assert!(!outvotes(&["a1"], 3) && !outvotes(&["a1", "b2"], 3) && !outvotes(&["a1", "a1"], 4));
        assert!(!outvotes(&["empty", "empty"], 3));
    }
}
