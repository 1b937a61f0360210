//! The Maintenance service.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admission::Resource;
use api::confirmation::Confirmation;
use api::etcdserverpb::downgrade_request::DowngradeAction;
use api::etcdserverpb::{
    AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo, DowngradeRequest, DowngradeResponse,
    HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse,
    SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use controllers::membership::downgrade;
use server::{ETCD_VERSION, Member, Piece};
use service::access::{LongCall, Right};
use service::flow::{Flow, InFlight, admit_call};
use service::{Call, Consensus as _};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Response, Status};

use crate::messages::{RpcOutput, framed};
use crate::{outgoing, status};

/// The error for a snapshot request to a member whose data have diverged from the majority's.
const DIFFERING_DATA: &str = "this member's data differs from that of a majority of the members; save the \
    snapshot of another member. To save this member's data anyway, run `cairn snapshot save --force FILE`";

/// Computes a hash in its turn, on a background thread, since it reads the whole store.
async fn hash_in_turn<T: Send + 'static>(
    member: &Member,
    call: &Call,
    hash: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let turn = Flow::of(member, call, b"").turn(Resource::Hashes, 1).await?;
    let work = move || {
        // The turn lasts until the work ends, even if the call is canceled.
        let _turn = turn;
        hash()
    };
    // The hash pauses for other clients, at most as long as it works. It stops pausing after a quarter of the
    // time until the call's deadline, so the pauses use at most an eighth of that time.
    let time_allowed =
        call.deadline.map_or(Duration::MAX, |deadline| deadline.saturating_sub(member.now()) / 4);
    let pace = member.backend().pace().hurry_after(time_allowed);
    server::run_in_background("maintenance", pace, work)
        .await
        .map_err(|error| Status::internal(error.to_string()))
}

/// Admits a call that may wait for a background thread. It counts as in flight until the result is dropped.
fn admit<'a>(member: &'a Member, call: &Call) -> Result<InFlight<'a>, Status> {
    admit_call(member, call, b"", || 0).map_err(status::of)
}

/// Proves with a read round that the member reaches a quorum, if the client has requested that proof and
/// there is a leader. The read round gets at most half of the time until the call's deadline, so that the
/// client has time left to find out the cause of a failure.
async fn confirm(member: &Member, call: &Call) -> Option<Confirmation> {
    if !call.wants_confirmation || member.raft().leader() == 0 {
        return None;
    }
    let _in_flight = admit(member, call).ok()?;
    let time_allowed =
        call.deadline.map_or(Duration::MAX, |deadline| deadline.saturating_sub(member.now()) / 2);
    let limit = time_allowed.min(member.config().duties.election_timeout);
    tokio::time::timeout(limit, member.read_index()).await.ok()?.ok()?;
    let raft = member.raft();
    let peers = member.peers();
    // The random number that identifies the leader's process, by which the client can tell two clusters with
    // the same IDs apart.
    let leader = if raft.is_leader() { Some(peers.process()) } else { peers.process_of(raft.leader()) };
    let is_root = service::access::is_root(member, call);
    member.damage().is_none().then_some(Confirmation { leader_process: leader.unwrap_or(0), is_root })
}

