//! Limits the open connections, so that file descriptors are left for everything else.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The shortest time between two warnings that connections wait.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The most connections that may be open at a time. Clones share the limit, so that it holds for several
/// listeners together. Further connections wait in the system's backlog until others close.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    shared: Arc<Semaphore>,
    /// Extra permits that only the listeners with this clone may use.
    reserved: Option<Arc<Semaphore>>,
    last_warning: Arc<Mutex<Option<Instant>>>,
}

/// Permission for one connection while it is open. The default is for a connection without a limit.
#[derive(Debug, Default)]
pub struct Permit(
    #[expect(dead_code, reason = "it counts until it is dropped")] Option<OwnedSemaphorePermit>,
);

impl ConnectionLimit {
    /// A limit of `most` connections.
    pub fn new(most: usize) -> ConnectionLimit {
        ConnectionLimit { shared: semaphore(most), reserved: None, last_warning: Arc::default() }
    }

    /// A clone that shares this limit, and also has `more` permits that are reserved for its own listeners.
    pub fn with_reserved(&self, more: usize) -> ConnectionLimit {
        ConnectionLimit { reserved: Some(semaphore(more)), ..self.clone() }
    }

    /// Waits until one more connection is allowed.
    pub(crate) async fn admit(&self) -> Permit {
        // Reserved permits are used first. If this clone has no reserved semaphore, the shared one stands in
        // for it.
        let reserved = self.reserved.as_ref().unwrap_or(&self.shared);
        for semaphore in [reserved, &self.shared] {
            if let Ok(held) = Arc::clone(semaphore).try_acquire_owned() {
                return Permit(Some(held));
            }
        }
        self.warn();
        let held = tokio::select! {
            held = Arc::clone(reserved).acquire_owned() => held,
            held = Arc::clone(&self.shared).acquire_owned() => held,
        };
        Permit(Some(held.expect("the semaphores are never closed")))
    }

    fn warn(&self) {
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(
                "reached the connection limit, which follows from the limit of open files; new connections \
                 wait until others close. To allow more, raise `ulimit -n` or LimitNOFILE and restart"
            );
        }
    }
}

fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn listeners_share_a_limit_and_keep_what_is_reserved() {
        let clients = ConnectionLimit::new(2);
        let peers = clients.with_reserved(1);
        let admitted = |limit: &ConnectionLimit| limit.admit().now_or_never();
        let first = admitted(&clients);
        let second = admitted(&clients.clone());
        assert!(first.is_some() && second.is_some() && admitted(&clients).is_none());
        let peer = admitted(&peers);
        assert!(peer.is_some() && admitted(&peers).is_none());
        let mut client = Box::pin(clients.admit());
        let mut other_peer = Box::pin(peers.admit());
        assert!((&mut client).now_or_never().is_none() && (&mut other_peer).now_or_never().is_none());
        drop(peer);
        assert!((&mut client).now_or_never().is_none(), "that place was reserved");
        let _peer = other_peer.await;
        drop(first);
        client.await;
    }
}
