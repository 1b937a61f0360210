//! The queue of a lock or an election: a key below its name for each session that waits, of which the oldest holds it.
//!
//! A waiter watches the key that was created last before its own, and no other, so a release wakes one waiter. It watches
//! its own key too: when its lease expires, it has lost its place.
//!
//! # Canceled calls
//!
//! The key of a client that waits no more must go, or it would block a free lock. But a session may ask twice, here or
//! at another member, and both calls find the same key. So each call that joins the queue writes the key, and a call that is
//! canceled deletes it only if it is unchanged since ([`Places`]). No call deletes a key once another has returned with it:
//!
//! | a call finds that the session's key | it |
//! |---|---|
//! | does not exist | creates it, and deletes it when it is canceled |
//! | waits behind an older one | writes it again, so that the earlier call does not delete it, but this one does |
//! | is the oldest | writes it again and has the lock; from now on no call deletes it |
//!
//! A member that stops ends the calls that wait, and runs until their keys are deleted ([`Places::released`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch::{Receiver, Sender};

use super::session::{Session, nested, next_frame};
use super::{LockHost, txn};
use crate::Error;

/// The time before the release of a place is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A client in the queue below a name.
pub(super) struct LockWaiter<H: LockHost> {
    session: Session<H>,
    name: Bytes,
    /// Its key in the queue.
    pub(super) key: Bytes,
    /// Where the key was created.
    pub(super) revision: i64,
    /// The header of the transaction that wrote the key.
    pub(super) header: Option<ResponseHeader>,
    /// Whether dropping this releases the place in the queue.
    is_waiting: bool,
    /// The key was created in an empty queue, so no other call can wait with it.
    was_free: bool,
    unreleased: Unreleased,
}

/// A stop waits until all of these are dropped.
type Unreleased = Receiver<()>;

/// The key for a lease below a name. It is the one of etcd's client library, whose locks are in the same queue.
fn key(name: &Bytes, lease: i64) -> Bytes {
    [name.as_ref(), api::undo::lock_suffix(lease).as_bytes()].concat().into()
}

impl<H: LockHost> LockWaiter<H> {
    /// Joins the queue at its end, or with the key that the session has there already.
    pub(super) async fn join(
        session: Session<H>,
        name: &Bytes,
        lease: i64,
        value: &Bytes,
    ) -> Result<Self, Error> {
        let host = Arc::clone(&session.host);
        // A client may cancel its call or time out while the key is being written. The task continues, so that the place is released.
        let joined = session.detach(Self::take_place(session.clone(), name.clone(), lease, value.clone()));
        match clock::timeout(&*host, host.service().settings.request_timeout, joined).await {
            Some(joined) => joined.map_err(|_| Error::Interrupted)?,
            None => Err(nested(engine::Error::Timeout)),
        }
    }

    async fn take_place(session: Session<H>, name: Bytes, lease: i64, value: Bytes) -> Result<Self, Error> {
        let (key, unreleased) = (key(&name, lease), session.places().unreleased.subscribe());
        loop {
            let create = TxnRequest {
                compare: vec![txn::created_at(&key, 0)],
                success: vec![txn::put(&key, &value, lease), txn::count(&name)],
                failure: vec![txn::get(&key), txn::one(Operation::RequestRange(txn::oldest(&name)))],
            };
            let mut created = session.write(create).await?;
            let was_free = created.succeeded && txn::read_at(&mut created, 1)?.count == 1;
            let of = |header, revision, is_waiting| Self {
                session: session.clone(),
                name: name.clone(),
                key: key.clone(),
                revision,
                header,
                is_waiting,
                was_free,
                unreleased: unreleased.clone(),
            };
            if created.succeeded {
                let revision = txn::revision(created.header.as_ref());
                session.places().take(&key, revision, revision);
                return Ok(of(created.header, revision, true));
            }
            let (own, oldest) = (one(&mut created, 0)?, one(&mut created, 1)?);
            let is_waiting = own.key != oldest.key;
            let join = TxnRequest {
                // As long as the oldest key exists, this one has the lock or it has not.
                compare: vec![
                    txn::created_at(&key, own.create_revision),
                    txn::created_at(&oldest.key, oldest.create_revision),
                ],
                success: vec![txn::put(&key, &value, lease)],
                failure: Vec::new(),
            };
            let joined = session.write(join).await?;
            if joined.succeeded {
                if is_waiting {
                    let written = txn::revision(joined.header.as_ref());
                    session.places().take(&key, own.create_revision, written);
                }
                return Ok(of(joined.header, own.create_revision, is_waiting));
            }
        }
    }