pub(crate) async fn status(member: &Member, call: &Call, _: StatusRequest) -> Result<RpcOutput, Status> {
    let confirmation = Box::pin(confirm(member, call)).await;
    let raft = member.raft();
    let mut errors = Vec::new();
    if raft.leader() == 0 {
        errors.push("etcdserver: no leader".to_owned());
    }
    for alarm in member.alarms().get(AlarmType::None.into()) {
        // The format is that in which Go prints an alarm's protobuf message.
        let kind = apply::Alarms::name(alarm.alarm);
        errors.push(format!("memberID:{} alarm:{kind}", alarm.member_id));
    }
    if member.cluster().lineage.fence.is_some() {
        errors.push(apply::Rejection::Fenced.to_string());
    }
    errors.extend(member.gate().reason());
    let cluster = member.cluster();
    let downgrade = cluster.downgrade.clone().unwrap_or_default();
    let mut response = Response::new(StatusResponse {
        header: Some(member.header(0)),
        version: ETCD_VERSION.to_owned(),
        db_size: member.backend().size() as i64,
        leader: raft.leader(),
        raft_index: raft.committed(),
        raft_term: raft.term(),
        raft_applied_index: raft.applied(),
        errors,
        db_size_in_use: member.backend().file().bytes_in_use() as i64,
        is_learner: member.is_learner(),
        storage_version: cluster.storage_version().to_owned(),
        db_size_quota: member.config().quota_bytes,
        downgrade_info: Some(DowngradeInfo {
            enabled: downgrade.enabled,
            target_version: downgrade.target_version,
        }),
    });
    // A tenant's user sees the tenant's size and quota in place of the database's.
    if let Some((size, quota)) = service::tenants::usage_of_caller(member, call) {
        let own = response.get_mut();
        (own.db_size, own.db_size_in_use, own.db_size_quota) = (size as i64, size as i64, quota as i64);
    }
    // `cairn migrate cluster` recognizes Cairn's members by this header.
    let version = MetadataValue::from_static(env!("CARGO_PKG_VERSION"));
    response.metadata_mut().insert("x-cairn-version", version);
    if let Some(value) = confirmation.and_then(|confirmation| confirmation.to_string().parse().ok()) {
        response.metadata_mut().insert(api::confirmation::HEADER, value);
    }
    RpcOutput::response(response)
}

/// Whether the database file is still compressed although compression is switched off. A defragmentation
/// decompresses it.
pub(crate) fn is_still_compressed(member: &Member) -> bool {
    member.config().compression == server::Compression::None
        && member.backend().file().is_compressed() == Ok(true)
}

pub(crate) async fn defragment(
    member: &Arc<Member>,
    call: &Call,
    _: DefragmentRequest,
) -> Result<DefragmentResponse, Status> {
    let _in_flight = admit(member, call)?;
    let member = Arc::clone(member);
    // Normally the call reports success shortly before its deadline, even if the work continues (see below).
    // It does not if the defragmentation decompresses the database, because the operator rolls back to an
    // earlier release once the call has succeeded.
    let deadline = call.deadline.filter(|_| !is_still_compressed(&member));
    let time_allowed = deadline.map(|deadline| deadline.saturating_sub(member.now()));
    let pace = member.backend().pace();
    let work = move || {
        let started = Instant::now();
        tracing::info!("starting defragment");
        let done = server::defragment(&member);
        match &done {
            Ok(()) => tracing::info!(took = ?started.elapsed(), "finished defragment"),
            Err(error) => tracing::warn!(%error, "failed to defragment"),
        }
        done
    };
    // The work has a task of its own, so that it continues if the call is canceled.
    let work = tokio::spawn(server::run_in_background("defragment", pace, work));
    let failed = |error: &dyn Display| Status::internal(error.to_string());
    // If the work lasts too long, the call succeeds shortly before its deadline, because clients treat a
    // timeout as a failed defragmentation.
    // A fifth of the time is left for the response.
    let time_allowed = time_allowed.map_or(Duration::MAX, |time_allowed| time_allowed.mul_f64(0.8));
    match tokio::time::timeout(time_allowed, work).await {
        Ok(done) => {
            let done = done.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
            done.map_err(|error| failed(&error))?;
        }
        Err(_) => tracing::info!("the client's request has timed out, but the defragmentation continues"),
    }
    // Up to version 3.7 etcd sends no header here, and the Rust client's tests expect none.
    Ok(DefragmentResponse { header: None })
}

pub(crate) async fn hash(member: &Member, call: &Call, _: HashRequest) -> Result<HashResponse, Status> {
    let _in_flight = admit(member, call)?;
    let backend = member.backend().clone();
    let started = Instant::now();
    let revision = member.store().current_revision();
    let hash = hash_in_turn(member, call, move || {
        backend.file().read_ahead()?;
        backend.hash_tables()
    });
    let hash = hash.await?.map_err(|error| Status::internal(error.to_string()))?;
    member.jobs().completed(server::Job::Hash);
    member.metrics().hash.observe(started.elapsed().as_secs_f64());
    Ok(HashResponse { header: Some(member.header(revision)), hash })
}

