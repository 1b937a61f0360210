//! Distinguishes the members of a cluster from those of a *twin*: another cluster with the same cluster ID
//! and member IDs.
//!
//! IDs are derived from settings, so a restored copy or a test cluster can have them, too. Only evidence
//! counts: a member that is slow, lacks an RPC or has compacted a revision is not called a twin.

use std::time::Duration;

use api::cairnpb::{MemberReport, MembersRequest, OverviewRequest, OverviewResponse};
use api::etcdserverpb::{MemberListRequest, StatusRequest};
use tokio::time::timeout;

use super::fingerprint::Fingerprint;
use super::link::{DataProblem, Link};

/// How long a comparison may take besides its round trips. By default, a member waits a second for the
/// reports of its peers.
const COMPARISON_TIME: Duration = Duration::from_secs(2);

/// Returns the reports that a member collects from its peers. The list is empty if the member lacks the
/// Members RPC.
pub(crate) async fn reports(link: &Link) -> Vec<MemberReport> {
    link.send(MembersRequest {}).await.map(|response| response.members).unwrap_or_default()
}

/// Whether two connections with one cluster ID lead to different clusters. `peers` are the [`reports`] of
/// `one`, or empty.
pub(crate) async fn are_twins(one: &Link, other: &Link, peers: &[MemberReport]) -> bool {
    // A confirmation is the part of a status response in which a member states that it is up to date.
    if let Some((one, other)) = one.confirmation.zip(other.confirmation) {
        // Members that follow the same leader process belong to one cluster. (`leader_process` is the number
        // that identifies the leader's process, or 0.) Otherwise a comparison is needed. Only root has the
        // permission for it, so for other users there is no evidence.
        if one.leader_process != 0 && one.leader_process == other.leader_process || !one.is_root {
            return false;
        }
    }
    // `took` is the time that connecting needed, which was at least two round trips. A comparison takes up to
    // six round trips on each connection, so three times as long.
    let limit = COMPARISON_TIME + 3 * (one.took + other.took);
    timeout(limit, compare(one, other, peers)).await.ok().flatten().unwrap_or(false)
}

/// Returns whether the links lead to twins, or `None` if there is no evidence either way.
async fn compare(one: &Link, other: &Link, peers: &[MemberReport]) -> Option<bool> {
    if !one.is_cairn || !other.is_cairn {
        let (first, second) = tokio::join!(is_ahead(one, other), is_ahead(other, one));
        return Some(first == Some(true) || second == Some(true));
    }
    let before = one.send(OverviewRequest {}).await.ok()?;
    let found = other.send(OverviewRequest {}).await.ok()?;
    let is_same_member = id(&before) == id(&found);
    if is_same_member {
        // The applied index of a process only grows. If both links lead to one process, the index in `found`
        // (from `other`) lies between the indexes in `before` and `after` (both from `one`).
        let after = one.send(OverviewRequest {}).await.ok()?;
        let is_between = (before.applied_index..=after.applied_index).contains(&found.applied_index);
        if !is_same_process(&before, &found) || id(&after) == id(&found) && !is_between {
            return Some(true);
        }
    } else if report_of(peers, &found).is_some_and(|peer| !is_same_process(peer, &found)) {
        return Some(true);
    }
    let is_damaged =
        |link: &Link| matches!(link.data_problem(), Some(DataProblem::Damaged | DataProblem::Disputed));
    if before.is_damaged || found.is_damaged || is_damaged(one) || is_damaged(other) {
        return None;
    }
    let revision = before.header?.revision.min(found.header?.revision);
    // Compare the fingerprints of the write at `revision`, the newest revision that both servers have.
    if Fingerprint::change(one, revision).await?.is_matched_by(other).await.ok()? {
        return Some(false);
    }
    // The histories differ. If `other` is the very process that `one` has as its peer, and that peer has a
    // client connection (this command's), then `other` is a member with damaged data, and not a twin.
    let is_peer = |peer: &OverviewResponse| is_same_process(peer, &found) && peer.connections > 0;
    Some(is_same_member || !report_of(&reports(one).await, &found).is_some_and(is_peer))
}

/// Whether `one` has applied an entry that the cluster of `other` has not committed, which is impossible
/// within one cluster. This check needs only etcd's RPCs.
async fn is_ahead(one: &Link, other: &Link) -> Option<bool> {
    let applied = one.send(StatusRequest {}).await.ok()?.raft_applied_index;
    let confirmed = other.send(MemberListRequest { linearizable: true }).await.ok()?;
    let status = other.send(StatusRequest {}).await.ok()?;
    // A proxy can pass the two requests to different members.
    let is_same = confirmed.header?.member_id == status.header?.member_id;
    // etcd before 3.5 ignores `linearizable`.
    let is_old = ["3.3.", "3.4."].iter().any(|old| status.version.starts_with(old));
    (is_same && !is_old).then_some(applied > status.raft_index.max(status.raft_applied_index))
}

fn id(overview: &OverviewResponse) -> u64 {
    overview.header.unwrap_or_default().member_id
}

/// Whether two overviews have the same process number, which identifies one run of a server. etcd reports
/// none, so all etcd members count as the same process.
pub(crate) fn is_same_process(one: &OverviewResponse, other: &OverviewResponse) -> bool {
    one.process == other.process
}

fn report_of<'a>(peers: &'a [MemberReport], member: &OverviewResponse) -> Option<&'a OverviewResponse> {
    peers.iter().find(|peer| peer.id == id(member))?.overview.as_ref()
}
