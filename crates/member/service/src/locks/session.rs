//! The requests that a lock or an election makes in the name of its client.
//!
//! As in etcd, they go through the KV and lease functions, so they are checked and proposed as if the client
//! had sent them. A request that is rejected because the auth revision has increased meanwhile is retried,
//! since the client of a long call should not notice that.

use std::sync::Arc;

use api::Error as Etcd;
use api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, RangeRequest, TxnRequest, TxnResponse,
    WatchCreateRequest,
};
use apply::Body;
use auth::{Caller, Identity};
use bytes::Bytes;
use tokio::sync::oneshot;
use watch::Frame;

use super::{LockHost, Places, txn};
use crate::consensus::{ProposalMode, propose_entry};
use crate::kv::{self, KvReply};
use crate::operations::{self, KeyOperation, TxnOperations};
use crate::range::Selection;
use crate::watches::{self, HubStream};
use crate::{Call, CallerLink, Error, access, header, leases, quota, range};

/// The time to live of a new session's lease, in seconds (etcd's number).
const SESSION_TTL: i64 = 60;

/// The client of a lock or an election.
pub(super) struct Session<H> {
    pub(super) host: Arc<H>,
    call: Call,
    identity: Identity,
}

impl<H> Clone for Session<H> {
    fn clone(&self) -> Self {
        Session { host: Arc::clone(&self.host), call: self.call.clone(), identity: self.identity.clone() }
    }
}

/// Wraps the error of an inner request, so that its client gets the gRPC code that etcd returns for it.
pub(super) fn nested(error: impl Into<Error>) -> Error {
    Error::Nested(Box::new(error.into()))
}

impl<H: LockHost> Session<H> {
    pub(super) fn open(host: &Arc<H>, call: &Call) -> Result<Self, Error> {
        let identity = access::identify(&**host, call).map_err(nested)?;
        let call = Call { identity: Some(identity.clone()), ..call.clone() };
        Ok(Session { host: Arc::clone(host), call, identity })
    }

    /// Returns the ID `lease`, which the client has named. If that is 0, grants a new lease and returns its
    /// ID.
    pub(super) async fn lease(&self, lease: i64) -> Result<i64, Error> {
        if lease != 0 {
            return Ok(lease);
        }
        let request = LeaseGrantRequest { ttl: SESSION_TTL, id: 0 };
        let granted = leases::grant(&*self.host, &self.call, request).await.map_err(nested)?;
        if let Some(observer) = &self.call.observer {
            observer.details().lease = granted.id;
        }
        Ok(granted.id)
    }

    pub(super) async fn range(&self, request: RangeRequest) -> Result<Selection, Error> {
        loop {
            match range::range(&*self.host, &self.call, &request).await {
                Err(error) if error.is_old_auth_revision() => {}
                response => return response.map_err(nested),
            }
        }
    }

