//! The member's side of scheduled backups: when it may write them, and whether a restore drill has reproduced
//! its state.
//!
//! The backup writer ([`backup::run`]) has a thread of its own, which can neither run read rounds nor propose
//! entries. The writer requests both through [`QuorumRequests`], which the member serves on one of its async
//! runtimes.

use std::time::Duration;

use apply::StateChange;
use apply::backups::{Change, Record};
use backend::LongValues;
use backup::{Control, Error, Route};
use clock::Clock;
use datadir::{Action, Condition};
use engine::Engine;
use mvcc::{HashKv, Store};
use parking_lot::Mutex;
use raft::Term;
use tokio::sync::{Notify, oneshot};

use crate::calls::keep_history;
use crate::local::commit_until_applied;
use crate::waits::Work;
use crate::{LocalMember, MembershipHost};

/// How long the writer waits for a read round or a commit.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a leader that is to stop goes on serving while it uploads an incremental backup. With the rest of
/// the stop, this stays below the 30 seconds that Kubernetes and the systemd unit allow.
pub const LAST_UPLOAD: Duration = Duration::from_secs(18);

/// The additional time, after [`LAST_UPLOAD`], for backing up the last writes. If backups are already
/// failing, [`wind_down`] also waits only this long, instead of [`LAST_UPLOAD`].
pub const LAST_WRITES: Duration = Duration::from_secs(5);

/// Begins to stop the backup writer. A leader first writes an incremental backup, so that little is left to
/// upload once it has closed its connections.
pub async fn wind_down(host: &impl LocalMember, control: &Control) {
    if host.raft().is_leader() && !has_handed_over(host.engine()) {
        let limit = if control.status().failures == 0 { LAST_UPLOAD } else { LAST_WRITES };
        // The flush needs a quorum, and may time out when all members stop together. The writer logs what is
        // missing when it exits.
        let _ = clock::timeout(host, limit, control.flush()).await;
    }
    control.wind_down();
}

/// Lets the backup writer save the remaining writes and exit. Call it once the member acknowledges no more
/// writes. `elapsed` is the time since the shutdown began.
pub fn finish(control: &Control, elapsed: Duration) {
    control.finish(LAST_UPLOAD.saturating_sub(elapsed) + LAST_WRITES);
}

/// Whether a promoted replica has replaced this cluster. Implements [`backup::Source::has_handed_over`].
pub fn has_handed_over(engine: &Engine) -> bool {
    engine.shared().cluster.get().lineage.is_replaced()
}

/// Whether this member must write no backups, because its data differs from the majority's.
pub fn is_diverged(engine: &Engine) -> bool {
    // Planted: outvoted-member-backs-up. `waits()` has the conditions that block this member.
    // `Condition::allows` is the table of what a member may still do in each condition.
    engine.status().waits().differs_from_majority
        && !Condition::DiffersFromMajority.allows(Action::BackUp)
        && !planted::is("outvoted-member-backs-up")
}

/// The term in which this member leads, as far as it knows. None if it may not write backups: it is not the
/// leader, has not applied the entries of earlier terms, is diverged, or its cluster was replaced.
pub fn leading_term(engine: &Engine) -> Option<u64> {
    // The lessor (the table of leases) becomes primary when the leader applies the first entry of its term.
    // So `is_primary` shows that the entries of earlier terms are applied.
    let raft = engine.status();
    // A cluster that was replaced must not write backups, since the promoted replica may use the same bucket.
    (raft.is_leader() && engine.shared().lessor.lock().is_primary() && !has_handed_over(engine))
        .then(|| raft.term())
        .filter(|_| !is_diverged(engine))
}

/// The IDs of the other members that are connected.
pub fn connected_peers(host: &impl MembershipHost) -> Vec<u64> {
    let is_connected = |id: &u64| *id != host.id() && host.connected_for(*id).is_some();
    host.cluster().members.keys().copied().filter(is_connected).collect()
}

/// The member list, in the form that backups store. Implements [`backup::Source::members`].
pub fn members(host: &impl MembershipHost) -> Vec<backup::Member> {
    host.cluster().members.values().map(backup::Member::from).collect()
}

