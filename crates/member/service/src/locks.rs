//! Locks and elections. Each client that wants a lock creates a key whose prefix is the lock's name. The
//! client with the oldest such key holds the lock.
//!
//! A lock expires with its lease, even if its holder does not notice. The resource that the lock protects
//! should therefore check the revision of the key, which grows with each holder.

pub mod election;
mod places;
mod queue;
mod session;
mod txn;

use std::sync::Arc;

use api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use bytes::Bytes;

use crate::watches::HubStream;
use crate::{Call, Error, ServiceHost, flow};
// A *place* is a client's key in the queue of a lock. `Places` tracks those of this member's calls, so that
// the key of a canceled call can be deleted.
pub(crate) use places::Places;
use queue::LockWaiter;
use session::Session;

/// What locks need in addition to a [`ServiceHost`]: watches, and tasks that outlive a canceled call.
pub trait LockHost: ServiceHost + Send + Sync + 'static {
    /// A stream whose watchers are removed when it is dropped.
    type Watch: HubStream + Send + Sync;

    /// Opens a watch stream on the calling thread.
    fn open_watch(self: Arc<Self>) -> Self::Watch;

    /// Starts a task on the calling thread. Does nothing while the process exits.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static);
}

/// `Lock/Lock`.
pub async fn lock(
    host: &Arc<impl LockHost>,
    call: &Call,
    request: LockRequest,
) -> Result<LockResponse, Error> {
    let memory = flow::admit_waiter(&**host, call)?;
    // A session sends the requests that implement the lock, with the client's permissions. It grants a lease
    // if the request has none.
    let session = Session::open(host, call)?;
    let lease = session.lease(request.lease).await?;
    let mut waiter = LockWaiter::join(session, memory, &request.name, lease, &Bytes::new()).await?;
    let header = waiter.wait().await?;
    Ok(LockResponse { header, key: waiter.key.clone() })
}

/// `Lock/Unlock`.
pub async fn unlock(
    host: &Arc<impl LockHost>,
    call: &Call,
    request: UnlockRequest,
) -> Result<UnlockResponse, Error> {
    let _in_flight = flow::admit_call(&**host, call, b"", || request.key.len())?;
    Ok(UnlockResponse { header: Session::open(host, call)?.delete(request.key).await?.header })
}

/// During a shutdown, waits until the keys of this member's waiting locks and campaigns are deleted. Those
/// calls fail when their watch streams close, and their keys would otherwise acquire the lock without their
/// clients knowing. Without a quorum the deletions cannot succeed, so the wait ends after two election
/// timeouts.
pub async fn wait_for_releases(host: &impl ServiceHost) {
    let service = host.service();
    if clock::timeout(host, 2 * service.settings.election_timeout, service.places.released()).await.is_none()
    {
        tracing::warn!(
            "could not delete the keys of pending lock and election requests before stopping; the keys \
             remain until their leases expire"
        );
    }
}
