//! Tells the members of a cluster from those of a twin: another cluster with the same cluster ID and member IDs.
//!
//! IDs are derived from settings, so a restored copy or a test cluster can have them, too. Only evidence counts: a member that is slow,
//! lacks an RPC or has compacted a revision is not called a twin.

use std::time::Duration;

use api::cairnpb::{MemberReport, MembersRequest, OverviewRequest, OverviewResponse};
use tokio::time::timeout;

use super::cluster::{Doubt, Link};
use super::landmark::Landmark;

/// How long a comparison may take. A member waits up to a second for the reports of its peers.
const COMPARISON_TIME: Duration = Duration::from_secs(2);

/// By how many seconds two reports of the start of one process can differ.
const START_TOLERANCE: u64 = 1;

/// What the peers of a member report to it. Empty if it lacks the RPC.
pub(super) async fn reports(link: &Link) -> Vec<MemberReport> {
    link.ask(MembersRequest {}).await.map(|response| response.members).unwrap_or_default()
}

/// Whether two connections with one cluster ID lead to different clusters. `peers` are the [`reports`] of `one`, or empty.
pub(super) async fn are_twins(one: &Link, other: &Link, peers: &[MemberReport]) -> bool {
    timeout(COMPARISON_TIME, compare(one, other, peers)).await.ok().flatten().unwrap_or(false)
}

async fn compare(one: &Link, other: &Link, peers: &[MemberReport]) -> Option<bool> {
    let before = one.ask(OverviewRequest {}).await.ok()?;
    let found = other.ask(OverviewRequest {}).await.ok()?;
    let is_same_member = id(&before) == id(&found);
    if is_same_member {
        // One process has one start, and its applied index only grows.
        let after = one.ask(OverviewRequest {}).await.ok()?;
        let is_between = (before.applied_index..=after.applied_index).contains(&found.applied_index);
        if !has_same_start(&before, &found) || id(&after) == id(&found) && !is_between {
            return Some(true);
        }
    } else if report_of(peers, &found).is_some_and(|peer| !has_same_start(peer, &found)) {
        return Some(true);
    }
    let is_damaged = |link: &Link| matches!(link.doubt(), Some(Doubt::Damaged | Doubt::Disputed));
    if before.is_damaged || found.is_damaged || is_damaged(one) || is_damaged(other) {
        return None;
    }
    let revision = before.header?.revision.min(found.header?.revision);
    if Landmark::change(one, revision).await?.is_at(other).await.ok()? {
        return Some(false);
    }
    // The histories differ. If the peer is the process that has this command's connection, it is a member with damaged data.
    let is_peer = |peer: &OverviewResponse| has_same_start(peer, &found) && peer.connections > 0;
    Some(is_same_member || !report_of(&reports(one).await, &found).is_some_and(is_peer))
}

fn id(overview: &OverviewResponse) -> u64 {
    overview.header.unwrap_or_default().member_id
}

fn has_same_start(one: &OverviewResponse, other: &OverviewResponse) -> bool {
    one.started.abs_diff(other.started) <= START_TOLERANCE
}

fn report_of<'a>(peers: &'a [MemberReport], member: &OverviewResponse) -> Option<&'a OverviewResponse> {
    peers.iter().find(|peer| peer.id == id(member))?.overview.as_ref()
}