/// Whether the member `id` is expected to register itself in the backup folder, which it is if it is a voter
/// that responds and runs Cairn. Implements [`backup::Source::should_register`].
pub async fn should_register(host: &impl MembershipHost, id: u64) -> bool {
    let cluster = host.cluster();
    let Some(voter) = cluster.members.get(&id).filter(|other| !other.is_learner) else { return false };
    // The request for `--keep-history` serves only as a probe: a member that runs etcd fails it.
    keep_history::request(host, voter).await.is_ok()
}

/// The entry by which a member that has `--backup-url` adds its flags to the cluster's record of the backups.
pub(crate) fn own_flags(host: &impl LocalMember) -> Option<StateChange> {
    let flags = host.settings().backups.clone()?;
    Some(StateChange::from(&Change::Flags(host.id(), flags)))
}

/// Records that the data of `member` differs from the majority's, so that this leader or a later one writes a
/// new full backup.
pub(crate) async fn distrust(host: &impl LocalMember, member: u64) {
    // An empty record means that the cluster has no scheduled backups.
    if host.cluster().backups == Record::default() {
        return;
    }
    // If this member is the diverged leader, its writer can still publish a backup, so wait until the writer
    // has stopped.
    while member == host.id() && leading_term(host.engine()).is_some() {
        host.sleep(host.settings().heartbeat).await;
    }
    // Backups from before the entry `trusted_from` may have the member's wrong data.
    let change = Change::Differs { member, trusted_from: host.raft().committed() + 1 };
    commit_until_applied(host, Work::FullBackupRequest, StateChange::from(&change)).await;
}

/// What the writer needs from a quorum.
enum Request {
    ReadRound,
    Commit(Change, Term),
}

/// The writer's requests that the member has not begun yet.
#[derive(Default)]
pub struct QuorumRequests {
    waiting: Mutex<Vec<(Request, oneshot::Sender<bool>)>>,
    requested: Notify,
}

impl QuorumRequests {
    /// Whether a quorum confirms that this member leads in `term`. If so, it has applied all that was
    /// committed before the call.
    pub async fn confirm(&self, engine: &Engine, clock: &impl Clock, term: u64) -> bool {
        self.request(clock, Request::ReadRound).await && leading_term(engine) == Some(term)
    }

    /// Commits a change of the backup record in `term`. Returns true once it is applied. Implements
    /// [`backup::Source::record`].
    pub async fn record(&self, clock: &impl Clock, change: Change, term: u64) -> bool {
        self.request(clock, Request::Commit(change, Term(term))).await
    }

    async fn request(&self, clock: &impl Clock, request: Request) -> bool {
        let (reply, result) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            waiting.retain(|(_, reply)| !reply.is_closed());
            waiting.push((request, reply));
        }
        self.requested.notify_one();
        clock::timeout(clock, QUORUM_TIMEOUT, result).await == Some(Ok(true))
    }

    /// Serves the requests in order, once the member has published itself. Never returns.
    pub async fn serve(&self, host: &impl LocalMember) {
        host.phases().published.wait().await;
        loop {
            self.requested.notified().await;
            let waiting = std::mem::take(&mut *self.waiting.lock());
            for (request, reply) in waiting {
                let has_succeeded = match request {
                    Request::ReadRound => host.linearize().await.is_ok(),
                    Request::Commit(change, term) => {
                        host.commit(StateChange::from(&change), Some(term)).await.is_ok()
                    }
                };
                // The writer may have timed out.
                let _ = reply.send(has_succeeded);
            }
        }
    }
}

/// The hash of the member's own store at the last revision of `route`, the chain of backups that a drill
/// restores. None if that revision is compacted. Compute the hash before the drill, which may last longer
/// than the time between two compactions.
pub fn expected_hash(store: &Store, route: &Route) -> Option<HashKv> {
    // A route is a full backup, followed by the incremental parts in `log`.
    let revision = route.log.last().map_or(route.full.revision, |part| part.revision);
    // Long values enter the hash by their stored checksums, and are not read.
    store.hash_kv_with(revision, LongValues::Unread).ok()
}

/// Compares the hash of a state that a drill has restored from `route` with the [`expected_hash`].
pub fn check_drill(expected: Option<HashKv>, route: &Route, restored: &HashKv) -> Result<(), Error> {
    match expected {
        Some(own) if own.contradicts(restored) => {
            let why = format!(
                "restoring it to revision {} gives different keys or values from those of this member",
                restored.revision
            );
            Err(Error::Damaged { name: route.full.name.clone(), why })
        }
        _ => Ok(()),
    }
}
