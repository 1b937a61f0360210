//! Handles the requests of clients, each as a task on the thread of a shard.

use std::time::Duration;

use api::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};
use api::raft_request::{self, Command};
use api::raftpb::ConfChange;
use clock::Clock;
use engine::{Answer, Error};
use lease::{LeaseId, Renewal};
use mvcc::{KeyRange, RangeQuery};
use prost::Message as _;
use raft::{EntryKind, NodeId, Proposal, Term};

use super::checks::ensure;
use super::event::{Event, MemberEvent};
use super::member::{Done, Halt};
use super::pending::Pending;
use super::plan::{Fault, MILLISECOND};
use super::requests::{ClientAnswer, ClientRequest, Token};
use super::sim_thread::Thread;

/// Serves a request. The client gets no response if the outcome is unknown.
pub(crate) async fn handle(thread: &Thread<'_>, token: Token, request: ClientRequest) -> Done {
    let engine = &thread.member.engine;
    let answer = match request {
        ClientRequest::Put(request) => to_client(propose(thread, request).await),
        ClientRequest::Delete(request) => to_client(propose(thread, request).await),
        ClientRequest::Txn(request) => to_client(propose(thread, request).await),
        ClientRequest::Compact(request) => to_client(propose(thread, request).await),
        ClientRequest::Grant(request) => to_client(propose(thread, request).await),
        ClientRequest::Revoke(request) => to_client(propose(thread, request).await),
        ClientRequest::Range(keys) => match thread.linearize().await {
            Ok(()) => Some(range(thread, keys)?),
            Err(_) => None,
        },
        ClientRequest::Serializable(keys) => Some(read_serializable(thread, keys)?),
        ClientRequest::Renew(id) => renew(thread, id).await,
        ClientRequest::Change(change) => to_client(propose_change(thread, change, None).await),
        ClientRequest::Promote(id) => promote(thread, id).await,
        ClientRequest::Transfer(to) => {
            engine::checkpoint_all_leases(thread);
            engine.inbox().transfer(NodeId(to));
            engine::drive(thread);
            Some(ClientAnswer::Refused)
        }
        ClientRequest::LastCheckpoints => {
            engine::checkpoint_all_leases(thread);
            None
        }
    };
    if let Some(answer) = answer {
        respond(thread, token, answer);
    }
    Ok(())
}

/// Sends a response to a client, unless a fault loses it.
fn respond(thread: &Thread<'_>, token: Token, answer: ClientAnswer) {
    thread.env(|env| {
        if env.lost_answers > 0 && env.random.below(1000) < env.lost_answers {
            return env.fault_counts.count(Fault::LostAnswer);
        }
        let delay = 100 + env.random.below(2 * MILLISECOND);
        env.queue.after(delay, Event::Answer(token, answer));
    });
}

fn to_client(answer: Answer) -> Option<ClientAnswer> {
    match answer {
        Answer::Applied(Ok(reply), _) => Some(ClientAnswer::Done(reply)),
        Answer::Applied(Err(_), _) => Some(ClientAnswer::Rejected),
        Answer::Failed(Error::TooManyRequests) => Some(ClientAnswer::Refused),
        Answer::Failed(_) | Answer::Postponed => None,
    }
}

async fn propose(thread: &Thread<'_>, command: impl Command) -> Answer {
    let encode = |id: engine::RequestId| {
        let data = raft_request::encode(id.0, &command).into();
        Proposal { id: id.0, kind: EntryKind::Normal, data, only_in: None }
    };
    thread.submit(encode).await
}

fn range(thread: &Thread<'_>, range: KeyRange) -> Result<ClientAnswer, Halt> {
    let result = thread.member.shared().store.range(&RangeQuery::new(range))?;
    let found = result.records.iter().map(mvcc::Record::decode).collect();
    Ok(ClientAnswer::Read { revision: result.revision, found })
}

/// A serializable read may be old, but never older than the last one.
fn read_serializable(thread: &Thread<'_>, keys: KeyRange) -> Result<ClientAnswer, Halt> {
    let (member, answer) = (thread.member, range(thread, keys)?);
    if let ClientAnswer::Read { revision, .. } = &answer {
        let before = member.read_revision.replace(*revision);
        ensure!(*revision >= before, "member {} went back to revision {revision}", member.id);
    }
    Ok(answer)
}

