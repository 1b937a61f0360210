//! The etcd v3 API: checks a request, passes it to the member, and fills in the header of the answer.
//!
//! [`Services`] takes every gRPC request of a connection. Most methods implement a trait of `api`, in the module with the
//! name of their service. `Range` and `Watch` do not go through the generated services, because their answers are written
//! from parts that exist in wire form already.
//!
//! | module | contents |
//! |---|---|
//! | `kv`, `range`, `stream_range` | KV: range, range stream, put, delete, txn, compact |
//! | `watch`, `watch_body` | Watch |
//! | `lease` | Lease: grant, revoke, keep-alive, time-to-live, list |
//! | `cluster` | Cluster: members added, removed, updated, promoted, listed |
//! | `maintenance` | Maintenance |
//! | `lock`, `election` | Lock and Election: `lock_queue` waits, `caller` calls other services in the client's name |
//! | `auth` | Auth: users, roles, permissions, tokens |
//! | `inspect` | Inspect, which only Cairn has: what is in a member, and what has changed |
//! | `access` | the caller's permission to begin a call |
//! | `leader` | calls that require a leader |
//! | `health`, `reflection` | gRPC's standard services |
//! | `quota` | the check for space before a write is proposed |
//! | `status` | gRPC codes and texts of all errors |
//! | `codec`, `segments`, `long_response` | responses in wire form; long ones, read and sent piece by piece |
//! | `cost`, `flow`, `incoming`, `outgoing` | the memory budget: what a request costs, its turn, its bytes on the way in and out |
//! | `facts` | what becomes known of a call, for the access log and for `load` |
//! | `load` | who keeps the member busy, and the last hour in numbers |
//! | `stats`, `slow` | what is logged; `ports::calls` counts |
//! | `trace`, `otlp` | traces, and their way to a collector |
//!
//! # Who answers
//!
//! A member may be behind, and does not know how far. So it answers alone only if the client has said that old data will do, or
//! asks for something about this very member.
//!
//! | call | answered |
//! |---|---|
//! | `Range`, `RangeStream`, a `Txn` of ranges alone | by this member if all ranges are `serializable`, else after asking the leader |
//! | a `Txn` with a comparison, or without operations | after asking the leader: neither can say that old data will do |
//! | `MemberList` | after asking the leader if `linearizable`, which clients set; else by this member |
//! | `Watch` | by this member, which sends every event once it knows it |
//! | `Status`, `Hash`, `HashKV`, `Defragment`, `Snapshot` | by this member, which they are about, also without a leader |
//! | `Inspect` | by this member, after asking the leader if there is one; `Overview` at once |
//! | `LeaseLeases`, `Authenticate` | after asking the leader |
//! | `LeaseKeepAlive`, `LeaseTimeToLive`, `MoveLeader` | by the leader |
//! | `Lock`, `Election` | by calls of the above, of which none is serializable |
//! | all others, also those that only read: `Alarm`, `AuthStatus`, `UserGet`, … | through the log |
//!
//! Users and roles are those of the state that is read. Calls that need the role `root`, and changes of users, first wait until
//! the member knows the users of now, if there is a leader (`access`).

mod access;
mod auth;
mod caller;
mod cluster;
mod codec;
mod cost;
mod election;
mod facts;
mod flow;
mod health;
mod incoming;
mod inspect;
mod keep_alive;
mod kv;
mod leader;
mod lease;
mod load;
mod lock;
mod lock_queue;
mod long_response;
mod maintenance;
mod otlp;
mod outgoing;
mod quota;
mod range;
mod reflection;
mod segments;
mod service;
mod slow;
mod stats;
mod status;
mod stream_range;
mod trace;
mod watch;
mod watch_body;

use std::sync::Arc;
use std::time::Instant;

use api::etcdserverpb::ResponseHeader;
use api::loggable;
use api::raft_request::{Command, Op};
use apply::Body;
use server::Member;
use tonic::{Extensions, Response, Status};

pub use access::{ClientAddress, ClientCertificate};
pub use incoming::RequestMemory;
pub use service::Services;

use ports::calls::Stats;
use trace::Trace;

/// What a method of a service returns.
pub(crate) type Answer<T> = Result<Response<T>, Status>;

/// Proposes a request in the name of the caller in `extensions`. Returns the header of the answer and the body from applying
/// it.
async fn propose(
    member: &Arc<Member>,
    extensions: &Extensions,
    command: impl Command,
) -> Result<(ResponseHeader, Body), Status> {
    let (header, body, _) = propose_counted(member, extensions, command).await?;
    Ok((header, body))
}

/// As [`propose`], with statistics for the log if it was slow. They are attached to an error, too.
async fn propose_counted<C: Command>(
    member: &Arc<Member>,
    extensions: &Extensions,
    command: C,
) -> Result<(ResponseHeader, Body, Option<Stats>), Status> {
    let began = Instant::now();
    let caller = access::caller(member, extensions)?;
    let mut entry = Arc::default();
    let outcome = member.propose_kept(&caller, command, &mut entry).await;
    let reply = outcome.map_err(status::server).and_then(|outcome| outcome.map_err(status::rejection));
    if let Some(facts) = facts::of(extensions) {
        // The services note operations on keys.
        let is_described = !facts.are_logged() || matches!(C::OP, Op::Put | Op::DeleteRange | Op::Txn);
        let request = if is_described { String::new() } else { loggable::command_in(&entry) };
        facts.note(|learned| {
            learned.bytes += entry.len();
            learned.revision = reply.as_ref().map_or(0, |reply| reply.revision);
            learned.request = request;
        });
        if let Ok(reply) = &reply {
            facts.proposed(member.authors(), reply);
        }
    }
    if let Some(trace) = extensions.get::<Trace>() {
        trace.entry(&entry, began, reply.as_ref().err().map(Status::message));
    }
    let stats = stats::are_needed(began, member.config().warning_request)
        .then(|| stats::of_entry(&entry, reply.as_ref().ok().map(|reply| &reply.body)))
        .flatten();
    match reply {
        Ok(reply) => Ok((member.header(reply.revision), reply.body, stats)),
        Err(mut status) => {
            if let Some(stats) = stats {
                status.set_source(Arc::new(stats));
            }
            Err(status)
        }
    }
}

/// The error if applying a command returned the body of another kind.
fn unexpected(body: &Body) -> Status {
    Status::internal(format!("unexpected outcome of a request: {body:?}"))
}
