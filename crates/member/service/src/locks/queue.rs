//! The queue of a lock or an election. Each waiting client has a key below the lock's name, and the oldest
//! key holds the lock.
//!
//! A waiter watches the key that was created last before its own, and no other, so a release wakes one
//! waiter. It watches its own key too: when its lease expires, it has lost its place.
//!
//! A canceled call's future is dropped, so it begins no further write. If a write may already be in the Raft
//! log, a detached task still waits for its outcome, so that [`super::places`] can delete the written key.
//!
//! A client's key in the queue is its *place*. Two calls with the same lease share one key, so a [`Claim`]
//! tracks each write of it. The key is deleted when its last claim is dropped, unless a call has invoked
//! [`Claim::keep`].

use std::sync::Arc;

use admission::StreamBuffer;
use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest};
use api::mvccpb::KeyValue;
use bytes::Bytes;

use super::places::Claim;
use super::session::{Session, nested, next_frame};
use super::{LockHost, txn};
use crate::{CallerLink, Error};

/// A client in the queue below a name. If this is dropped before it has the lock, its key is deleted.
pub(super) struct LockWaiter<H: LockHost> {
    session: Session<H>,
    name: Bytes,
    /// The client's key in the queue.
    pub(super) key: Bytes,
    /// The key's create revision, which is its position in the queue.
    pub(super) revision: i64,
    /// The header of the transaction that wrote the key.
    pub(super) header: Option<ResponseHeader>,
    /// Whether this call has rewritten the key while it was the oldest in the queue. After such a write, a
    /// call with the same lease at another member does not delete the key when it is canceled.
    is_protected: bool,
    /// Whether the key was created in an empty queue, so that the client got the lock at once.
    was_free: bool,
    /// The claim of the last successful write of the key.
    claim: Claim<H>,
    /// The call's reservation in the budget, which the task of a pending write shares.
    memory: Arc<StreamBuffer>,
}

/// The key for a lease below a name. etcd's client library uses the same key, so its locks share the queue.
fn key(name: &Bytes, lease: i64) -> Bytes {
    [name.as_ref(), api::undo::lock_suffix(lease).as_bytes()].concat().into()
}

impl<H: LockHost> LockWaiter<H> {
    /// Joins the queue at its end, or with the key that the session has there already.
    pub(super) async fn join(
        session: Session<H>,
        memory: StreamBuffer,
        name: &Bytes,
        lease: i64,
        value: &Bytes,
    ) -> Result<Self, Error> {
        let host = Arc::clone(&session.host);
        let key = key(name, lease);
        let mut waiter = Self {
            claim: Claim::new(&session, &key),
            session,
            name: name.clone(),
            key,
            revision: 0,
            header: None,
            is_protected: false,
            was_free: false,
            memory: Arc::new(memory),
        };
        let limit = host.service().settings.request_timeout;
        let joined = clock::timeout(&*host, limit, waiter.take_place(lease, value)).await;
        joined.ok_or_else(|| nested(engine::Error::Timeout))?.map(|()| waiter)
    }

    /// Creates the client's key, or rewrites it if it exists. Retries if the queue changes in between.
    async fn take_place(&mut self, lease: i64, value: &Bytes) -> Result<(), Error> {
        let name = self.name.clone();
        let key = self.key.clone();
        loop {
            let create = TxnRequest {
                compare: vec![txn::created_at(&key, 0)],
                success: vec![txn::put(&key, value, lease), txn::count(&name)],
                failure: vec![txn::get(&key), txn::op_of(Operation::RequestRange(txn::oldest(&name)))],
            };
            let mut created = self.write(create, None, false).await?;
            if created.succeeded {
                (self.header, self.revision) = (created.header, txn::revision(created.header.as_ref()));
                self.was_free = txn::read_at(&mut created, 1)?.count == 1;
                return Ok(());
            }
            let own = pair_at(&mut created, 0)?;
            let oldest = pair_at(&mut created, 1)?;
            let is_oldest = own.key == oldest.key;
            let join = TxnRequest {
                // The second comparison keeps `is_oldest` valid: as long as that oldest key exists, it still
                // holds the lock.
                compare: vec![
                    txn::created_at(&key, own.create_revision),
                    txn::created_at(&oldest.key, oldest.create_revision),
                ],
                success: vec![txn::put(&key, value, lease)],
                failure: Vec::new(),
            };
            let joined = self.write(join, Some(own.create_revision), is_oldest).await?;
            if joined.succeeded {
                (self.header, self.revision, self.is_protected) =
                    (joined.header, own.create_revision, is_oldest);
                return Ok(());
            }
        }
    }

