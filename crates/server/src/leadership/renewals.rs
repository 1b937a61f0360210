//! Renewals of leases, many at once: whoever keeps thousands of leases alive renews them in the same moment, most of all
//! after a pause.
//!
//! All renewals of a batch share one read round at the leader, one entry in the log where checkpoints must be cleared,
//! and one request where another member leads.
//!
//! A leader renews a lease only after a majority has confirmed, in a round that began after the request, that it leads. Its
//! revocations and checkpoints are bound to its term, so those of a deposed leader are void.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use engine::Error;
use lease::{LeaseId, Renewal};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::forward::{AGAIN, LeaseError};
use crate::calls::leases::{MAX_BATCH, ask_to_renew};
use crate::member::Member;

/// The leases that are renewed under one lock of the lessor.
const RENEWALS_PER_LOOK: usize = 1_000;

/// The interval at which the renewal of an expired lease checks whether it is revoked.
const EXPIRED_LOOK: Duration = Duration::from_millis(50);

/// The result of the renewal of one lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewed {
    /// It has its whole time to live again, in seconds.
    For(i64),
    /// There is no such lease.
    NotFound,
    /// It has expired, but it exists until its revocation is applied. Ask again before the client is told.
    Expired,
}

impl Renewed {
    /// The time to live in a leader's answer to another member.
    pub(crate) fn ttl(self) -> i64 {
        match self {
            Renewed::For(ttl) => ttl,
            Renewed::NotFound => 0,
            Renewed::Expired => -1,
        }
    }

    pub(crate) fn from_ttl(ttl: i64) -> Self {
        match ttl {
            0 => Renewed::NotFound,
            ..0 => Renewed::Expired,
            ttl => Renewed::For(ttl),
        }
    }
}

impl Member {
    /// Renews leases, here or at the leader. The results are in the order of `ids`.
    ///
    /// # Errors
    /// [`LeaseError::Failed`] where no leader could be asked in time.
    pub async fn renew_leases(self: &Arc<Self>, ids: &[i64]) -> Result<Vec<Renewed>, LeaseError> {
        if self.raft().is_leader() {
            match self.renew_leases_here(ids).await {
                // There is another leader by now: ask that one.
                Err(LeaseError::NotPrimary) => {}
                result => return result,
            }
        }
        let mut results = Vec::with_capacity(ids.len());
        for part in ids.chunks(MAX_BATCH) {
            let (tell, told) = oneshot::channel();
            if self.leadership().renewals.add(Waiting { ids: part.to_vec(), tell }) {
                tokio::spawn(forward(Arc::clone(self)));
            }
            match tokio::time::timeout(self.request_timeout(), told).await {
                Ok(Ok(renewed)) => results.extend(renewed),
                Ok(Err(_)) => return Err(Error::Stopped.into()),
                Err(_) if self.raft().leader() == 0 => return Err(Error::NoLeader.into()),
                Err(_) => return Err(Error::Timeout.into()),
            }
        }
        Ok(results)
    }

    /// Renews leases at the leader, whoever it is. None if that should be tried again.
    async fn renew_at_leader(self: &Arc<Self>, ids: &[i64]) -> Option<Vec<Renewed>> {
        let limit = self.config().election_timeout;
        let leader = self.cluster().members.get(&self.raft().leader()).cloned()?;
        if leader.id == self.id() {
            return tokio::time::timeout(limit, self.renew_leases_here(ids)).await.ok()?.ok();
        }
        for url in &self.urls_of(&leader) {
            // After an election timeout there may be another leader: a paused one must not keep a short lease from being
            // renewed at its successor.
            if let Ok(Some(renewed)) = ask_to_renew(self.credentials(), (leader.id, url), ids, limit).await {
                return Some(renewed);
            }
        }
        None
    }

