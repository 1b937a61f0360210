//! Proposals and linearizable reads of this member's clients, which wait on the shard of the calling thread.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use api::etcdserverpb::RequestHeader;
use api::raft_request::{self, Command};
use api::raftpb::{ConfChange, ConfChangeType};
use apply::{Rejection, Reply};
use auth::Caller;
use engine::{Answer, Applying, Error, MAX_GAP};
use prost::Message as _;
use raft::{Change, ChangeKind, EntryKind, Proposal, Term};
use tokio::sync::oneshot;

use crate::member::Member;
use crate::shard::Shard;
use crate::slow;

/// The time after which a read round counts as slow (etcd's number).
const SLOW_READ: Duration = Duration::from_secs(1);

impl clock::Clock for Member {
    fn now(&self) -> Duration {
        self.now()
    }

    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(time)
    }
}

impl Member {
    /// Proposes a request and waits until it is applied here. It has no user: while authentication is enabled, only
    /// requests of members themselves are accepted without one.
    pub async fn propose(&self, command: impl Command) -> Result<Result<Reply, Rejection>, Error> {
        self.propose_as(&Caller::default(), command).await
    }

    /// As [`Member::propose`], for what this member has found out as the leader of `term`: its successor may know better. If
    /// there is one by now, the request enters no log and times out.
    ///
    /// # Errors
    /// As there.
    pub async fn propose_in<C: Command>(
        &self,
        term: Term,
        command: C,
    ) -> Result<Result<Reply, Rejection>, Error> {
        let began = Instant::now();
        let answer = self.post(&Caller::default(), &command, &mut Arc::default(), false, Some(term))?;
        let outcome = self.outcome(answer).await;
        self.metrics().answered(C::OP, outcome.is_ok(), began.elapsed());
        Ok(outcome?.0)
    }

    /// As [`Member::propose`], in the name of a caller.
    ///
    /// # Errors
    /// As there.
    pub async fn propose_as<C: Command>(
        &self,
        caller: &Caller,
        command: C,
    ) -> Result<Result<Reply, Rejection>, Error> {
        self.propose_kept(caller, command, &mut Arc::default()).await
    }

    /// As [`Member::propose_as`], but waits until the outcome is known, for a caller that has to undo the request if nobody
    /// wants it any more.
    ///
    /// # Errors
    /// The request is in no log, or has been lost on the way.
    pub async fn propose_until_known(
        &self,
        caller: &Caller,
        command: impl Command,
    ) -> Result<Result<Reply, Rejection>, Error> {
        let answer = self.post(caller, &command, &mut Arc::default(), true, None)?;
        drop(command);
        Ok(self.outcome(answer).await?.0)
    }

    /// As [`Member::propose`], by the member's own right.
    ///
    /// # Errors
    /// As there.
    pub async fn propose_internal(&self, command: impl Command) -> Result<Result<Reply, Rejection>, Error> {
        self.propose_as(&engine::internal_caller(self.auth()), command).await
    }

    /// The same. Also returns the encoded request, for a caller that logs it.
    ///
    /// # Errors
    /// As there.
    pub async fn propose_kept<C: Command>(
        &self,
        caller: &Caller,
        command: C,
        encoded: &mut Arc<[u8]>,
    ) -> Result<Result<Reply, Rejection>, Error> {
        let began = Instant::now();
        let outcome = async {
            let answer = self.post(caller, &command, encoded, false, None)?;
            // The command is encoded by now, and a large value need not be kept twice.
            drop(command);
            self.outcome(answer).await
        };
        let outcome = outcome.await;
        let took = began.elapsed();
        // Requests that are refused at once are not timed.
        if !matches!(outcome, Err(Error::TooManyRequests)) {
            self.metrics().answered(C::OP, outcome.is_ok(), took);
        }
        if took > slow::TRACED {
            let (reply, applying) = match &outcome {
                Ok((outcome, applying)) => (outcome.as_ref().ok(), *applying),
                Err(_) => (None, None),
            };
            slow::proposed(encoded, began - self.started(), took, applying, reply);
        }
        outcome.map(|(outcome, _)| outcome)
    }

