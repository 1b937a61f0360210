//! Serves the requests of replicas, with this member or replica as their source.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::AlarmType;
use apply::Lineage;
use bytes::Bytes;
use controllers::capabilities::{Capability, CapabilityError, require_all};
use engine::{Error, MAX_GAP};
use go_compat::page::{error, not_allowed, reply};
use http::{Method, StatusCode};
use prost::Message as _;
use raft::{Entry, EntryKind, Index, Term};
use replica::wire::{
    self, Call, Commands, Leases, NextPiece, Piece, Reason, Refusal, ReplicaCheck, Request, Response,
};
use replica::{Feed, Link as _, Upstream};
use service::leases::{LeaseError, leaders_time_to_live};
use service::renewals::{MAX_FORWARDED, Renewed, renew};
use tokio::time::timeout;

use super::link::CONTENT_TYPE;
use crate::member::Member;
use crate::spawn;

/// The size from which a response is compressed on a thread that serves no clients.
const LONG_RESPONSE_BYTES: usize = 16 << 10;
/// How long a request waits for a leader or for a hash. After that it is refused, and the replica repeats it.
const WAIT: Duration = Duration::from_secs(1);

/// Responds to a request at [`wire::PATH`].
pub(crate) async fn respond(member: &Arc<Member>, request: &http::Request<Bytes>) -> http::Response<Bytes> {
    if request.method() != Method::POST {
        return not_allowed(&Method::POST);
    }
    let caller = peer::caller(request);
    let remote = request.extensions().get::<peer::Remote>();
    let Some(request) = wire::decode::<Request>(request.body()) else {
        return error(StatusCode::BAD_REQUEST, "the request is malformed");
    };
    // A request can name the source that it is meant for, since a load balancer may route it elsewhere. 0
    // means any source.
    if request.turn.is_some_and(|turn| ![0, member.id()].contains(&turn.source)) {
        return error(StatusCode::MISDIRECTED_REQUEST, "the request is meant for another source");
    }
    // A request without a call may announce that its sender is being promoted. A replica agrees to only one
    // promotion in each incarnation, so the announcement may be refused.
    let refusal = match request.call {
        Some(_) => None,
        None => super::promotion::record_announcement(member, &request).await.err(),
    };
    let refuse = |refusal| Response {
        source: replica::describe(&**member),
        refusal: Some(refusal),
        ..Response::default()
    };
    // The long responses to one replica are encoded one at a time, under a lock that the replica's ID
    // selects.
    let encoding_locks = &member.replication.encoding;
    let encoding_lock = &encoding_locks[request.replica as usize % encoding_locks.len()];
    // A request for entries is held open until there are new ones, so it must be refused when this process
    // stops.
    let is_long_poll = matches!(request.call, Some(Call::Feed(_)));
    let new_replica = new_replica(member, &request);
    let response = match refusal {
        Some(refusal) => refuse(refusal),
        None => tokio::select! {
            response = replica::respond(&**member, request) => response,
            () = member.replication.leaving.wait(), if is_long_poll => refuse(unavailable("is stopping")),
        },
    };
    if let Some((id, name)) = new_replica.filter(|(id, _)| member.replication.feed.has_follower(*id)) {
        tracing::info!(
            "replica-id" = format!("{id:x}"),
            name,
            "remote-addr" = remote.map(|remote| &*remote.0),
            credential = if caller.is_signed { "cluster secret" } else { "peer certificate" },
            "a new replica receives all data"
        );
    }
    let body = match response.encoded_len() {
        ..LONG_RESPONSE_BYTES => Ok(wire::encode(&response)),
        _ => {
            let _guard = encoding_lock.lock().await;
            spawn::blocking(move || wire::encode(&response)).await
        }
    };
    match body {
        Ok(body) => reply(StatusCode::OK, CONTENT_TYPE, body),
        Err(_) => error(StatusCode::SERVICE_UNAVAILABLE, "server stopped"),
    }
}

/// The ID and the name of a replica that requests data, if it does not follow this process yet.
fn new_replica(member: &Member, request: &Request) -> Option<(u64, String)> {
    let report = match &request.call {
        Some(Call::Feed(reports)) => reports.replicas.first(),
        Some(Call::Snapshot(_)) => request.report.as_ref(),
        _ => return None,
    };
    let name = || report.map(|report| report.name.clone()).unwrap_or_default();
    (!member.replication.feed.has_follower(request.replica)).then(|| (request.replica, name()))
}

