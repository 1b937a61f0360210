//! The Maintenance service.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admission::Resource;
use api::etcdserverpb::downgrade_request::DowngradeAction;
use api::etcdserverpb::maintenance_server::Maintenance;
use api::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use duties::membership::downgrade;
use server::{ETCD_VERSION, Member, Piece};
use service::Call;
use service::access::{LongCall, Right};
use service::flow::{Flow, InFlight, admit_call};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::{RpcResult, access, status};

/// The size in bytes below which a store is rewritten in a few seconds.
const SMALL_STORE: u64 = 512 << 20;

/// Operators' calls to one member.
pub(crate) struct MaintenanceService {
    pub(crate) member: Arc<Member>,
}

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
    server::run_in_background("maintenance", work).await.map_err(|error| Status::internal(error.to_string()))
}

/// Counts a call that may wait for a background thread.
fn admit<'a, T>(member: &'a Member, request: &Request<T>) -> Result<InFlight<'a>, Status> {
    admit_call(member, access::call(request.extensions()), b"", || 0).map_err(status::of)
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(&self, request: Request<AlarmRequest>) -> RpcResult<AlarmResponse> {
        let (_, extensions, request) = request.into_parts();
        let response = service::cluster::alarm(&*self.member, access::call(&extensions), request).await;
        response.map(Response::new).map_err(status::of)
    }

    async fn status(&self, _: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        let member = &self.member;
        let raft = member.raft();
        let mut errors = Vec::new();
        if raft.leader() == 0 {
            errors.push("etcdserver: no leader".to_owned());
        }
        for alarm in member.alarms().get(AlarmType::None.into()) {
            // As Go prints the message of an alarm.
            let kind = apply::Alarms::name(alarm.alarm);
            errors.push(format!("memberID:{} alarm:{kind}", alarm.member_id));
        }
        if member.cluster().lineage.fence.is_some() {
            errors.push(apply::Rejection::Fenced.to_string());
        }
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
        // `cairn migrate cluster` recognises members of Cairn by it.
        let version = MetadataValue::from_static(env!("CARGO_PKG_VERSION"));
        response.metadata_mut().insert("x-cairn-version", version);
        Ok(response)
    }

    async fn defragment(&self, request: Request<DefragmentRequest>) -> RpcResult<DefragmentResponse> {
        let _in_flight = admit(&self.member, &request)?;
        let member = Arc::clone(&self.member);
        let patience =
            access::call(request.extensions()).deadline.map(|deadline| deadline.saturating_sub(member.now()));
        let is_small = member.backend().size() < SMALL_STORE;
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
        // A task of its own, which goes on if its caller waits no longer.
        let work = tokio::spawn(async move {
            if is_small {
                server::run_soon("defragment", work).await
            } else {
                server::run_in_background("defragment", work).await
            }
        });
        let failed = |error: &dyn Display| Status::internal(error.to_string());
        // An answer shortly before the deadline: clients take a missed one for a failure.
        let patience = patience.map_or(Duration::MAX, |patience| patience.mul_f64(0.8));
        match tokio::time::timeout(patience, work).await {
            Ok(done) => {
                let done = done.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
                done.map_err(|error| failed(&error))?;
            }
            Err(_) => tracing::info!("the defragmentation takes longer than its client waits, and goes on"),
        }
        // Up to version 3.7 etcd sends no header here, and the Rust client's tests expect none.
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> RpcResult<HashResponse> {
        let _in_flight = admit(&self.member, &request)?;
        let backend = self.member.backend().clone();
        let started = Instant::now();
        let revision = self.member.store().current_revision();
        let hash = hash_in_turn(&self.member, access::call(request.extensions()), move || {
            backend.file().read_ahead()?;
            backend.hash_tables()
        });
        let hash = hash.await?;
        let hash = hash.map_err(|error| Status::internal(error.to_string()))?;
        self.member.metrics().hash.observe(started.elapsed().as_secs_f64());
        Ok(Response::new(HashResponse { header: Some(self.member.header(revision)), hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> RpcResult<HashKvResponse> {
        let _in_flight = admit(&self.member, &request)?;
        let revision = request.get_ref().revision;
        let (store, backend) = (self.member.store().clone(), self.member.backend().clone());
        let started = Instant::now();
        let current = store.current_revision();
        let hash = hash_in_turn(&self.member, access::call(request.extensions()), move || {
            // An error here is reported by the read that follows.
            let _ = backend.file().read_ahead();
            store.hash_kv(revision)
        });
        let hash = hash.await?.map_err(status::store)?;
        self.member.metrics().hash_rev.observe(started.elapsed().as_secs_f64());
        Ok(Response::new(HashKvResponse {
            header: Some(self.member.header(current)),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        }))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> RpcResult<Self::SnapshotStream> {
        let member = Arc::clone(&self.member);
        let call = access::call(request.extensions()).clone();
        let mut caller = LongCall::of(&*member, &call, Right::Root).map_err(status::of)?;
        let turn = Flow::of(&*member, &call, b"").turn(Resource::Snapshots, 1).await?;
        let pieces = server::start_backup_in_turn(&member, turn).map_err(status::backup)?;
        let responses = ReceiverStream::new(pieces).map(move |piece| {
            caller.check_again(&*member).map_err(status::of)?;
            let Piece { bytes, remaining, version } = piece.map_err(status::backup)?;
            call.record(|details| details.bytes += bytes.len());
            Ok(SnapshotResponse { header: None, remaining_bytes: remaining, blob: bytes, version })
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> RpcResult<MoveLeaderResponse> {
        let (_, extensions, MoveLeaderRequest { target_id }) = request.into_parts();
        access::call(&extensions)
            .record(|details| details.request = format!("move_leader:<targetID:{target_id:x}>"));
        duties::membership::move_leader(&*self.member, target_id).await.map_err(status::server)?;
        Ok(Response::new(MoveLeaderResponse { header: None }))
    }

    async fn downgrade(&self, request: Request<DowngradeRequest>) -> RpcResult<DowngradeResponse> {
        let (_, extensions, DowngradeRequest { action, version }) = request.into_parts();
        access::call(&extensions).record(|details| {
            details.only_read = action == DowngradeAction::Validate as i32;
            details.request = format!("downgrade:<action:{action} version:{version}>");
        });
        let outcome = match DowngradeAction::try_from(action) {
            Ok(DowngradeAction::Validate) => downgrade::validate(&*self.member, &version).await,
            Ok(DowngradeAction::Enable) => downgrade::enable(&*self.member, &version).await,
            Ok(DowngradeAction::Cancel) => downgrade::cancel(&*self.member).await,
            Err(_) => return Err(Status::unknown("etcdserver: unknown method")),
        };
        let version = outcome.map_err(|error| {
            tracing::warn!(?error, "reject downgrade request");
            status::downgrade(error)
        })?;
        Ok(Response::new(DowngradeResponse { header: Some(self.member.header(0)), version }))
    }
}