    /// Proposes a change of the members, waits until it is applied here, and returns the members after it. With `only_in`,
    /// the change enters the log only in that term.
    pub async fn propose_change(
        &self,
        change: Change,
        context: Vec<u8>,
        only_in: Option<Term>,
    ) -> Result<Result<Vec<apply::Member>, Rejection>, Error> {
        let kind = match change.kind {
            ChangeKind::AddNode => ConfChangeType::ConfChangeAddNode,
            ChangeKind::RemoveNode => ConfChangeType::ConfChangeRemoveNode,
            ChangeKind::UpdateNode => ConfChangeType::ConfChangeUpdateNode,
            ChangeKind::AddLearnerNode => ConfChangeType::ConfChangeAddLearnerNode,
        };
        let answer = Shard::with(|shard| {
            shard.propose(false, |id| {
                let change = ConfChange {
                    id: Some(id.0),
                    r#type: Some(kind.into()),
                    node_id: Some(change.node.0),
                    context: (!context.is_empty()).then(|| context.into()),
                };
                let data = change.encode_to_vec().into();
                Ok(Proposal { id: id.0, kind: EntryKind::ConfChange, data, only_in })
            })
        })?;
        let (outcome, _) = self.outcome(answer).await?;
        Ok(outcome.map(|reply| match reply.body {
            apply::Body::Members(members) => members,
            _ => Vec::new(),
        }))
    }

    async fn outcome(
        &self,
        answer: oneshot::Receiver<Answer>,
    ) -> Result<(Result<Reply, Rejection>, Option<Applying>), Error> {
        let _pending = self.raft().pending_proposal();
        match answer.await {
            Ok(Answer::Applied(outcome, applying)) => Ok((outcome, applying)),
            Ok(Answer::Failed(error)) => {
                self.metrics().proposals_failed.inc();
                Err(error)
            }
            // Shards keep postponed requests.
            Ok(Answer::Postponed) | Err(_) => Err(Error::Stopped),
        }
    }

    fn post(
        &self,
        caller: &Caller,
        command: &impl Command,
        encoded: &mut Arc<[u8]>,
        is_patient: bool,
        only_in: Option<Term>,
    ) -> Result<oneshot::Receiver<Answer>, Error> {
        if self.config().switches.as_ref().is_some_and(|dev| dev.is_killed.load(Ordering::Acquire)) {
            return Err(Error::Stopped);
        }
        if self.raft().committed().saturating_sub(self.raft().applied()) > MAX_GAP {
            self.metrics().proposals_failed.inc();
            return Err(Error::TooManyRequests);
        }
        Shard::with(|shard| {
            shard.propose(is_patient, |id| {
                let header =
                    RequestHeader { id: id.0, username: caller.user.clone(), auth_revision: caller.revision };
                let data = raft_request::encode_as(&header, command);
                if data.len() > self.config().max_request_bytes {
                    return Err(Error::RequestTooLarge);
                }
                *encoded = data.into();
                let data = Arc::clone(encoded);
                Ok(Proposal { id: id.0, kind: EntryKind::Normal, data, only_in })
            })
        })
    }

    /// Waits until all entries that were committed when this was called are applied here (ReadIndex, thesis §6.4).
    pub async fn linearize(&self) -> Result<(), Error> {
        self.linearize_since(Instant::now()).await.map(drop)
    }

    /// The same for a request that has begun at `began`. Returns the time at the end, so that the clock is read only
    /// once.
    pub async fn linearize_since(&self, began: Instant) -> Result<Instant, Error> {
        let confirmed = Shard::with(Shard::read)?.await.unwrap_or(Err(Error::Stopped));
        let agreed = Instant::now();
        if agreed - began > SLOW_READ {
            self.metrics().slow_read_indexes.inc();
        }
        if confirmed.is_err() {
            self.metrics().read_indexes_failed.inc();
        }
        confirmed.map(|()| agreed)
    }
}
