//! Requests that only the leader can answer. Other members send them to its peer URLs, as etcd's do.
//!
//! Only the leader knows how much of the log a learner has. A follower asks the leader, waits through elections, and fails after the
//! request timeout. `service` does the same for leases.

use std::sync::Arc;
use std::time::{Duration, Instant};

use apply::Member as Other;
use engine::Error;

use crate::calls::promote;
use crate::member::Member;
use crate::membership::{ChangeError, Changed};

/// The time before a leader that did not answer is asked again (etcd's number).
const AGAIN: Duration = Duration::from_millis(50);

/// The interval at which a member without a leader looks for one. etcd waits for a whole election timeout.
const LEADER_LOOK: Duration = Duration::from_millis(10);

impl Member {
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
    pub(crate) fn urls_of(&self, leader: &Other) -> Vec<String> {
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
