//! Deletes the key of a client that has stopped waiting for a lock, since that key would otherwise block the
//! lock.
//!
//! A client's key in the queue of a lock is its *place*. A [`Claim`] tracks one write of that key by a call
//! at this member.
//!
//! A client may request the same lock twice with the same lease, here or at another member, and both calls
//! then use the same key. So each call writes the key before it returns, which leaves a trace for the others.
//! When the last call at this member is canceled and none has returned with the lock, the key is deleted,
//! provided that no call at another member can hold the lock. Each of these two conditions is enough to prove
//! it:
//!
//! 1. A call of this member made the key's last write. That write created the key, or happened while an older
//!    key was ahead in the queue.
//! 2. All versions of the key were written by this member's calls.
//!
//! A member that shuts down cancels the waiting calls, and keeps running until their keys are deleted
//! ([`Places::released`]).

use std::collections::BTreeMap;
use std::time::Duration;

use api::etcdserverpb::TxnRequest;
use api::etcdserverpb::request_op::Request as Operation;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch::{Receiver, Sender};

use super::session::Session;
use super::{LockHost, txn};
use crate::Error;

/// The time before the release of a place is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The places in queues that this member's calls use.
#[derive(Default)]
pub(crate) struct Places {
    /// The places by key, each with the number of its claims.
    claimed: Mutex<BTreeMap<Bytes, (usize, Place)>>,
    /// Never sends. Each claim holds a receiver, so the channel is closed when no claim is left.
    unreleased: Sender<()>,
}

impl Places {
    /// Returns once no call waits, and the keys of canceled calls are deleted.
    pub(super) async fn released(&self) {
        self.unreleased.closed().await;
    }
}

/// What this member's calls have done with a key since it was last created. The calls run on different
/// shards, so their writes may be reported in any order.
#[derive(Clone, Copy, Default)]
struct Place {
    /// The key's create revision.
    created: i64,
    /// The number of claims that have written the key and still wait for the lock.
    waiting: usize,
    /// The number of writes of the key by this member's calls.
    versions: i64,
    /// The revision of the last write that meets condition 1 in the module's header: the write created the
    /// key, or an older key was ahead in the queue. 0 if there is no such write. It is reset to 0 when a
    /// deletion of the key begins.
    queued_at: i64,
    /// Whether a call has returned with the lock, so that the key must not be deleted.
    is_kept: bool,
}

impl Place {
    /// Records a successful write of the key that was created at revision `created`. A newer key resets the
    /// place, and a write of an older key is ignored.
    fn take(&mut self, created: i64, queued_at: i64) {
        if created > self.created {
            *self = Place { created, ..Place::default() };
        }
        if created == self.created {
            self.waiting += 1;
            self.versions += 1;
            self.queued_at = self.queued_at.max(queued_at);
        }
    }

    /// Removes a waiting claim on the key that was created at revision `created`. If it was the last and no
    /// call has kept the key, returns the place, whose key must then be deleted.
    fn leave(&mut self, created: i64) -> Option<Place> {
        if created != self.created {
            return None;
        }
        self.waiting -= 1;
        (self.waiting == 0 && !self.is_kept)
            .then(|| Place { queued_at: std::mem::take(&mut self.queued_at), ..*self })
    }

    /// The transaction that deletes the key if one of the two conditions in the module's header holds.
    fn deletion(self, key: &Bytes) -> TxnRequest {
        let delete = |compare, failure| TxnRequest { compare, success: vec![txn::delete(key)], failure };
        // Planted: canceled-call-unlocks.
        if planted::is("canceled-call-unlocks") {
            return delete(Vec::new(), Vec::new());
        }
        // Planted: retry-keeps-the-key.
        let versions = if planted::is("retry-keeps-the-key") { 0 } else { self.versions };
        let has_only_our_writes = vec![txn::created_at(key, self.created), txn::has_version(key, versions)];
        let otherwise = txn::op_of(Operation::RequestTxn(delete(has_only_our_writes, Vec::new())));
        delete(vec![txn::modified_at(key, self.queued_at)], vec![otherwise])
    }
}

