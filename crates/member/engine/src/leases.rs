//! Expiry and checkpoints of leases. The leader proposes them, and they take effect through the log.

use api::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest};
use auth::Caller;
use lease::LeaseId;
use raft::{Proposal, Term};

use crate::drive::drive;
use crate::host::Host;
use crate::lost_leader;
use crate::proposal::{internal_caller, internal_proposal};

/// The largest *gap*, which is the number of entries that are committed but not yet applied. Beyond it, new
/// proposals are refused. etcd has the same limit.
pub const MAX_GAP: u64 = 5_000;

/// The most leases revoked in one tick: if very many expire together, clients' proposals must still find
/// room.
const REVOKES_PER_TICK: usize = 2_000;

/// The most checkpoints proposed in one tick, all in one entry (etcd's number).
const CHECKPOINTS_PER_TICK: usize = 1_000;

/// The number of leases that may be revoked while `gap` entries are committed and not applied, and `revoking`
/// revocations are proposed and not applied. A slow sync can commit all proposed revocations at once, and
/// they must not fill the gap up to [`MAX_GAP`], at which clients are refused. So they may use only half of
/// it. Uncommitted entries of clients do not count, because many writers could otherwise stop all expiry.
fn revocation_limit(gap: u64, revoking: usize) -> usize {
    let waiting = gap.max(revoking as u64);
    let room = usize::try_from((MAX_GAP / 2).saturating_sub(waiting)).unwrap_or(usize::MAX);
    room.min(REVOKES_PER_TICK)
}

const _: () = assert!(REVOKES_PER_TICK as u64 <= MAX_GAP / 2);

/// Adds a tick of time for raft, as [`crate::Inbox::tick`] does. `stalled` means that the process has not run
/// for an election timeout or more. A leader also proposes the revocations of expired leases, and the
/// checkpoints that are due for other leases. Call [`crate::drive`] afterwards.
pub fn tick<H: Host>(host: &H, stalled: bool) {
    let engine = host.engine();
    engine.inbox.tick(1, stalled);
    // Advances the countdown after which the requests that were sent to a lost leader are failed.
    lost_leader::tick(host);
    if !engine.status.is_leader() {
        return;
    }
    let now = host.now();
    // While this member is blocked, as by a slow disk, renewals may be waiting in its queues, so no lease may
    // expire. `waits` has the times for which it has been blocked, and `consequences` derives what it must
    // suspend.
    let stall = engine.consequences(engine.status.waits());
    // Planted: waits-count.
    if stall.pauses_leases && !planted::is("waits-count") {
        return;
    }
    // The fence is set while the cluster hands its role over to a promoted replica.
    let is_fenced = engine.shared.cluster.get().lineage.fence.is_some();
    // Revoking a lease deletes its keys whatever their permissions are, so it runs as root.
    let caller = internal_caller(&engine.shared.auth);
    let may_checkpoint = may_checkpoint(host) && !stall.skips_checkpoints;
    let mut lessor = engine.shared.lessor.lock();
    // The proposals are bound to this term. A later leader may know of renewals that this one does not, so
    // this leader's revocations must not take effect in a later term.
    let term = engine.primary_term();
    let committed = engine.status.committed();
    let applied = engine.status.applied();
    // A renewal may be waiting until the committed entries are applied. The lessor gets both indexes, so that
    // it does not expire a lease during such a wait.
    lessor.record_backlog(now, committed, applied);
    // A cluster that is fenced for the promotion of a replica refuses all writes, including revocations.
    let limit =
        if is_fenced { 0 } else { revocation_limit(committed.saturating_sub(applied), lessor.revoking()) };
    let mut proposals: Vec<Proposal> = lessor
        .expired(now, limit)
        .into_iter()
        .map(|id| internal_proposal(&LeaseRevokeRequest { id: id.0 }, Some(term), caller.clone()))
        .collect();
    let due = match may_checkpoint {
        true => lessor.checkpoints_due(now, CHECKPOINTS_PER_TICK),
        false => Vec::new(),
    };
    drop(lessor);
    host.leases_expired(proposals.len());
    proposals.extend(checkpoints(&due, term, engine.settings.checkpoints_per_entry));
    // The inbox refuses the proposals only if the member stops, or if too many proposals are queued. Later
    // ticks then propose them again.
    let _ = engine.inbox.submit(&mut proposals, None);
}

/// True if checkpoints, which record the remaining TTLs of leases, may be written. They may not while a peer
/// is an etcd member: as leader without the feature gate `LeaseCheckpoint`, it would renew a lease only for
/// the checkpoint's remaining TTL, and so expire leases that are still in use.
fn may_checkpoint<H: Host>(host: &H) -> bool {
    !host.has_etcd_peer()
}

/// Proposals with the remaining times of leases, bound to this term.
fn checkpoints(left: &[(LeaseId, i64)], term: Term, per_entry: usize) -> impl Iterator<Item = Proposal> {
    left.chunks(per_entry).map(move |part| {
        let checkpoint = |&(id, remaining_ttl): &(LeaseId, i64)| LeaseCheckpoint { id: id.0, remaining_ttl };
        let checkpoints = part.iter().map(checkpoint).collect();
        internal_proposal(&LeaseCheckpointRequest { checkpoints }, Some(term), Caller::default())
    })
}

/// Proposes checkpoints of all leases, if this member leads. Called before it transfers its leadership or
/// stops, so that the next leader continues with the remaining times.
pub fn checkpoint_all_leases<H: Host>(host: &H) {
    let engine = host.engine();
    if !engine.status.is_leader() || !may_checkpoint(host) {
        return;
    }
    let mut lessor = engine.shared.lessor.lock();
    let term = engine.primary_term();
    let left = lessor.last_checkpoints(host.now());
    drop(lessor);
    // The inbox refuses the proposals only if the member stops, or if too many proposals are queued. The next
    // leader then starts the leases with their full TTLs.
    let mut proposals = checkpoints(&left, term, engine.settings.checkpoints_per_entry).collect();
    let _ = engine.inbox.submit(&mut proposals, None);
    drive(host);
}

/// Starts the clocks of all leases once the first entry of this leader's term is applied. Only then are all
/// earlier renewals and checkpoints applied. If the clocks started sooner, a lease could get the remaining
/// TTL of a checkpoint that a later renewal has cleared.
pub(crate) fn term_begun<H: Host>(host: &H, term: Term) {
    let engine = host.engine();
    let mut lessor = engine.shared.lessor.lock();
    // The leadership is checked under the lessor's lock. A leader that steps down first updates `status`, and
    // then takes this lock to demote the lessor. So a promotion cannot follow that demotion.
    if engine.status.is_leader() && engine.status.term() == term.0 && !lessor.is_primary() {
        lessor.promote(host.now());
        engine.set_primary_term(term);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocations_leave_room_for_clients() {
        assert_eq!(revocation_limit(0, 0), REVOKES_PER_TICK);
        assert_eq!(revocation_limit(MAX_GAP / 2 - 7, 0), 7);
        assert_eq!((revocation_limit(MAX_GAP / 2, 0), revocation_limit(u64::MAX, 0)), (0, 0));
    }
}