/// Renews a lease after a read round that begins now.
async fn renew(thread: &Thread<'_>, id: i64) -> Option<ClientAnswer> {
    let lessor = &thread.member.shared().lessor;
    loop {
        let Some(primary_term) = lessor.lock().primary_term() else { return Some(not_leader(thread)) };
        // Planted: renew-without-round.
        if !planted::is("renew-without-round") {
            thread.linearize().await.ok()?;
        }
        let renewal = lessor.lock().renew(primary_term, LeaseId(id), thread.now());
        match renewal {
            Ok(Renewal::Renewed(ttl)) => return Some(ClientAnswer::Renewed(ttl)),
            Ok(Renewal::ClearCheckpoint) => {
                let checkpoints = vec![LeaseCheckpoint { id, remaining_ttl: 0 }];
                if let Answer::Failed(_) = propose(thread, LeaseCheckpointRequest { checkpoints }).await {
                    return None;
                }
            }
            Err(lease::Error::Expired) => Clock::sleep(thread, Duration::from_millis(50)).await,
            Err(lease::Error::NotPrimary) => return Some(not_leader(thread)),
            Err(_) => return Some(ClientAnswer::LeaseNotFound),
        }
    }
}

// ---- membership, and requests of the member's own tasks ----

fn not_leader(thread: &Thread<'_>) -> ClientAnswer {
    ClientAnswer::NotLeader(thread.member.engine.status().leader())
}

async fn propose_change(thread: &Thread<'_>, change: ConfChange, only_in: Option<Term>) -> Answer {
    let encode = |id: engine::RequestId| {
        let data = ConfChange { id: Some(id.0), ..change }.encode_to_vec().into();
        Proposal { id: id.0, kind: EntryKind::ConfChange, data, only_in }
    };
    thread.submit(encode).await
}

/// Promotes a learner if it has nearly all of this leader's log.
async fn promote(thread: &Thread<'_>, id: u64) -> Option<ClientAnswer> {
    if !thread.member.engine.status().is_leader() {
        return Some(not_leader(thread));
    }
    thread.linearize().await.ok()?;
    let status = engine::status(thread);
    let keeps_up = status.peers.iter().any(|peer| {
        let has_caught_up = joining::has_caught_up(peer.matched.0, status.stable.0);
        peer.id.0 == id && peer.learner && peer.active && has_caught_up
    });
    if !keeps_up {
        return Some(ClientAnswer::Refused);
    }
    let member = apply::Member { id, ..apply::Member::default() };
    let context = apply::ChangeContext { member, is_promote: true };
    let change = ConfChange {
        id: None,
        r#type: Some(api::raftpb::ConfChangeType::ConfChangeAddNode.into()),
        node_id: Some(id),
        context: Some(apply::to_json(&context)),
    };
    to_client(propose_change(thread, change, None).await)
}

pub(crate) fn linearize(thread: &Thread<'_>, reply: Pending<bool>) {
    thread.spawn(move |thread| {
        Box::pin(async move { answer_task(thread, &reply, thread.linearize().await.is_ok()) })
    });
}

pub(crate) fn change_members(
    thread: &Thread<'_>,
    change: ConfChange,
    only_in: Option<Term>,
    reply: Pending<bool>,
) {
    thread.spawn(move |thread| {
        Box::pin(async move {
            let answer = propose_change(thread, change, only_in).await;
            answer_task(thread, &reply, matches!(answer, Answer::Applied(Ok(_), _)))
        })
    });
}

pub(crate) fn propose_for_task(thread: &Thread<'_>, request: impl Command + 'static, reply: Pending<bool>) {
    thread.spawn(move |thread| {
        Box::pin(async move {
            let answer = propose(thread, request).await;
            answer_task(thread, &reply, matches!(answer, Answer::Applied(Ok(_), _)))
        })
    });
}

fn answer_task(thread: &Thread<'_>, reply: &Pending<bool>, is_done: bool) -> Done {
    reply.set(is_done);
    thread.after(|_| 1, MemberEvent::RunTasks);
    Ok(())
}