/// Tracks one write of a key, from before its proposal until its call ends. Dropping the last claim whose
/// write has succeeded releases the place.
pub(super) struct Claim<H: LockHost> {
    pub(super) session: Session<H>,
    key: Bytes,
    /// The key's create revision, once the write has succeeded.
    created: Option<i64>,
    /// A shutdown waits until the receivers of all claims are dropped.
    _unreleased: Receiver<()>,
}

impl<H: LockHost> Claim<H> {
    pub(super) fn new(session: &Session<H>, key: &Bytes) -> Self {
        session.places().claimed.lock().entry(key.clone()).or_default().0 += 1;
        let _unreleased = session.places().unreleased.subscribe();
        Claim { session: session.clone(), key: key.clone(), created: None, _unreleased }
    }

    fn with_place<T>(&self, act: impl FnOnce(&mut Place) -> T) -> T {
        act(&mut self.session.places().claimed.lock().get_mut(&self.key).expect("it has a claim").1)
    }

    /// Records that the write has succeeded, so that this claim takes the place. `queued_at` is the write's
    /// revision. It is `None` if the key already existed and was the oldest in the queue, and so held the
    /// lock.
    pub(super) fn take(&mut self, created: i64, queued_at: Option<i64>) {
        self.created = Some(created);
        self.with_place(|place| place.take(created, queued_at.unwrap_or(0)));
    }

    /// Whether this member controls the key, whose last write is at `revision`. That means that no other
    /// member can delete the key for a canceled call, and that this member has not begun to delete it.
    pub(super) fn controls(&self, revision: i64) -> bool {
        self.with_place(|place| place.is_kept || place.queued_at == revision)
    }

    /// From now on, no call of this member deletes the key.
    pub(super) fn keep(&self) {
        self.with_place(|place| place.is_kept |= Some(place.created) == self.created);
    }

    async fn release(self, place: Place) {
        // The deletion is retried, since there may be no quorum for a while, or all writes may be refused. It
        // is conditional, so repeating it does no harm.
        loop {
            if !self.session.refuses_writes() {
                match self.session.release(place.deletion(&self.key)).await {
                    Ok(()) | Err(Error::Member(engine::Error::Stopped)) => return,
                    Err(error) => tracing::debug!(
                        %error,
                        "failed to delete the key of an abandoned lock or election request; retrying"
                    ),
                }
            }
            self.session.host.sleep(RETRY_INTERVAL).await;
        }
    }
}

impl<H: LockHost> Drop for Claim<H> {
    fn drop(&mut self) {
        if let Some(place) = self.created.and_then(|created| self.with_place(|place| place.leave(created))) {
            self.session.host.spawn(Claim::new(&self.session, &self.key).release(place));
        }
        let mut claimed = self.session.places().claimed.lock();
        match claimed.get_mut(&self.key) {
            Some((claims @ 2.., _)) => *claims -= 1,
            _ => _ = claimed.remove(&self.key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_waiter_releases_the_key_unless_it_is_held() {
        let place = &mut Place::default();
        let leave = |place: &mut Place, created| place.leave(created).map(|it| (it.queued_at, it.versions));
        place.take(5, 7);
        place.take(5, 5);
        assert_eq!(leave(place, 5), None, "the other still waits");
        assert_eq!(leave(place, 5), Some((7, 2)));
        place.take(5, 0);
        assert_eq!(leave(place, 5), Some((0, 3)), "a retry has overtaken the deletion");
        place.take(9, 9);
        place.take(5, 6);
        assert_eq!(leave(place, 5), None, "that key is gone");
        place.is_kept = true;
        assert_eq!(leave(place, 9), None, "the session has the lock");
        place.take(9, 10);
        assert_eq!(leave(place, 9), None, "also if an earlier write is reported later");
    }
}