pub(super) fn unavailable(text: impl Into<String>) -> Refusal {
    Refusal::new(Reason::Unavailable, text)
}

/// The reason why this process must not be a source right now, if there is one.
fn obstacle(member: &Member) -> Option<Refusal> {
    // Before it is published, a member may not have applied the entry that begins its incarnation.
    let phase =
        if member.replication.is_replica() { &member.phases.checked } else { &member.phases.published };
    if !phase.is_set() {
        return Some(unavailable("is starting, or has no leader"));
    }
    if member.replication.leaving.is_set() {
        return Some(unavailable("is stopping"));
    }
    let is_corrupt =
        member.alarms().get(AlarmType::Corrupt.into()).any(|alarm| alarm.member_id == member.id());
    let is_diverged = member.replication.cluster_hash.is_diverged()
        || !controllers::corruption::consistency_status(member).permits(datadir::Action::Serve);
    (is_corrupt || is_diverged || member.damage().is_some()).then(|| unavailable("has damaged data"))
}

impl replica::Host for Member {
    fn ids(&self) -> (u64, u64) {
        (self.cluster_id(), self.id())
    }

    fn lineage(&self) -> Lineage {
        self.cluster().lineage.clone()
    }

    fn applied(&self) -> u64 {
        self.raft().applied()
    }

    fn leadership(&self) -> (u64, u64) {
        (self.raft().term(), if self.leadership.is_stalled() { 0 } else { self.raft().leader() })
    }

    fn timeouts(&self) -> (Duration, Duration) {
        (self.config().duties.election_timeout, self.config().request_timeout())
    }

    fn obstacle(&self) -> Option<Refusal> {
        obstacle(self)
    }

    fn feed(&self) -> &Feed {
        &self.replication.feed
    }

    fn upstream(&self) -> Option<&Upstream> {
        self.replication.upstream()
    }

    async fn read_log(&self, after: u64, bytes: usize) -> Result<Option<(Term, Vec<Entry>)>, Refusal> {
        let _turn = self.replication.log_turn.acquire().await;
        let reader = self.replication.log();
        let (member, reader) = self.this().zip(reader).ok_or_else(|| unavailable("is stopping"))?;
        let reading = spawn::blocking(move || {
            // The stable index is the one up to which this process's log is durable. Beyond it, the disk may
            // still have entries that a later leader has replaced.
            let committed = Index(member.raft().committed());
            let upto = committed.min(member.raft_status().stable);
            if upto.0 < after {
                return Err(unavailable("has not yet written the requested entry to its WAL"));
            }
            reader
                .read(Index(after), upto, bytes)
                .map_err(|error| unavailable(format!("cannot read its WAL: {error}")))
        });
        reading.await.map_err(|_| unavailable("is stopping"))?
    }

    async fn read_snapshot(&self, next: NextPiece) -> Result<Piece, Refusal> {
        // Incarnation 0 means that the cluster has none yet, so the request comes from its first replica.
        if self.cluster().lineage.incarnation == 0 {
            begin_incarnation(self).await?;
        }
        self.replication.transfers.read(self, next).await
    }