    pub(super) async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        loop {
            match kv::decoded_txn(&*self.host, &self.call, request.clone()).await {
                Err(error) if error.is_old_auth_revision() => {}
                reply => return self.finish_txn(&request, reply.map_err(nested)?).await.map_err(nested),
            }
        }
    }

    pub(super) async fn delete(&self, key: Bytes) -> Result<DeleteRangeResponse, Error> {
        let request = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        loop {
            let deleted = kv::delete_range(&*self.host, &self.call, request.clone()).await;
            // The request has no `prev_kv`, so the response has no records to read.
            match deleted.and_then(|reply| kv::with_header(reply.body, reply.header)) {
                Ok(Body::DeleteRange(response)) => {
                    let deletion = KeyOperation { deleted: response.deleted, ..operations::delete(&request) };
                    self.record_writes(vec![deletion], txn::revision(response.header.as_ref()));
                    return Ok(response);
                }
                Ok(_) => return Err(Error::UnexpectedReply),
                Err(error) if error.is_old_auth_revision() => {}
                Err(error) => return Err(nested(error)),
            }
        }
    }

    /// Proposes the transaction that creates or rewrites the client's key in the queue of a lock or an
    /// election. Once the transaction may be in a Raft log, this waits for the outcome even if the client is
    /// gone, because a key that is created after its client got an error must be deleted. `link` connects
    /// this work with the client's call, which may be canceled meanwhile.
    pub(super) async fn write(&self, request: TxnRequest, link: &CallerLink) -> Result<TxnResponse, Error> {
        let host = &*self.host;
        apply::check::txn(&request, host.service().settings.max_txn_ops).map_err(nested)?;
        quota::check(host, apply::quota::txn_cost(&request)).await.map_err(nested)?;
        loop {
            let caller = access::caller(host, &self.call).map_err(nested)?;
            match self.propose(&caller, &request, ProposalMode::UntilKnown, Some(link)).await {
                Err(error) if error.is_old_auth_revision() => {}
                response => return response.map_err(nested),
            }
        }
    }

    /// Deletes the key of a canceled call. The member does so with its own permissions, since the client may
    /// have lost its permissions.
    pub(super) async fn release(&self, request: TxnRequest) -> Result<(), Error> {
        let caller = engine::internal_caller(&self.host.shared().auth);
        self.propose(&caller, &request, ProposalMode::Normal, None).await.map(drop)
    }

    /// Whether a `CORRUPT` alarm or a fence stops all writes.
    pub(super) fn refuses_writes(&self) -> bool {
        let shared = self.host.shared();
        shared.alarms.get().corrupt() || shared.cluster.get().lineage.fence.is_some()
    }

    async fn propose(
        &self,
        caller: &Caller,
        request: &TxnRequest,
        mode: ProposalMode,
        link: Option<&CallerLink>,
    ) -> Result<TxnResponse, Error> {
        let reply =
            propose_entry(&*self.host, caller, request.clone(), mode, link, &mut Arc::default()).await?.0?;
        let header = header(&*self.host, reply.revision);
        self.finish_txn(request, KvReply { header, body: reply.body, permit: None }).await
    }

    /// Completes the response of a transaction, and records its writes for the access log.
    async fn finish_txn(&self, request: &TxnRequest, reply: KvReply) -> Result<TxnResponse, Error> {
        let revision = reply.header.revision;
        let Body::Txn(response) = reply.into_whole(&*self.host, &self.call).await? else {
            return Err(Error::UnexpectedReply);
        };
        let mut operations = Vec::new();
        TxnOperations::of(request).executed(Some(&response), &mut operations);
        self.record_writes(operations, revision);
        Ok(response)
    }

    fn record_writes(&self, mut operations: Vec<KeyOperation>, revision: i64) {
        operations.retain(KeyOperation::is_write);
        let Some(observer) = self.call.observer.as_ref().filter(|_| !operations.is_empty()) else { return };
        if operations.iter().any(KeyOperation::has_changed_keys) {
            observer.wrote(revision);
        }
        let mut details = observer.details();
        details.revision = revision;
        details.operations.extend(operations.into_iter().map(|one| KeyOperation { revision, ..one }));
    }

    /// The keys that this member's calls have in the queues of locks.
    pub(super) fn places(&self) -> &Places {
        &self.host.service().places
    }

    /// Runs `work` in a task of its own, which continues if the call is canceled.
    pub(super) fn detach<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, result) = oneshot::channel();
        self.host.spawn(async move { _ = sender.send(work.await) });
        result
    }

    /// Opens a stream with these watchers. Each is canceled if the client lacks or loses the permission to
    /// read its keys.
    pub(super) fn watch(&self, watchers: &[WatchCreateRequest]) -> H::Watch {
        let stream = Arc::clone(&self.host).open_watch();
        for request in watchers {
            // The last argument is asked whether there is memory for the watcher. It always agrees, since the
            // call has reserved that memory already.
            watches::create(&*self.host, &stream, Ok(self.identity.clone()), request, |_| true);
        }
        stream
    }
}

/// The next response of a watch stream, before it is decoded.
pub(super) async fn next_frame(stream: &impl HubStream) -> Result<Frame, Error> {
    Ok(std::future::poll_fn(|context| stream.poll_next(context)).await.ok_or(Etcd::Stopped)?)
}
