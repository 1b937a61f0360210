//! Renews leases in batches: a client with thousands of leases renews them all at once, especially after a
//! pause.
//!
//! The renewals of a batch share one read round at the leader, one log entry if checkpoints must be cleared,
//! and one request if another member leads.
//!
//! A lease's *checkpoint* is its remaining TTL as recorded in the log, from which a new leader continues. A
//! renewal must clear the checkpoint first.
//!
//! A renewal is acknowledged only after a majority has confirmed the leader's term, in a read round that
//! began after the request. The leader's revocations and checkpoints are bound to its term, so those of a
//! deposed leader have no effect.

mod forwarding;

use std::time::Duration;

use api::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};
use engine::Error;
use lease::{LeaseId, Renewal};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::consensus::propose_anonymously;
use crate::leases::{ITEMS_PER_LOCK, LeaseError};
use crate::{RequestEvent, ServiceHost};
pub(crate) use forwarding::ForwardedRenewals;
pub use forwarding::forward;

/// The most leases in one request to the leader.
pub const MAX_FORWARDED: usize = 5_000;

/// The interval at which the renewal of an expired lease checks whether it has been revoked.
pub(crate) const EXPIRED_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The most checkpoints that one entry clears. Such an entry has about 200 kB, and occupies the apply thread
/// for a few milliseconds.
const CLEARINGS_PER_ENTRY: usize = 10_000;

/// The most bytes that the clearing of one checkpoint adds to an entry. It is used to keep the entry within
/// `--max-request-bytes`.
const CLEARING_BYTES: usize = 32;

/// The result of the renewal of one lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewed {
    /// The lease has its full TTL again, which is this many seconds.
    For(i64),
    /// There is no such lease.
    NotFound,
    /// The lease has expired, but it exists until its revocation is applied. Retry before responding to the
    /// client.
    Expired,
}

impl Renewed {
    /// Encodes the result as the TTL in the leader's response to another member.
    pub fn ttl(self) -> i64 {
        match self {
            Renewed::For(ttl) => ttl,
            Renewed::NotFound => 0,
            Renewed::Expired => -1,
        }
    }

    /// The inverse of [`Renewed::ttl`].
    pub fn from_ttl(ttl: i64) -> Self {
        match ttl {
            0 => Renewed::NotFound,
            ..0 => Renewed::Expired,
            ttl => Renewed::For(ttl),
        }
    }
}

/// Renews leases, here or at the leader. The results are in the order of `ids`. Checks no permissions.
pub async fn renew(host: &impl ServiceHost, ids: &[i64]) -> Result<Vec<Renewed>, LeaseError> {
    // After a handover, the members renew no leases. A replica still does, by forwarding to the promoted
    // cluster.
    if crate::consensus::has_handed_over(host) && host.as_replica().is_none() {
        return Err(LeaseError::NotPrimary);
    }
    if host.status().is_leader() {
        match renew_as_leader(host, ids, None).await {
            // This member has lost the leadership meanwhile, so the renewal is forwarded below.
            Err(LeaseError::NotPrimary) => {}
            result => return result,
        }
    }
    let mut results = Vec::with_capacity(ids.len());
    for part in ids.chunks(MAX_FORWARDED) {
        let (sender, renewed) = oneshot::channel();
        // `add` queues the renewals, and returns true if no task is forwarding the queue yet.
        if host.service().forwarded.add(part.to_vec(), sender) {
            host.spawn_renewal_forwarder();
        }
        match clock::timeout(host, host.service().settings.request_timeout, renewed).await {
            Some(Ok(renewed)) => results.extend(renewed),
            _ if host.status().leader() == 0 => return Err(Error::NoLeader.into()),
            _ => return Err(Error::Timeout.into()),
        }
    }
    Ok(results)
}