    async fn serve_as_member(&self, call: Call) -> Result<Response, Refusal> {
        timeout(WAIT, self.leadership.wait_for_leader()).await.map_err(|_| no_leader(Error::NoLeader))?;
        let failed = |error: LeaseError| {
            unavailable(format!("cannot reach the leader: {}", service::Error::from(error)))
        };
        let nothing = Response::default();
        match call {
            Call::ReadIndex(()) => {
                self.linearize().await.map_err(no_leader)?;
                Ok(Response { read_index: self.raft().committed(), ..nothing })
            }
            Call::Propose(Commands { data }) => Ok(Response { too_large: propose(self, data)?, ..nothing }),
            Call::Renew(Leases { ids }) if ids.len() <= MAX_FORWARDED => {
                let renewed = renew(self, &ids).await.map_err(failed)?;
                Ok(Response { ttls: renewed.into_iter().map(Renewed::ttl).collect(), ..nothing })
            }
            Call::TimeToLive(request) => match leaders_time_to_live(self, request).await {
                Err(LeaseError::NotFound) => Ok(nothing),
                response => Ok(Response { time_to_live: Some(response.map_err(failed)?), ..nothing }),
            },
            Call::CheckMembers(()) => {
                self.linearize().await.map_err(no_leader)?;
                let members = require_all(self, Capability::Fence).await.map_err(|obstacle| match obstacle {
                    CapabilityError::RunsEtcd(name) => runs_etcd(&name, "does not support planned promotions"),
                    CapabilityError::OtherIncarnation(name) => lost_fence_state(&name),
                    CapabilityError::Silent(name) => unavailable(format!(
                        "cannot verify that member {name} supports a planned promotion: that member does not \
                         respond, or lacks the cluster secret. Start it with the secret, or remove it from \
                         the cluster"
                    )),
                })?;
                Ok(Response { members, ..nothing })
            }
            Call::Hash(age) => {
                let hash = timeout(WAIT, super::hashes::of_cluster(self, Duration::from_millis(age))).await;
                let hash =
                    hash.map_err(|_| Refusal::new(Reason::Busy, "is busy computing the hash of its data"))??;
                Ok(Response { hash: Some(hash), ..nothing })
            }
            // Reports which process responds at the replica's peer URL, or 0 if none does.
            Call::ReplicaCheck(url) => {
                let limit = self.config().duties.peer_timeout();
                let reached =
                    self.send(&url, Request::default(), limit).await.map_or(0, |response| response.source.id);
                Ok(Response {
                    replica_check: Some(ReplicaCheck {
                        reached,
                        settings: super::promotion::settings(self.config()),
                    }),
                    ..nothing
                })
            }
            Call::Feed(_) | Call::Snapshot(_) | Call::Renew(_) => {
                Err(unavailable("cannot serve this request"))
            }
        }
    }
}

fn no_leader(error: Error) -> Refusal {
    unavailable(format!("cannot reach a quorum: {error}"))
}

fn runs_etcd(name: &str, consequence: &str) -> Refusal {
    let text =
        format!("has a member {name} that runs etcd, and {consequence}. Switch that member to Cairn first");
    Refusal::new(Reason::Incompatible, text)
}

fn lost_fence_state(name: &str) -> Refusal {
    let text = format!(
        "has a member {name} that might not stop accepting writes for a planned promotion, because it lost \
         the state for that while it ran etcd. Replace that member first"
    );
    Refusal::new(Reason::Incompatible, text)
}

/// Proposes the commands of a replica's clients. Returns the indexes of the commands that are too large.
fn propose(member: &Member, commands: Vec<Bytes>) -> Result<Vec<u32>, Refusal> {
    let busy = || Refusal::new(Reason::Busy, "has too many requests");
    // As for a member's own clients, proposals are refused while applying lags far behind.
    if member.raft().committed().saturating_sub(member.raft().applied()) > MAX_GAP {
        return Err(busy());
    }
    let cluster = member.cluster();
    let mut entries = Vec::new();
    let mut too_large = Vec::new();
    for (at, data) in (0..).zip(commands) {
        if data.len() > member.config().max_request_bytes {
            too_large.push(at);
            continue;
        }
        let entry = Entry { term: Term(0), index: Index(0), kind: EntryKind::Normal, data: data[..].into() };
        apply::admit(&entry, &cluster).map_err(|what| {
            Refusal::new(
                Reason::Incompatible,
                format!("rejected a forwarded request that it cannot apply: {what}"),
            )
        })?;
        entries.push(entry);
    }
    match member.inbox().relay(entries) {
        Ok(()) => member.drive(),
        Err(Error::TooManyRequests) => return Err(busy()),
        Err(_) => return Err(unavailable("is stopping")),
    }
    Ok(too_large)
}

/// Gives the cluster its first incarnation, which it needs once it has a replica.
async fn begin_incarnation(member: &Member) -> Result<(), Refusal> {
    member.linearize().await.map_err(no_leader)?;
    if member.cluster().lineage.incarnation != 0 {
        return Ok(());
    }
    require_all(member, Capability::Incarnation).await.map_err(|obstacle| match obstacle {
        CapabilityError::RunsEtcd(name) => runs_etcd(&name, "does not support replicas"),
        CapabilityError::OtherIncarnation(name) => unavailable(format!(
            "cannot serve replicas: it lacks the ID by which replicas recognize this cluster, although \
             member {name} has that ID. Use that member as the source"
        )),
        CapabilityError::Silent(_) => {
            unavailable(format!("cannot prepare the cluster for its first replica: {obstacle}"))
        }
    })?;
    let outcome = member
        .propose(apply::StateChange::new_incarnation(super::random_id(), 0))
        .await
        .map_err(no_leader)?;
    outcome.map(drop).map_err(|rejection| {
        unavailable(format!("cannot prepare the cluster for its first replica: {rejection}"))
    })
}
