//! Calls of the member's own services in the name of a client: locks and elections consist of them.
//!
//! As in etcd, every read and write goes to the KV and lease services, so that it is checked and proposed as if the client
//! had sent it. The client is identified once, since it may wait for longer than its token lives.

use std::sync::Arc;
use std::time::Duration;

use api::error::Error as Etcd;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::kv_server::Kv as _;
use api::etcdserverpb::lease_server::Lease as _;
use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::response_op::Response as Outcome;
use api::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
};
use apply::{Body, Rejection, Reply};
use auth::Identity;
use bytes::Bytes;
use server::{Credentials, Error, KeyOperation, Member, WatchStream};
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use crate::facts::{Facts, Learned, TxnOperations};
use crate::kv::KvService;
use crate::lease::LeaseService;
use crate::lock_queue::Places;
use crate::{access, facts, quota, status, watch};

/// The time to live of a new session's lease, in seconds (etcd's number).
const SESSION_TTL: i64 = 60;

/// The services that locks and elections call.
#[derive(Clone)]
pub(crate) struct LocalServices {
    pub(crate) member: Arc<Member>,
    pub(crate) kv: Arc<KvService>,
    pub(crate) lease: Arc<LeaseService>,
    pub(crate) places: Places,
}

/// A client's call, and the services that are called in its name.
#[derive(Clone)]
pub(crate) struct Caller {
    services: LocalServices,
    identity: Identity,
    metadata: MetadataMap,
    extensions: Extensions,
    /// The facts of the client's call, of which only writes are noted: its waiting takes many reads.
    facts: Option<Facts>,
}

impl Caller {
    /// Splits a request into its caller and its message.
    pub(crate) fn of<T>(services: &LocalServices, request: Request<T>) -> Result<(Self, T), Status> {
        let (metadata, mut extensions, message) = request.into_parts();
        let credentials = extensions.remove::<Credentials>().unwrap_or_default();
        let identity = services.member.identify(&credentials).map_err(|error| plain(status::auth(error)))?;
        extensions.insert(identity.clone());
        let facts = extensions.remove::<Facts>();
        let caller = Self { services: services.clone(), identity, metadata, extensions, facts };
        caller.note(|learned| caller.identity.user().clone_into(&mut learned.user));
        Ok((caller, message))
    }

    fn note(&self, what: impl FnOnce(&mut Learned)) {
        if let Some(facts) = &self.facts {
            facts.note(what);
        }
    }

    fn note_writes(&self, mut operations: Vec<KeyOperation>, revision: i64) {
        operations.retain(KeyOperation::is_write);
        operations.iter_mut().for_each(|operation| operation.revision = revision);
        if let Some(facts) =
            self.facts.as_ref().filter(|_| operations.iter().any(KeyOperation::has_changed_keys))
        {
            facts.wrote(self.services.member.authors(), revision);
        }
        if !operations.is_empty() {
            self.note(|learned| {
                learned.revision = revision;
                learned.operations.extend(operations);
            });
        }
    }

    /// Notes what a transaction has written.
    fn wrote(&self, txn: &TxnRequest, answer: &TxnResponse) {
        let mut operations = Vec::new();
        TxnOperations::of(txn).executed(Some(answer), &mut operations);
        self.note_writes(operations, revision(answer.header.as_ref()));
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }

    /// The lease of a session: the one it names, or a new one.
    pub(crate) async fn session(&self, lease: i64) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let grant = self.request(LeaseGrantRequest { ttl: SESSION_TTL, id: 0 });
        let granted = self.services.lease.lease_grant(grant).await.map_err(plain)?.into_inner();
        self.note(|learned| learned.lease = granted.id);
        Ok(granted.id)
    }

    pub(crate) async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Status> {
        loop {
            let outcome = self.services.kv.range(self.request(range.clone())).await;
            if !have_users_changed(&outcome) {
                return outcome.map(tonic::Response::into_inner).map_err(plain);
            }
        }
    }

    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        loop {
            let outcome = self.services.kv.txn(self.request(txn.clone())).await;
            if !have_users_changed(&outcome) {
                let answer = outcome.map(tonic::Response::into_inner).map_err(plain)?;
                self.wrote(&txn, &answer);
                return Ok(answer);
            }
        }
    }

    /// Takes or renews a place in a queue. This waits for the outcome as long as it takes, and not only for as long as a client
    /// does: a key that is created after its client got an error must be deleted.
    pub(crate) async fn write(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let member = &self.services.member;
        let write = async {
            apply::check::txn(&txn, member.config().max_txn_ops).map_err(status::rejection)?;
            quota::check(member, apply::quota::txn_cost(&txn)).await?;
            loop {
                let caller = access::caller(member, &self.extensions)?;
                match member.propose_until_known(&caller, txn.clone()).await.map_err(status::server)? {
                    Ok(Reply { body, revision }) => {
                        let response = match crate::kv::read_whole(body)? {
                            Body::Txn(response) => response,
                            other => return Err(crate::unexpected(&other)),
                        };
                        let answer = TxnResponse { header: Some(member.header(revision)), ..response };
                        self.wrote(&txn, &answer);
                        return Ok(answer);
                    }
                    // Other users have changed while it was on its way.
                    Err(Rejection::Auth(auth::Error::OldRevision)) => {}
                    Err(rejection) => return Err(status::rejection(rejection)),
                }
            }
        };
        write.await.map_err(plain)
    }

    pub(crate) async fn delete(&self, key: Bytes) -> Result<DeleteRangeResponse, Status> {
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        loop {
            let outcome = self.services.kv.delete_range(self.request(delete.clone())).await;
            if !have_users_changed(&outcome) {
                let answer = outcome.map(tonic::Response::into_inner).map_err(plain)?;
                let deletion = KeyOperation { deleted: answer.deleted, ..facts::delete(&delete) };
                self.note_writes(vec![deletion], revision(answer.header.as_ref()));
                return Ok(answer);
            }
        }
    }

    /// How long a request may take.
    pub(crate) fn time_limit(&self) -> Duration {
        self.services.member.request_timeout()
    }

    /// The places in queues of this member's calls.
    pub(crate) fn places(&self) -> &Places {
        &self.services.places
    }

    /// Deletes `key` if it is as it was at `revision`. The member does so by its own right: a client that waits no more may
    /// have no rights any more either.
    pub(crate) async fn give_back(&self, key: &Bytes, revision: i64) -> Result<(), Error> {
        let txn = TxnRequest {
            compare: vec![modified_at(key, revision)],
            success: vec![delete(key)],
            failure: Vec::new(),
        };
        loop {
            match self.services.member.propose_internal(txn.clone()).await? {
                // Users have changed while it was on its way.
                Err(Rejection::Auth(auth::Error::OldRevision)) => {}
                Ok(Reply { body: Body::Txn(response), revision }) => {
                    let header = Some(self.services.member.header(revision));
                    self.wrote(&txn, &TxnResponse { header, ..response });
                    return Ok(());
                }
                _ => return Ok(()),
            }
        }
    }

    /// Opens a watch stream.
    pub(crate) fn watch(&self) -> Watch {
        Watch {
            stream: WatchStream::open(Arc::clone(&self.services.member)),
            identity: self.identity.clone(),
        }
    }
}

