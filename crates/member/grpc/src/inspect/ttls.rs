//! Looks up the remaining TTLs of many leases, which only the leader knows.

use std::collections::HashMap;
use std::sync::Arc;

use api::etcdserverpb::LeaseTimeToLiveRequest;
use futures_util::{StreamExt as _, stream};
use lease::LeaseId;
use server::Member;
use service::Call;

use super::cluster::peer_timeout;

/// The remaining time of a lease that the leader did not report.
pub(super) const UNKNOWN: i64 = -1;

/// The most concurrent requests from a follower to the leader.
const PARALLEL: usize = 8;

/// The remaining seconds of each lease. Leases that the leader has not reported before the timeout get
/// [`UNKNOWN`].
pub(super) async fn of(member: &Arc<Member>, call: &Call, leases: Vec<i64>) -> HashMap<i64, i64> {
    let mut ttls = HashMap::new();
    let mut unknown = Vec::new();
    for id in leases {
        let left = member.lessor().lock().time_to_live(LeaseId(id), member.now());
        let ttl = left.map_or(UNKNOWN, |left| left.remaining);
        let is_new = ttls.insert(id, ttl).is_none();
        // The lookup fails if this member does not lead or lacks the lease. `ttl` is then `UNKNOWN`, and is
        // requested from the leader.
        if is_new && ttl < 0 {
            unknown.push(id);
        }
    }
    let request_ttl = |id: i64| {
        let member = Arc::clone(member);
        async move {
            service::leases::leaders_time_to_live(&*member, LeaseTimeToLiveRequest { id, keys: false }).await
        }
    };
    let responses = stream::iter(unknown).map(request_ttl).buffer_unordered(PARALLEL);
    let responses: Vec<_> =
        responses.take_until(tokio::time::sleep(peer_timeout(member, call))).collect().await;
    ttls.extend(responses.into_iter().flatten().map(|lease| (lease.id, lease.ttl)));
    ttls
}