pub(crate) async fn hash_kv(
    member: &Member,
    call: &Call,
    HashKvRequest { revision }: HashKvRequest,
) -> Result<HashKvResponse, Status> {
    let _in_flight = admit(member, call)?;
    let store = member.store().clone();
    let backend = member.backend().clone();
    let started = Instant::now();
    let current = store.current_revision();
    let hash = hash_in_turn(member, call, move || {
        // `read_ahead` only loads the file into the page cache. If the disk fails, `hash_kv` reports the
        // error.
        let _ = backend.file().read_ahead();
        store.hash_kv(revision)
    });
    let hash = hash.await?.map_err(status::store)?;
    member.jobs().completed(server::Job::Hash);
    member.metrics().hash_rev.observe(started.elapsed().as_secs_f64());
    Ok(HashKvResponse {
        header: Some(member.header(current)),
        hash: hash.hash,
        compact_revision: hash.compact_revision,
        hash_revision: hash.revision,
    })
}

/// Serves a snapshot, which loses its turn if its client stops reading.
pub(crate) async fn snapshot(
    shared: &Arc<Member>,
    call: &Call,
    _: SnapshotRequest,
) -> Result<RpcOutput, Status> {
    let (member, call, flow) = (Arc::clone(shared), call.clone(), Flow::of(&**shared, call, b""));
    let mut caller = LongCall::of(&*member, &call, Right::Root).map_err(status::of)?;
    let turn = flow.turn(Resource::Snapshots, 1).await?;
    if !controllers::corruption::consistency_status(&*member).permits(controllers::Action::SaveSnapshot)
        && !call.accepts_differing_data
    {
        return Err(Status::failed_precondition(DIFFERING_DATA));
    }
    let pieces = server::start_save_in_turn(&member, turn).map_err(status::backup)?;
    let user = call.observer.as_ref().map(|observer| observer.client().1).unwrap_or_default();
    tracing::info!(user, "remote-addr" = call.remote(), "a client downloads a snapshot");
    let responses = ReceiverStream::new(pieces).map(move |piece| {
        // The caller may lose the role root during the download.
        caller.check_again(&*member).map_err(status::of)?;
        let Piece { bytes, remaining, version } = piece.map_err(status::backup)?;
        call.record(|details| details.bytes += bytes.len());
        // The message is framed here, because tonic's encoder would copy each piece again as its buffer
        // grows.
        framed(&SnapshotResponse { header: None, remaining_bytes: remaining, blob: bytes, version })
    });
    Ok(RpcOutput::Body(outgoing::body(responses)))
}

pub(crate) async fn move_leader(
    member: &Member,
    call: &Call,
    MoveLeaderRequest { target_id }: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Status> {
    call.record(|details| details.request = format!("move_leader:<targetID:{target_id:x}>"));
    controllers::membership::move_leader(member, target_id).await.map_err(status::server)?;
    Ok(MoveLeaderResponse { header: None })
}

pub(crate) async fn downgrade(
    member: &Member,
    call: &Call,
    DowngradeRequest { action, version }: DowngradeRequest,
) -> Result<DowngradeResponse, Status> {
    call.record(|details| {
        details.only_read = action == DowngradeAction::Validate as i32;
        details.request = format!("downgrade:<action:{action} version:{version}>");
    });
    let outcome = match DowngradeAction::try_from(action) {
        Ok(DowngradeAction::Validate) => downgrade::validate(member, &version).await,
        Ok(DowngradeAction::Enable) => downgrade::enable(member, &version).await,
        Ok(DowngradeAction::Cancel) => downgrade::cancel(member).await,
        Err(_) => return Err(Status::unknown("etcdserver: unknown method")),
    };
    let version = outcome.map_err(|error| {
        tracing::warn!(?error, "reject downgrade request");
        status::downgrade(error)
    })?;
    Ok(DowngradeResponse { header: Some(member.header(0)), version })
}
