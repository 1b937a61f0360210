//! How a member handles requests of clients and of its own tasks, on the thread of a shard.

use std::rc::Rc;

use api::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};
use api::raft_request::{self, Command};
use engine::{Answer, Error, RequestId};
use lease::{LeaseId, PrimaryTerm, Renewal};
use mvcc::{KeyRange, RangeQuery};
use prost::Message as _;
use raft::{EntryKind, NodeId, Proposal, Term};

use super::checks::ensure;
use super::event::{Event, MemberEvent};
use super::member::{Done, Halt, Member, ShardThread};
use super::pending::Pending;
use super::plan::{Fault, MILLISECOND};
use super::requests::{
    ClientAnswer, ClientRequest, ProposalWaiter, QueuedWaiter, ReadWaiter, ShardAnswer, Token,
};
use super::sim_thread::Thread;

/// One shard of a member, on its thread.
pub(crate) struct RequestHandler<'a> {
    pub(crate) thread: &'a Thread<'a>,
    pub(crate) shard_thread: &'a ShardThread,
}

impl RequestHandler<'_> {
    fn member(&self) -> &Member {
        self.thread.member
    }

    pub(crate) fn handle(&self, token: Token, request: ClientRequest) -> Done {
        match request {
            ClientRequest::Put(request) => self.propose(ProposalWaiter::Client(token), &request)?,
            ClientRequest::Delete(request) => self.propose(ProposalWaiter::Client(token), &request)?,
            ClientRequest::Txn(request) => self.propose(ProposalWaiter::Client(token), &request)?,
            ClientRequest::Compact(request) => self.propose(ProposalWaiter::Client(token), &request)?,
            ClientRequest::Grant(request) => self.propose(ProposalWaiter::Client(token), &request)?,
            ClientRequest::Revoke(request) => self.propose(ProposalWaiter::Client(token), &request)?,
            ClientRequest::Range(range) => self.read(ReadWaiter::Range(token, range))?,
            ClientRequest::Serializable(range) => self.read_serializable(token, range)?,
            ClientRequest::Renew(id) => self.renew(token, id)?,
            ClientRequest::Change(change) => {
                self.propose_change(ProposalWaiter::Client(token), change, None)?
            }
            ClientRequest::Promote(id) => match self.member().engine.status().is_leader() {
                true => self.read(ReadWaiter::Promote(token, id))?,
                false => self.answer(token, self.not_leader()),
            },
            ClientRequest::Transfer(to) => {
                engine::checkpoint_all_leases(self.thread);
                self.member().engine.inbox().transfer(NodeId(to));
                engine::drive(self.thread);
                self.answer(token, ClientAnswer::Refused);
            }
            ClientRequest::LastCheckpoints => engine::checkpoint_all_leases(self.thread),
        }
        Ok(())
    }

    fn propose(&self, waiter: ProposalWaiter, command: &impl Command) -> Done {
        self.submit(waiter, |id| {
            let data = raft_request::encode(id.0, command).into();
            Proposal { id: id.0, kind: EntryKind::Normal, data, only_in: None }
        })
    }

    fn propose_change(
        &self,
        waiter: ProposalWaiter,
        change: api::raftpb::ConfChange,
        only_in: Option<Term>,
    ) -> Done {
        self.submit(waiter, |id| {
            let data = api::raftpb::ConfChange { id: Some(id.0), ..change }.encode_to_vec().into();
            Proposal { id: id.0, kind: EntryKind::ConfChange, data, only_in }
        })
    }

    fn submit(&self, waiter: ProposalWaiter, encode: impl FnOnce(RequestId) -> Proposal) -> Done {
        let waiter = QueuedWaiter { answers: Rc::clone(&self.shard_thread.answers), waiter };
        let submitted = self.shard_thread.shard.propose(self.thread, waiter, |id| {
            self.member().proposed.borrow_mut().insert(id);
            Ok(encode(id))
        });
        submitted.map_err(|error| Halt::Stopped(error.to_string()))
    }

    /// Joins the next read round.
    fn read(&self, waiter: ReadWaiter) -> Done {
        let waiter = QueuedWaiter { answers: Rc::clone(&self.shard_thread.answers), waiter };
        let joined = self.shard_thread.shard.read(self.thread, waiter);
        joined.map_err(|error| Halt::Stopped(error.to_string()))
    }

    /// Handles the answers of the shard.
    pub(crate) fn handle_answers(&self) -> Done {
        loop {
            let answer = self.shard_thread.answers.borrow_mut().pop_front();
            match answer {
                None => return Ok(()),
                Some(ShardAnswer::Proposal(waiter, answer)) => self.handle_proposal_answer(waiter, answer)?,
                Some(ShardAnswer::Read(ReadWaiter::Task(reply), result)) => {
                    self.answer_task(&reply, result.is_ok());
                }
                Some(ShardAnswer::Read(_, Err(_))) => {}
                Some(ShardAnswer::Read(waiter, Ok(()))) => match waiter {
                    ReadWaiter::Range(token, range) => self.answer(token, self.range(range)?),
                    ReadWaiter::Renew(token, id, primary_term) => {
                        self.renew_confirmed(token, id, primary_term)?;
                    }
                    ReadWaiter::Promote(token, id) => self.promote(token, id)?,
                    ReadWaiter::Task(_) => {}
                },
            }
        }
    }

    fn handle_proposal_answer(&self, waiter: ProposalWaiter, answer: Answer) -> Done {
        let token = match (waiter, &answer) {
            (ProposalWaiter::Task(reply), answer) => {
                self.answer_task(&reply, matches!(answer, Answer::Applied(Ok(_), _)));
                return Ok(());
            }
            // A checkpoint is rejected if the lease is gone, and the renewal then says so.
            (ProposalWaiter::Renewal(token, id), Answer::Applied(..)) => return self.renew(token, id),
            (ProposalWaiter::Client(token) | ProposalWaiter::Renewal(token, _), _) => token,
        };
        match answer {
            Answer::Applied(Ok(reply), _) => self.answer(token, ClientAnswer::Done(reply)),
            Answer::Applied(Err(_), _) => self.answer(token, ClientAnswer::Rejected),
            Answer::Failed(Error::TooManyRequests) => self.answer(token, ClientAnswer::Refused),
            // The outcome is unknown.
            Answer::Failed(_) | Answer::Postponed => {}
        }
        Ok(())
    }

    fn range(&self, range: KeyRange) -> Result<ClientAnswer, Halt> {
        let result = self.member().shared().store.range(&RangeQuery::new(range))?;
        let found = result.records.iter().map(mvcc::Record::decode).collect();
        Ok(ClientAnswer::Read { revision: result.revision, found })
    }

    /// A serializable read may be old, but never older than the last one.
    fn read_serializable(&self, token: Token, range: KeyRange) -> Done {
        let (member, answer) = (self.member(), self.range(range)?);
        if let ClientAnswer::Read { revision, .. } = &answer {
            let before = member.read_revision.replace(*revision);
            ensure!(*revision >= before, "member {} went back to revision {revision}", member.id);
        }
        self.answer(token, answer);
        Ok(())
    }

    fn not_leader(&self) -> ClientAnswer {
        ClientAnswer::NotLeader(self.member().engine.status().leader())
    }

    /// Renews a lease after a read round that begins now.
    pub(crate) fn renew(&self, token: Token, id: i64) -> Done {
        let primary_term = self.member().shared().lessor.lock().primary_term();
        match primary_term {
            // Planted: renew-without-round.
            Some(primary_term) if planted::is("renew-without-round") => {
                self.renew_confirmed(token, id, primary_term)
            }
            Some(primary_term) => self.read(ReadWaiter::Renew(token, id, primary_term)),
            None => {
                self.answer(token, self.not_leader());
                Ok(())
            }
        }
    }

    /// Renews a lease once a read round has confirmed that this member leads.
    fn renew_confirmed(&self, token: Token, id: i64, primary_term: PrimaryTerm) -> Done {
        let now = engine::Host::now(self.thread);
        let renewal = self.member().shared().lessor.lock().renew(primary_term, LeaseId(id), now);
        match renewal {
            Ok(Renewal::Renewed(ttl)) => self.answer(token, ClientAnswer::Renewed(ttl)),
            Ok(Renewal::ClearCheckpoint) => {
                let checkpoints = vec![LeaseCheckpoint { id, remaining_ttl: 0 }];
                let waiter = ProposalWaiter::Renewal(token, id);
                return self.propose(waiter, &LeaseCheckpointRequest { checkpoints });
            }
            Err(lease::Error::Expired) => {
                self.thread.after(|_| 50 * MILLISECOND, MemberEvent::RetryRenewal(token, id));
            }
            Err(lease::Error::NotPrimary) => self.answer(token, self.not_leader()),
            Err(_) => self.answer(token, ClientAnswer::LeaseNotFound),
        }
        Ok(())
    }

    /// Promotes a learner if it has nearly all of this leader's log.
    fn promote(&self, token: Token, id: u64) -> Done {
        let status = engine::status(self.thread);
        let keeps_up = status.peers.iter().any(|peer| {
            let has_caught_up = joining::has_caught_up(peer.matched.0, status.stable.0);
            peer.id.0 == id && peer.learner && peer.active && has_caught_up
        });
        if !keeps_up {
            self.answer(token, ClientAnswer::Refused);
            return Ok(());
        }
        let member = apply::Member { id, ..apply::Member::default() };
        let context = apply::ChangeContext { member, is_promote: true };
        let change = api::raftpb::ConfChange {
            id: None,
            r#type: Some(api::raftpb::ConfChangeType::ConfChangeAddNode.into()),
            node_id: Some(id),
            context: Some(apply::to_json(&context)),
        };
        self.propose_change(ProposalWaiter::Client(token), change, None)
    }

    /// Sends an answer to a client, unless a fault loses it.
    fn answer(&self, token: Token, answer: ClientAnswer) {
        self.thread.env(|env| {
            if env.lost_answers > 0 && env.random.below(1000) < env.lost_answers {
                return env.fault_counts.count(Fault::LostAnswer);
            }
            let delay = 100 + env.random.below(2 * MILLISECOND);
            env.queue.after(delay, Event::Answer(token, answer));
        });
    }

    // ---- requests of the member's own tasks ----

    pub(crate) fn linearize(&self, reply: Pending<bool>) -> Done {
        self.read(ReadWaiter::Task(reply))
    }

    pub(crate) fn change_members(
        &self,
        change: api::raftpb::ConfChange,
        only_in: Option<Term>,
        reply: Pending<bool>,
    ) -> Done {
        self.propose_change(ProposalWaiter::Task(reply), change, only_in)
    }

    pub(crate) fn propose_for_task(&self, request: &impl Command, reply: Pending<bool>) -> Done {
        self.propose(ProposalWaiter::Task(reply), request)
    }

    fn answer_task(&self, reply: &Pending<bool>, is_done: bool) {
        reply.set(is_done);
        self.thread.after(|_| 1, MemberEvent::RunTasks);
    }
}
