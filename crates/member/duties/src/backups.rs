//! The member's side of scheduled backups: when it may write them, and whether a drill has restored its state.
//!
//! The writer ([`backup::run`]) has a thread of its own, which cannot make read rounds. It requests them through
//! [`Confirmations`], which the member serves on a shard.

use std::time::Duration;

use backend::LongValues;
use backup::{Control, Error, Protection, Route};
use clock::Clock;
use engine::Engine;
use futures_util::future::join_all;
use mvcc::{HashKv, Store};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::calls::{keep_history, placement};
use crate::{LocalMember, MembershipHost};

/// How long the writer waits for a read round.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a leader that is to stop goes on serving while it uploads an increment. With the rest of the stop, this stays below the
/// 30 seconds that Kubernetes and the systemd unit allow.
pub const LAST_UPLOAD: Duration = Duration::from_secs(18);

/// The time that is left afterwards for the last writes. A leader whose backups are failing tries its upload only for so long.
pub const LAST_WRITES: Duration = Duration::from_secs(5);

/// Begins the stop of a member's writer. A leader first writes an increment, so that little is left once it has closed its connections.
pub async fn wind_down(host: &impl LocalMember, control: &Control) {
    if host.raft().is_leader() && !has_handed_over(host.engine()) {
        let limit = if control.status().failures == 0 { LAST_UPLOAD } else { LAST_WRITES };
        // A round needs a quorum, and there is none when all members stop. The writer reports what is missing in the end.
        let _ = clock::timeout(host, limit, control.flush()).await;
    }
    control.wind_down();
}

/// Lets the writer save the rest and end, once the member acknowledges nothing any more. Its stop has lasted for `elapsed`.
pub fn finish(control: &Control, elapsed: Duration) {
    control.finish(LAST_UPLOAD.saturating_sub(elapsed) + LAST_WRITES);
}

/// See [`backup::Source::has_handed_over`].
pub fn has_handed_over(engine: &Engine) -> bool {
    engine.shared().cluster.get().lineage.is_replaced()
}

/// See [`backup::Source::is_outvoted`].
pub fn is_outvoted(engine: &Engine) -> bool {
    // Planted: outvoted-member-backs-up.
    engine.status().waits().is_outvoted && !planted::is("outvoted-member-backs-up")
}

/// The term in which this member leads, as far as it knows, once it has applied the entries of earlier terms.
pub fn leading_term(engine: &Engine) -> Option<u64> {
    // The clocks of leases start when the first entry of its term is applied.
    let raft = engine.status();
    // The promoted replica may write to the same bucket.
    (raft.is_leader() && engine.shared().lessor.lock().is_primary() && !has_handed_over(engine))
        .then(|| raft.term())
        .filter(|_| !is_outvoted(engine))
}

/// The IDs of the other members that are connected.
pub fn connected_peers(host: &impl MembershipHost) -> Vec<u64> {
    let is_connected = |id: &u64| *id != host.id() && host.connected_for(*id).is_some();
    host.cluster().members.keys().copied().filter(is_connected).collect()
}

/// See [`backup::Source::members`].
pub fn members(host: &impl MembershipHost) -> Vec<backup::Member> {
    host.cluster().members.values().map(backup::Member::from).collect()
}

/// See [`backup::Source::should_register`].
pub async fn should_register(host: &impl MembershipHost, id: u64) -> bool {
    let cluster = host.cluster();
    let Some(voter) = cluster.members.get(&id).filter(|other| !other.is_learner) else { return false };
    keep_history::request(host, voter).await.is_ok()
}

/// See [`backup::Source::other_voters`].
pub async fn other_voters(host: &impl MembershipHost) -> Vec<Protection> {
    let cluster = host.cluster();
    let peers = connected_peers(host);
    let voters = peers.iter().filter_map(|id| cluster.members.get(id)).filter(|other| !other.is_learner);
    let reports = join_all(voters.map(|voter| placement::request(host, voter))).await;
    reports.into_iter().flatten().filter_map(|report| report.backups).collect()
}

/// The writer's request for a read round. It makes one at a time.
#[derive(Default)]
pub struct Confirmations {
    request: Mutex<Option<oneshot::Sender<bool>>>,
    requested: Notify,
}

impl Confirmations {
    /// Whether a quorum confirms that this member leads in `term`. If so, it has applied all that was committed before the call.
    pub async fn confirm(&self, engine: &Engine, clock: &impl Clock, term: u64) -> bool {
        let (reply, confirmed) = oneshot::channel();
        *self.request.lock() = Some(reply);
        self.requested.notify_one();
        clock::timeout(clock, CONFIRMATION_TIMEOUT, confirmed).await == Some(Ok(true))
            && leading_term(engine) == Some(term)
    }

    /// Makes the read rounds, once the member is ready. Never returns.
    pub async fn serve(&self, host: &impl LocalMember) {
        host.phases().published.wait().await;
        loop {
            self.requested.notified().await;
            let reply = self.request.lock().take();
            if let Some(reply) = reply {
                // The writer may have timed out.
                let _ = reply.send(host.linearize().await.is_ok());
            }
        }
    }
}

/// The hash of the member's own store at the end of `route`, unless that is compacted. Take it before the drill,
/// which may last longer than the time between two compactions.
pub fn expected_hash(store: &Store, route: &Route) -> Option<HashKv> {
    let revision = route.log.last().map_or(route.full.revision, |part| part.revision);
    store.hash_kv_with(revision, LongValues::Unread).ok()
}

/// Compares the hash of a state that a drill has restored from `route` with the [`expected_hash`].
pub fn check_drill(expected: Option<HashKv>, route: &Route, restored: &HashKv) -> Result<(), Error> {
    // After a later compaction the hashes cannot be compared.
    let span = |hash: &HashKv| (hash.compact_revision, hash.revision);
    match expected {
        Some(own) if span(&own) == span(restored) && own.hash != restored.hash => {
            let why = format!(
                "restoring it to revision {} gives different keys or values from those of this member",
                restored.revision
            );
            Err(Error::Damaged { name: route.full.name.clone(), why })
        }
        _ => Ok(()),
    }
}
