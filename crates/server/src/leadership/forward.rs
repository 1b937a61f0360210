//! Requests that only the leader can answer. Other members send them to its peer URLs, as etcd's do.
//!
//! Renewals of leases enter no log, only the leader's clock knows the time that a lease has left, and only the leader
//! knows how much of the log a learner has. A member that does not lead asks the leader, waits through elections, and
//! gives up at the time limit of requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use apply::Member as Other;
use bytes::Bytes;
use engine::Error;
use lease::LeaseId;

use crate::calls::{leases, promote};
use crate::member::Member;
use crate::membership::{ChangeError, Changed};

/// The time before a leader that did not answer is asked again (etcd's number).
pub(super) const AGAIN: Duration = Duration::from_millis(50);

/// The interval at which a member without a leader looks for one. etcd waits for a whole election timeout.
const LEADER_LOOK: Duration = Duration::from_millis(10);

/// The keys of a lease that are listed under one lock of the lessor.
const KEYS_PER_LOOK: usize = 1_000;

/// The reason why a lease could not be renewed or read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseError {
    /// There is no such lease.
    NotFound,
    /// This member is not the primary for leases, or no longer.
    NotPrimary,
    /// The member failed.
    Failed(Error),
}

impl From<Error> for LeaseError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<lease::Error> for LeaseError {
    fn from(error: lease::Error) -> Self {
        match error {
            lease::Error::NotPrimary => Self::NotPrimary,
            _ => Self::NotFound,
        }
    }
}

impl Member {
    /// The remaining time of a lease, with its keys on request, here or at the leader. The answer has no header.
    ///
    /// # Errors
    /// As [`Member::renew_leases`].
    pub async fn lease_time_to_live(
        self: &Arc<Self>,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, LeaseError> {
        let until = Instant::now() + self.request_timeout();
        loop {
            if self.raft().is_leader() {
                match self.lease_time_to_live_here(request).await {
                    // This error makes the client repeat the request; the time would be meaningless.
                    Err(LeaseError::NotPrimary) => return Err(Error::LeaderChanged.into()),
                    result => return result,
                }
            }
            let leader = self.await_leader(until).await?;
            if leader.id != self.id() {
                for url in &self.urls_of(&leader) {
                    let limit = self.attempt_timeout(until);
                    let asked =
                        leases::ask_time_to_live(self.credentials(), (leader.id, url), request, limit)
                            .await?;
                    if let Some(response) = asked {
                        return Ok(response);
                    }
                }
            }
            self.pause(AGAIN, until).await?;
        }
    }

    /// The same on this member alone.
    ///
    /// # Errors
    /// [`LeaseError::NotPrimary`] where it does not lead.
    pub async fn lease_time_to_live_here(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, LeaseError> {
        self.linearize().await?;
        let id = LeaseId(request.id);
        let left = self.lessor().lock().time_to_live(id, self.now())?;
        let keys = if request.keys { self.lease_keys(id).await? } else { Vec::new() };
        Ok(LeaseTimeToLiveResponse {
            header: None,
            id: request.id,
            ttl: left.remaining,
            granted_ttl: left.granted,
            keys,
        })
    }

    /// The keys of a lease at one moment. Many are listed on another thread.
    async fn lease_keys(&self, id: LeaseId) -> Result<Vec<Bytes>, Error> {
        let lessor = Arc::clone(&self.shared().lessor);
        let is_long = lessor.lock().key_count(id) > KEYS_PER_LOOK;
        let list = move || {
            let mut list = lessor.lock().begin_key_list(id);
            loop {
                let complete = lessor.lock().list_keys(&mut list, KEYS_PER_LOOK);
                if let Some(keys) = complete {
                    return keys.into_iter().map(Bytes::from).collect();
                }
            }
        };
        if is_long { tokio::task::spawn_blocking(list).await.map_err(|_| Error::Stopped) } else { Ok(list()) }
    }

    /// Asks the leader to promote a learner.
    pub(crate) async fn promote_at_leader(self: &Arc<Self>, id: u64, token: Option<&str>) -> Changed {
        let until = Instant::now() + self.request_timeout();
        loop {
            let leader = self.await_leader(until).await?;
            if leader.id == self.id() {
                // This member is the leader by now.
                match self.promote_here(id).await {
                    Err(ChangeError::Failed(Error::NotLeader)) => {}
                    result => return result,
                }
            } else {
                for url in &self.urls_of(&leader) {
                    match promote::ask(self.credentials(), (leader.id, url), id, token, left(until)).await {
                        Err(ChangeError::Unforeseen(words)) => {
                            tracing::warn!(error = words, "failed to forward a member promote request");
                        }
                        result => return result,
                    }
                }
            }
            self.pause(AGAIN, until).await?;
        }
    }

    /// The URLs to try for a request to the leader: that of its open stream if there is one, since the member list may have
    /// stale or unreachable ones.
    pub(super) fn urls_of(&self, leader: &Other) -> Vec<String> {
        self.peers().connected_url(leader.id).map_or_else(|| leader.peer_urls.clone(), |url| vec![url])
    }

    /// The leader; waits until there is one.
    async fn await_leader(&self, until: Instant) -> Result<Other, Error> {
        loop {
            let leader = self.cluster().members.get(&self.raft().leader()).cloned();
            match leader {
                Some(leader) => return Ok(leader),
                None => self.pause(LEADER_LOOK, until).await.map_err(|error| match error {
                    Error::Timeout => Error::NoLeader,
                    error => error,
                })?,
            }
        }
    }

    /// The time limit of one request to a leader. After an election timeout there may be another one: a paused leader
    /// must not keep a short lease from being renewed at its successor.
    fn attempt_timeout(&self, until: Instant) -> Duration {
        left(until).min(self.config().election_timeout)
    }

    /// Waits a moment.
    async fn pause(&self, moment: Duration, until: Instant) -> Result<(), Error> {
        if Instant::now() + moment > until {
            return Err(Error::Timeout);
        }
        tokio::select! {
            () = tokio::time::sleep(moment) => Ok(()),
            () = self.stopping() => Err(Error::Stopped),
        }
    }
}

fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}