    /// Creates the key, or rewrites the key that was created at revision `created`. A detached task waits for
    /// the outcome, under the call's reservation, and releases the place if the call has been canceled by
    /// then.
    async fn write(
        &mut self,
        request: TxnRequest,
        created: Option<i64>,
        is_oldest: bool,
    ) -> Result<TxnResponse, Error> {
        let mut claim = Claim::new(&self.session, &self.key);
        let memory = Arc::clone(&self.memory);
        // If the call is canceled, the guard is dropped, and the task then proposes nothing further.
        let link = CallerLink::default();
        let _caller = link.guard();
        let task_link = link.clone();
        let outcome = self.session.detach(async move {
            let _memory = memory;
            let response = claim.session.write(request, &task_link).await?;
            if response.succeeded {
                let written = txn::revision(response.header.as_ref());
                // The claim records the key's create revision. It also records the revision of this write,
                // unless the key holds the lock.
                claim.take(created.unwrap_or(written), (!is_oldest).then_some(written));
            }
            Ok((response, claim))
        });
        // If the leader is lost, the call fails at once, while the task keeps waiting for the outcome.
        let lost = async {
            link.lost().await;
            Ok(Err(nested(engine::Error::TimeoutLeaderFail)))
        };
        let (response, claim) = clock::race(outcome, lost).await.map_err(|_| Error::Interrupted)??;
        if response.succeeded {
            self.claim = claim;
        }
        Ok(response)
    }

    /// Waits until every older key is deleted, and returns the header of the transaction that found no older
    /// key.
    pub(super) async fn wait(&mut self) -> Result<Option<ResponseHeader>, Error> {
        if self.was_free {
            self.claim.keep();
            return Ok(self.header);
        }
        loop {
            let before = txn::last_before(&self.name, self.revision);
            let read = TxnRequest {
                success: vec![txn::get(&self.key), txn::op_of(Operation::RequestRange(before))],
                ..TxnRequest::default()
            };
            let mut seen = self.session.txn(read).await?;
            let own = txn::read_at(&mut seen, 0)?.kvs.pop();
            let Some(own) = own.filter(|own| own.create_revision == self.revision) else {
                // The key that this call wrote is gone, so the claim has nothing left to delete.
                self.claim.keep();
                return Err(Error::SessionExpired);
            };
            let Some(before) = txn::read_at(&mut seen, 1)?.kvs.pop() else {
                // `controls` is true if only this member could delete the key, and has not begun to.
                if !self.is_protected && !self.claim.controls(own.mod_revision) {
                    // A call at another member shares this key, and may already have returned with the lock.
                    // So neither call may delete the key when it is canceled. Rewriting the key ensures that:
                    // after any further write, neither member deletes it.
                    let write = TxnRequest {
                        compare: vec![txn::modified_at(&self.key, own.mod_revision)],
                        success: vec![txn::touch(&self.key)],
                        failure: Vec::new(),
                    };
                    self.write(write, Some(self.revision), true).await?;
                    self.is_protected = true;
                    continue;
                }
                self.claim.keep();
                return Ok(seen.header);
            };
            let now = txn::revision(seen.header.as_ref());
            self.wait_for_delete([before.key, self.key.clone()], now).await?;
            // Planted: lock-after-any-release.
            if planted::is("lock-after-any-release") {
                self.claim.keep();
                return Ok(seen.header);
            }
        }
    }

    /// Waits until one of the keys, which existed at `revision`, may have been deleted.
    async fn wait_for_delete(&self, keys: [Bytes; 2], revision: i64) -> Result<(), Error> {
        let watch = self.session.watch(&keys.map(|key| WatchCreateRequest {
            key,
            start_revision: revision + 1,
            filters: vec![FilterType::Noput.into()],
            ..WatchCreateRequest::default()
        }));
        loop {
            let response = next_frame(&watch).await?.to_message();
            // A compaction cancels a watcher that is behind, and a change of users cancels a watcher whose
            // keys the client may no longer read. In all cases the caller reads the queue again.
            if !response.events.is_empty() || response.canceled {
                return Ok(());
            }
        }
    }
}

/// The key-value pair that the range at `index` of a transaction must have found.
fn pair_at(response: &mut TxnResponse, index: usize) -> Result<KeyValue, Error> {
    let pair = txn::read_at(response, index)?.kvs.pop();
    pair.ok_or(Error::UnexpectedReply)
}

/// Deletes `key` if it was created at `revision`: a later key of that name belongs to another campaign.
pub(super) async fn remove(
    session: &Session<impl LockHost>,
    key: &Bytes,
    revision: i64,
) -> Result<Option<ResponseHeader>, Error> {
    let removed = session
        .txn(TxnRequest {
            compare: vec![txn::created_at(key, revision)],
            success: vec![txn::delete(key)],
            failure: Vec::new(),
        })
        .await?;
    Ok(removed.header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_named_as_by_etcds_clients() {
        let name = Bytes::from("lock");
        assert_eq!(key(&name, 0x2040a1f9a6befb0c), "lock/2040a1f9a6befb0c");
        assert_eq!(key(&name, -26), "lock/-1a");
        assert_eq!(key(&name, i64::MIN), "lock/-8000000000000000");
        assert_eq!(txn::below(&name), ("lock/".into(), "lock0".into()));
    }
}
