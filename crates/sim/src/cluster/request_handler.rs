//! Handles the requests of clients, each as a task on the thread of a shard.

use std::convert::Infallible;
use std::pin::pin;

use api::Method;
use api::etcdserverpb::{LeaseKeepAliveRequest, ResponseHeader};
use api::raft_request::Command;
use api::raftpb::ConfChange;
use apply::{Body, Reply};
use engine::{Answer, Error};
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use raft::{EntryKind, NodeId, Proposal, Term};
use service::keep_alive::{KeepAliveError, keep_alive};
use service::kv::{self, KvReply};
use service::{Call, Credentials, consensus, leases, range};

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
        request => serve_client(thread, request).await?,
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

/// Admits a client's request and calls its function, as a transport does.
async fn serve(thread: &Thread<'_>, request: ClientRequest) -> Result<ClientAnswer, service::Error> {
    let admit = async |method| {
        let call = Call::new(method, Credentials::default());
        service::access::admit(thread, &call).await.map(|()| call)
    };
    let done = |header: Option<ResponseHeader>, body| {
        ClientAnswer::Done(Reply { revision: header.unwrap_or_default().revision, body })
    };
    let whole = |reply: KvReply| Ok(done(Some(reply.header), reply.into_whole()?));
    match request {
        ClientRequest::Put(request) => whole(kv::put(thread, &admit(Method::Put).await?, request).await?),
        ClientRequest::Delete(request) => {
            whole(kv::delete_range(thread, &admit(Method::DeleteRange).await?, request).await?)
        }
        ClientRequest::Txn(request) => whole(kv::txn(thread, &admit(Method::Txn).await?, request).await?),
        ClientRequest::Compact(request) => {
            let response = kv::compact(thread, &admit(Method::Compact).await?, request).await?;
            Ok(done(response.header, Body::Compaction(response)))
        }
        ClientRequest::Grant(request) => {
            let response = leases::grant(thread, &admit(Method::LeaseGrant).await?, request).await?;
            Ok(done(response.header, Body::LeaseGrant(response)))
        }
        ClientRequest::Revoke(request) => {
            let response = leases::revoke(thread, &admit(Method::LeaseRevoke).await?, request).await?;
            Ok(done(response.header, Body::LeaseRevoke(response)))
        }
        ClientRequest::Range(request) => {
            let response = range::range_whole(thread, &admit(Method::Range).await?, &request).await?;
            Ok(ClientAnswer::Read {
                revision: response.header.unwrap_or_default().revision,
                found: response.kvs,
            })
        }
        ClientRequest::Renew(id) => {
            let requests = stream::iter([Ok::<_, Infallible>(LeaseKeepAliveRequest { id })]);
            let mut responses = pin!(keep_alive(thread, admit(Method::LeaseKeepAlive).await?, requests));
            match responses.next().await.expect("each renewal has a response") {
                Ok(response) if response.ttl == 0 => Ok(ClientAnswer::LeaseNotFound),
                Ok(response) => Ok(ClientAnswer::Renewed(response.ttl)),
                Err(KeepAliveError::Renew(error)) => Err(error),
            }
        }
        other => unreachable!("{other:?} is a request of the administrator"),
    }
}

/// What a client learns from a result. A failed disk stops the member.
async fn serve_client(thread: &Thread<'_>, request: ClientRequest) -> Result<Option<ClientAnswer>, Halt> {
    let is_serializable = matches!(&request, ClientRequest::Range(range) if range.serializable);
    Ok(match serve(thread, request).await {
        Ok(answer) => {
            // A serializable read may be stale, but never older than the last one.
            if is_serializable && let ClientAnswer::Read { revision, .. } = &answer {
                let before = thread.member.read_revision.replace(*revision);
                ensure!(*revision >= before, "member {} went back to revision {revision}", thread.member.id);
            }
            Some(answer)
        }
        Err(service::Error::Rejected(_)) => Some(ClientAnswer::Rejected),
        Err(service::Error::Member(Error::TooManyRequests)) => Some(ClientAnswer::Refused),
        Err(service::Error::Member(_)) => None,
        Err(error) => return Err(Halt::Stopped(error.to_string())),
    })
}

// ---- membership, and requests of the member's own tasks ----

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
        return Some(ClientAnswer::Refused);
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
            let outcome = consensus::propose_anonymously(thread, request).await;
            answer_task(thread, &reply, matches!(outcome, Ok(Ok(_))))
        })
    });
}

fn answer_task(thread: &Thread<'_>, reply: &Pending<bool>, is_done: bool) -> Done {
    reply.set(is_done);
    thread.after(|_| 1, MemberEvent::RunTasks);
    Ok(())
}