    /// The same on this member alone.
    ///
    /// # Errors
    /// [`LeaseError::NotPrimary`] where it does not lead.
    pub async fn renew_leases_here(self: &Arc<Self>, ids: &[i64]) -> Result<Vec<Renewed>, LeaseError> {
        let mut results = vec![Renewed::NotFound; ids.len()];
        let mut waiting: Vec<usize> = (0..ids.len()).collect();
        while !waiting.is_empty() {
            // A deposed leader that does not know it would promise time that the new leader does not give. So every
            // renewal needs a read round that starts after it, shared with all others of that moment, which also makes
            // sure that the lease's grant is applied. The term is read before the round, and the renewal is bound to
            // it.
            let primary_term = self.lessor().lock().primary_term();
            self.linearize().await?;
            let Some(primary_term) = primary_term else {
                // Just elected: the entry that read rounds wait for also starts the clocks of leases.
                match self.lessor().lock().is_primary() {
                    true => continue,
                    false => return Err(LeaseError::NotPrimary),
                }
            };
            if failpoints::ARMED {
                tokio::time::sleep(failpoints::delay("beforeCheckpointInLeaseRenew")).await;
            }
            let mut checkpointed = Vec::new();
            for part in waiting.chunks(RENEWALS_PER_LOOK) {
                let mut lessor = self.lessor().lock();
                for &at in part {
                    results[at] = match lessor.renew(primary_term, LeaseId(ids[at]), self.now()) {
                        Ok(Renewal::Renewed(ttl)) => {
                            self.metrics().leases_renewed.inc();
                            Renewed::For(ttl)
                        }
                        Ok(Renewal::ClearCheckpoint) => {
                            checkpointed.push(at);
                            continue;
                        }
                        Err(lease::Error::Expired) => Renewed::Expired,
                        Err(lease::Error::NotPrimary) => return Err(LeaseError::NotPrimary),
                        Err(_) => Renewed::NotFound,
                    };
                }
            }
            if !checkpointed.is_empty() {
                let ids: Vec<i64> = checkpointed.iter().map(|&at| ids[at]).collect();
                let longest = self.config().max_request_bytes;
                self.clearings().clear(ids, longest, |request| self.propose(request)).await?;
            }
            waiting = checkpointed;
        }
        Ok(results)
    }

    /// Renews a lease on this member alone, and returns its time to live in seconds. Waits for the end of a lease that
    /// has expired.
    ///
    /// # Errors
    /// [`LeaseError::NotFound`]; [`LeaseError::NotPrimary`] where it does not lead.
    pub async fn renew_lease_here(self: &Arc<Self>, id: i64) -> Result<i64, LeaseError> {
        loop {
            match self.renew_leases_here(&[id]).await?[..] {
                [Renewed::For(ttl)] => return Ok(ttl),
                [Renewed::Expired] => tokio::time::sleep(EXPIRED_LOOK).await,
                _ => return Err(LeaseError::NotFound),
            }
        }
    }
}

/// Renewals that wait for the leader's answer. One request to the leader is under way at a time, and those that arrive
/// meanwhile share the next: thousands of clients may renew one lease each, all in the same moment.
#[derive(Default)]
pub(crate) struct ForwardedRenewals(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    /// Whether a task asks the leader.
    is_served: bool,
}

struct Waiting {
    ids: Vec<i64>,
    tell: oneshot::Sender<Vec<Renewed>>,
}

impl ForwardedRenewals {
    /// Adds renewals. True if the caller must start the task that forwards them.
    fn add(&self, waiting: Waiting) -> bool {
        let mut queue = self.0.lock();
        queue.waiting.push_back(waiting);
        !std::mem::replace(&mut queue.is_served, true)
    }

    /// The next renewals for one request. None if the task is over.
    fn take(&self) -> Option<Vec<Waiting>> {
        let queue = &mut *self.0.lock();
        // Some clients have gone, or have waited for too long.
        queue.waiting.retain(|waiting| !waiting.tell.is_closed());
        let mut leases = 0;
        let fits = |waiting: &&Waiting| {
            leases += waiting.ids.len();
            leases <= MAX_BATCH
        };
        let count = queue.waiting.iter().take_while(fits).count();
        queue.is_served = count > 0;
        (count > 0).then(|| queue.waiting.drain(..count).collect())
    }

    /// Puts renewals back that have no answer yet.
    fn put_back(&self, waiting: Vec<Waiting>) {
        let queue = &mut *self.0.lock();
        waiting.into_iter().rev().for_each(|waiting| queue.waiting.push_front(waiting));
    }
}

/// Forwards renewals to the leader until none wait.
async fn forward(member: Arc<Member>) {
    let queue = &member.leadership().renewals;
    while let Some(batch) = queue.take() {
        let ids: Vec<i64> = batch.iter().flat_map(|waiting| waiting.ids.iter().copied()).collect();
        let Some(renewed) = member.renew_at_leader(&ids).await else {
            queue.put_back(batch);
            tokio::time::sleep(AGAIN).await;
            continue;
        };
        let mut rest = renewed.into_iter();
        for Waiting { ids, tell } in batch {
            // The client may have gone.
            let _ = tell.send(rest.by_ref().take(ids.len()).collect());
        }
    }
}
