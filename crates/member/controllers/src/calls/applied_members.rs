//! The request for the voters, learners and removed members in a member's applied state.
//!
//! When etcd applies an entry that adds a learner, it may reject the addition because of its limit of
//! learners. Such an entry is [undecided](apply::UndecidedConfChanges): a member that applies it must ask
//! other members for the outcome. It sends this request if no etcd member is left to ask.
//!
//! The response waits for no read round, since all members may be querying each other about the same entry.

use std::collections::BTreeSet;

use apply::Evidence;
use bytes::Bytes;
use go_compat::page::reply;
use http::{Response, StatusCode};
use peer::client;
use raft::Index;
use serde::{Deserialize, Serialize};

use super::members::PROBE_TIMEOUT;
use super::{JSON, Signing, Transport};
use crate::LocalMember;

const APPLIED_MEMBERS: &str = api::access::Route::AppliedMembers.path();

#[derive(Serialize, Deserialize)]
struct AppliedMembers {
    cluster_id: u64,
    /// The applied index. The sets reflect at least the entries up to this index.
    applied: u64,
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    removed: BTreeSet<u64>,
}

pub(super) fn respond(member: &impl LocalMember) -> Response<Bytes> {
    let applied = member.raft().applied();
    let cluster = member.cluster();
    let ids = |learner| {
        cluster.members.values().filter(|one| one.is_learner == learner).map(|one| one.id).collect()
    };
    let members = AppliedMembers {
        cluster_id: member.engine().cluster_id(),
        applied,
        voters: ids(false),
        learners: ids(true),
        removed: cluster.removed.iter().copied().collect(),
    };
    reply(StatusCode::OK, JSON, apply::to_json(&members).to_vec())
}

/// Queries the member at `url` whether it knows the member `id` as a voter, as a learner, as removed, or not
/// at all. None unless the responder belongs to this cluster and has applied `entry`.
pub async fn query(
    network: &impl Transport,
    url: &str,
    cluster_id: u64,
    entry: Index,
    id: u64,
) -> Option<Evidence> {
    let response =
        network.send(url, client::get(APPLIED_MEMBERS), Signing::Signed, PROBE_TIMEOUT).await.ok()?;
    let theirs = apply::from_json::<AppliedMembers>(response.body())
        .filter(|theirs| theirs.cluster_id == cluster_id && theirs.applied >= entry.0)?;
    let sets = [
        (theirs.voters, Evidence::Voter),
        (theirs.learners, Evidence::Learner),
        (theirs.removed, Evidence::Removed),
    ];
    Some(sets.iter().find(|(ids, _)| ids.contains(&id)).map_or(Evidence::Absent, |(_, evidence)| *evidence))
}