    /// Waits until every older key is deleted, and returns the header of the transaction that found no other.
    ///
    /// If this is dropped before, its place is released.
    pub(super) async fn wait(&mut self) -> Result<Option<ResponseHeader>, Error> {
        if self.was_free {
            self.leave();
            return Ok(self.header);
        }
        loop {
            let before = txn::last_before(&self.name, self.revision);
            let read = TxnRequest {
                success: vec![txn::get(&self.key), txn::one(Operation::RequestRange(before))],
                ..TxnRequest::default()
            };
            let mut seen = self.session.txn(read).await?;
            let own = txn::read_at(&mut seen, 0)?.kvs.pop();
            let Some(own) = own.filter(|own| own.create_revision == self.revision) else {
                self.leave();
                return Err(Error::SessionExpired);
            };
            let Some(before) = txn::read_at(&mut seen, 1)?.kvs.pop() else {
                if self.is_waiting && !self.session.places().keep(&self.key, self.revision, own.mod_revision)
                {
                    // A call at another member has the same key. It must not delete the key when it is canceled, and it may
                    // have returned with the lock already. So no call may delete the key as it is written here.
                    let write = TxnRequest {
                        compare: vec![txn::modified_at(&self.key, own.mod_revision)],
                        success: vec![txn::touch(&self.key)],
                        failure: Vec::new(),
                    };
                    self.session.write(write).await?;
                    self.leave();
                    continue;
                }
                self.leave();
                return Ok(seen.header);
            };
            let now = txn::revision(seen.header.as_ref());
            self.wait_for_delete([before.key, self.key.clone()], now).await?;
            // Planted: lock-after-any-release.
            if planted::is("lock-after-any-release") {
                self.leave();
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
            // A compaction cancels a watcher that is behind, and a change of users one whose keys the client may no longer
            // read. The caller reads again.
            if !response.events.is_empty() || response.canceled {
                return Ok(());
            }
        }
    }

    /// Ends the wait. Returns the revision at which the key may be deleted, if no other call at this member waits with it.
    fn leave(&mut self) -> Option<i64> {
        let was_waiting = std::mem::take(&mut self.is_waiting);
        was_waiting.then(|| self.session.places().leave(&self.key, self.revision)).flatten()
    }
}

impl<H: LockHost> Drop for LockWaiter<H> {
    /// Deletes the key of a client that waits no longer, so that the next one gets its turn.
    fn drop(&mut self) {
        let Some(revision) = self.leave() else { return };
        self.session.host.spawn(release(
            self.session.clone(),
            self.key.clone(),
            revision,
            self.unreleased.clone(),
        ));
    }
}

/// Deletes a key unless it was written after `revision`.
async fn release(session: Session<impl LockHost>, key: Bytes, revision: i64, _unreleased: Unreleased) {
    // There may be no quorum for a while, or all writes may be refused. Deleting it twice does no harm.
    loop {
        if !session.refuses_writes() {
            match session.release(&key, revision).await {
                Ok(()) | Err(Error::Member(engine::Error::Stopped)) => return,
                Err(error) => tracing::debug!(%error, "failed to release a place in a queue"),
            }
        }
        session.host.sleep(RETRY_INTERVAL).await;
    }
}

/// The places in queues with which calls at this member wait.
#[derive(Default)]
pub(crate) struct Places {
    /// By their keys and the revisions at which these were created.
    waiting: Mutex<BTreeMap<(Bytes, i64), Place>>,
    unreleased: Sender<()>,
}

struct Place {
    /// The calls that wait with it.
    calls: usize,
    /// Where the last of them has written the key. None once a call has returned with the lock.
    written: Option<i64>,
}

impl Places {
    /// Returns once no call waits, and the keys of canceled ones are deleted.
    pub(super) async fn released(&self) {
        self.unreleased.closed().await;
    }

    /// A call has written a key at `written`, and waits with it.
    fn take(&self, key: &Bytes, created: i64, written: i64) {
        let mut places = self.waiting.lock();
        let place =
            places.entry((key.clone(), created)).or_insert(Place { calls: 0, written: Some(written) });
        place.calls += 1;
        place.written = place.written.max(Some(written));
    }

    /// A call is about to return with the lock, and has seen that the key was last written at `written`. From now on, no call
    /// of this member deletes it. False if one of another member might.
    fn keep(&self, key: &Bytes, created: i64, written: i64) -> bool {
        let mut places = self.waiting.lock();
        let Some(place) = places.get_mut(&(key.clone(), created)) else { return false };
        let is_ours = place.written.is_none_or(|ours| ours == written);
        if is_ours {
            place.written = None;
        }
        is_ours
    }

    /// A call waits no more. If it was the last and no call has got the lock, the key is to be deleted if it is as it was at
    /// the returned revision.
    fn leave(&self, key: &Bytes, created: i64) -> Option<i64> {
        let mut places = self.waiting.lock();
        let id = (key.clone(), created);
        let place = places.get_mut(&id)?;
        place.calls -= 1;
        if place.calls > 0 {
            return None;
        }
        places.remove(&id).and_then(|place| place.written)
    }
}

/// The pair that the range at `index` of a transaction must have found.
fn one(response: &mut TxnResponse, index: usize) -> Result<KeyValue, Error> {
    let pair = txn::read_at(response, index)?.kvs.pop();
    pair.ok_or(Error::UnexpectedReply)
}

/// Deletes `key` if it was created at `revision`: a later key of that name is another client's.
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
    fn the_last_call_that_waits_gives_the_place_back_unless_one_has_the_lock() {
        let (places, key) = (Places::default(), Bytes::from("lock/1"));
        places.take(&key, 5, 5);
        places.take(&key, 5, 7);
        assert_eq!(places.leave(&key, 5), None, "the other still waits");
        assert_eq!(places.leave(&key, 5), Some(7));
        places.take(&key, 9, 9);
        places.take(&key, 9, 10);
        assert!(!places.keep(&key, 9, 11), "another member has written it");
        assert!(places.keep(&key, 9, 10));
        assert_eq!((places.leave(&key, 9), places.leave(&key, 9)), (None, None), "the session has the lock");
        assert!(places.waiting.lock().is_empty());
    }

    #[test]
    fn keys_are_named_as_by_etcds_clients() {
        let name = Bytes::from("lock");
        assert_eq!(key(&name, 0x2040a1f9a6befb0c), "lock/2040a1f9a6befb0c");
        assert_eq!(key(&name, -26), "lock/-1a");
        assert_eq!(key(&name, i64::MIN), "lock/-8000000000000000");
        assert_eq!(txn::below(&name), ("lock/".into(), "lock0".into()));
    }
}