/// A watch stream inside this process.
pub(crate) struct Watch {
    stream: WatchStream,
    identity: Identity,
}

impl Watch {
    /// Adds a watcher, which is canceled if the client may not read its keys, or no longer.
    pub(crate) fn add(&self, create: &WatchCreateRequest) {
        let refusal = watch::refusal(&self.stream, Ok(self.identity.clone()), create);
        let create = ::watch::WatchRequest::from_message(create);
        self.stream.with(|hub, stream, revision| match refusal {
            Some(reason) => hub.refuse(stream, &reason, revision),
            None => hub.create(stream, create, revision),
        });
    }

    /// The next response; an error once the member stops.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse, Status> {
        match std::future::poll_fn(|context| self.stream.poll_next(context)).await {
            Some(frame) => Ok(frame.to_message()),
            None => Err(status::etcd(Etcd::Stopped)),
        }
    }
}

/// Whether a call was refused because other users have changed while it was on its way. It had no effect and is repeated: the
/// client of a long call should not notice.
fn have_users_changed<T>(outcome: &Result<T, Status>) -> bool {
    matches!(outcome, Err(status) if status.message() == Etcd::AuthOldRevision.message())
}

/// The error of a request that takes too long.
pub(crate) fn too_late() -> Status {
    plain(status::server(Error::Timeout))
}

/// As in etcd, locks and elections keep the text of an error and lose its code.
fn plain(status: Status) -> Status {
    if status.message().starts_with("etcdserver: ") { Status::unknown(status.message()) } else { status }
}

/// Compares the revision at which `key` was created; 0 stands for a key that does not exist.
pub(crate) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// Compares the revision of the last change of `key`.
pub(crate) fn modified_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..created_at(key, 0)
    }
}

pub(crate) fn get(key: &Bytes) -> RequestOp {
    one(Operation::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() }))
}

pub(crate) fn put(key: &Bytes, value: &Bytes, lease: i64) -> RequestOp {
    let put = PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() };
    one(Operation::RequestPut(put))
}

/// Writes `key` without changing anything but its revision.
pub(crate) fn touch(key: &Bytes) -> RequestOp {
    let put =
        PutRequest { key: key.clone(), ignore_value: true, ignore_lease: true, ..PutRequest::default() };
    one(Operation::RequestPut(put))
}

pub(crate) fn delete(key: &Bytes) -> RequestOp {
    one(Operation::RequestDeleteRange(DeleteRangeRequest {
        key: key.clone(),
        ..DeleteRangeRequest::default()
    }))
}

pub(crate) fn one(request: Operation) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// The range of the keys below a name: their prefix, and the first key after them.
pub(crate) fn below(name: &Bytes) -> (Bytes, Bytes) {
    let with = |last: u8| [name.as_ref(), &[last]].concat().into();
    // The slash, and the byte after it.
    (with(b'/'), with(b'/' + 1))
}

/// The key below a name that was created first.
pub(crate) fn oldest(name: &Bytes) -> RangeRequest {
    let (key, range_end) = below(name);
    RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

/// The key below a name that was created last, but before `revision`.
pub(crate) fn last_before(name: &Bytes, revision: i64) -> RangeRequest {
    RangeRequest {
        sort_order: SortOrder::Descend.into(),
        // 0 would mean no bound. Revision 1 creates no key.
        max_create_revision: (revision - 1).max(1),
        ..oldest(name)
    }
}

/// The answer to the range at `index` of a transaction's branch.
pub(crate) fn read_at(response: &mut TxnResponse, index: usize) -> Result<RangeResponse, Status> {
    match response.responses.get_mut(index).and_then(|operation| operation.response.take()) {
        Some(Outcome::ResponseRange(range)) => Ok(range),
        other => Err(Status::internal(format!("unexpected outcome of a read: {other:?}"))),
    }
}

/// The revision of an answer.
pub(crate) fn revision(header: Option<&api::etcdserverpb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}
