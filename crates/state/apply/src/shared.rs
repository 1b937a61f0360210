//! The readers' handle on the state.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use auth::Auth;
use lease::Lessor;
use mvcc::Store;
use parking_lot::{Mutex, RwLock};

use crate::alarms::Alarms;
use crate::cluster::Cluster;
use crate::quota::Quota;
use crate::sum::Sums;

/// The replicated state for reading; clones share it. Only the applying thread changes it.
#[derive(Clone)]
pub struct Shared {
    /// Keys and values.
    pub store: Store,
    /// Leases. Hold the lock for short reads only. Grants and revocations go through the log.
    pub lessor: Arc<Mutex<Lessor>>,
    /// Users, roles, whether authentication is enabled, and etcd's "simple" login tokens.
    pub auth: Auth,
    /// Members and the cluster version.
    pub cluster: Published<Cluster>,
    /// The raised alarms.
    pub alarms: Published<Alarms>,
    /// The limit on the bytes in use, to be checked before a proposal.
    pub quota: Quota,
    /// The running sum over all that was applied.
    pub sums: Sums,
    /// A counter that grows with each entry by at least as many bytes as the entry adds to the total size of
    /// the current records of all keys. It bounds how much a tenant can have grown since it was measured.
    /// Installing a snapshot does not change it.
    pub growth: Arc<AtomicU64>,
}

/// A value that changes rarely and is replaced as a whole.
#[derive(Debug, Default)]
pub struct Published<T>(Arc<RwLock<Arc<T>>>);

impl<T> Published<T> {
    pub(crate) fn new(value: T) -> Self {
        Published(Arc::new(RwLock::new(Arc::new(value))))
    }

    /// The current value.
    pub fn get(&self) -> Arc<T> {
        Arc::clone(&self.0.read())
    }

    /// Calls `read` with the current value under a lock, so `read` must be brief. Faster than
    /// [`Published::get`].
    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.0.read())
    }

    pub(crate) fn set(&self, value: T) {
        *self.0.write() = Arc::new(value);
    }
}

impl<T> Clone for Published<T> {
    fn clone(&self) -> Self {
        Published(Arc::clone(&self.0))
    }
}