/// Renews leases by this member's clock, or returns [`LeaseError::NotPrimary`].
///
/// A member that forwards renewals can run the read round itself. `confirms` is then the term that its round
/// confirms. If that term is the current one, a lease that exists here is renewed without another round.
pub async fn renew_as_leader(
    host: &impl ServiceHost,
    ids: &[i64],
    mut confirms: Option<u64>,
) -> Result<Vec<Renewed>, LeaseError> {
    let lessor = &host.shared().lessor;
    // A lease must not expire while its renewal waits for a slow read round.
    for part in ids.chunks(ITEMS_PER_LOCK) {
        let mut lessor = lessor.lock();
        let now = host.now();
        part.iter().for_each(|&id| lessor.defer_expiry(LeaseId(id), now));
    }
    let mut results = vec![Renewed::NotFound; ids.len()];
    // The positions in `ids` of the leases that have no result yet.
    let mut waiting: Vec<usize> = (0..ids.len()).collect();
    while !waiting.is_empty() {
        // A leader that does not know that it is deposed would acknowledge a renewal that the new leader does
        // not honor. So each renewal needs a read round that starts after the request has arrived. The round
        // also ensures that the lease's grant is applied. `primary_term` is read before the round, and the
        // renewal succeeds only if the lessor is still the primary in that term.
        let primary_term = lessor.lock().primary_term();
        let is_confirmed = confirms.take() == Some(host.status().term());
        // Planted: renew-without-round.
        if primary_term.is_none() || !(is_confirmed || planted::is("renew-without-round")) {
            host.read_index().await?;
        }
        // After a handover, the promoted replica decides when leases expire, so this member renews none.
        if crate::consensus::has_handed_over(host) {
            return Err(LeaseError::NotPrimary);
        }
        let Some(primary_term) = primary_term else {
            // This member was not the primary before the round. If it was just elected, it is the primary
            // now: the round waits for the first entry of the term, which also makes the lessor the primary.
            match lessor.lock().is_primary() {
                true => continue,
                false => return Err(LeaseError::NotPrimary),
            }
        };
        // Tests can inject a delay here, under the name of etcd's failpoint.
        if failpoints::ARMED {
            host.sleep(failpoints::delay("beforeCheckpointInLeaseRenew")).await;
        }
        let mut checkpointed = Vec::new();
        let mut unknown = Vec::new();
        for part in waiting.chunks(ITEMS_PER_LOCK) {
            let mut lessor = lessor.lock();
            for &at in part {
                results[at] = match lessor.renew(primary_term, LeaseId(ids[at]), host.now()) {
                    Ok(Renewal::Renewed(ttl)) => {
                        host.observe(&RequestEvent::LeaseRenewed);
                        Renewed::For(ttl)
                    }
                    Ok(Renewal::ClearCheckpoint) => {
                        checkpointed.push(at);
                        continue;
                    }
                    Err(lease::Error::Expired) => Renewed::Expired,
                    Err(lease::Error::NotPrimary) => return Err(LeaseError::NotPrimary),
                    // No round has run here, so the forwarding follower may have applied the lease's grant
                    // before this leader. The lease is retried after a round.
                    Err(_) if is_confirmed => {
                        unknown.push(at);
                        continue;
                    }
                    Err(_) => Renewed::NotFound,
                };
            }
        }
        if !checkpointed.is_empty() {
            clear_checkpoints(host, checkpointed.iter().map(|&at| ids[at]).collect()).await?;
        }
        waiting = [checkpointed, unknown].concat();
    }
    Ok(results)
}

/// Renews one lease as etcd's leader does for a peer: returns its time to live, and waits for the revocation
/// of an expired lease.
pub async fn renew_one_as_leader(
    host: &impl ServiceHost,
    id: i64,
    confirms: Option<u64>,
) -> Result<i64, LeaseError> {
    loop {
        match renew_as_leader(host, &[id], confirms).await?[..] {
            [Renewed::For(ttl)] => return Ok(ttl),
            [Renewed::Expired] => host.sleep(EXPIRED_POLL_INTERVAL).await,
            _ => return Err(LeaseError::NotFound),
        }
    }
}

/// Renewed leases whose checkpoints must still be cleared.
#[derive(Default)]
pub(crate) struct Clearings {
    waiting: Mutex<Vec<i64>>,
    /// Held while an entry is proposed, so that only one is in flight.
    proposing: tokio::sync::Mutex<()>,
}

/// Clears the checkpoints of leases on all members. After a leader change every lease needs this once, so
/// leases that arrive while an entry is in flight share the next one.
async fn clear_checkpoints(host: &impl ServiceHost, ids: Vec<i64>) -> Result<(), Error> {
    let service = host.service();
    service.clearings.waiting.lock().extend(ids);
    let _proposing = service.clearings.proposing.lock().await;
    // The list is empty if the previous entry has included these leases. If that entry failed, the renewal
    // finds the checkpoint again and retries.
    let ids = std::mem::take(&mut *service.clearings.waiting.lock());
    let per_entry = (service.settings.max_request_bytes / CLEARING_BYTES).clamp(1, CLEARINGS_PER_ENTRY);
    for part in ids.chunks(per_entry) {
        let checkpoints = part.iter().map(|&id| LeaseCheckpoint { id, remaining_ttl: 0 }).collect();
        // A rejection means that a lease is gone, which the renewal reports.
        let _ = propose_anonymously(host, LeaseCheckpointRequest { checkpoints }).await?;
    }
    Ok(())
}
