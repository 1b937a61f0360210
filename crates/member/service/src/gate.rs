//! The gate that stops a process from serving keys while its state is known to be corrupt or abandoned.
//!
//! While the gate is closed, each RPC whose response depends on this process's keys or leases fails with
//! `Unavailable`, and so do the open watch streams. That includes writes: their comparisons, previous values
//! and revisions come from the local state. Whatever an operator needs to examine, save or replace the
//! process keeps working, and entries are still applied.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use api::Method;
use tokio::sync::watch;

use crate::Error;

/// Why the gate is closed. Each cause is cleared separately, and the gate opens when none is left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The data differs from that of a majority of the voters.
    Differs,
    /// The history that this process holds was abandoned, for example because a promoted replica has replaced
    /// its cluster in a failover.
    Abandoned,
}

/// Whether a process serves keys.
#[derive(Default)]
pub struct KeyGate {
    /// Whether `reasons` is not empty. Requests read this flag, and need no lock while the gate is open.
    is_closed: AtomicBool,
    reasons: watch::Sender<BTreeMap<Cause, String>>,
}

impl KeyGate {
    /// With a `reason`, closes the gate for `cause`; clients and probes get that text. With `None`, clears
    /// the cause. Returns whether anything changed.
    pub fn set(&self, cause: Cause, reason: Option<String>) -> bool {
        self.reasons.send_if_modified(|reasons| {
            let previous = match &reason {
                Some(reason) => reasons.insert(cause, reason.clone()),
                None => reasons.remove(&cause),
            };
            self.is_closed.store(!reasons.is_empty(), Ordering::Relaxed);
            previous != reason
        })
    }

    /// Whether no keys are served.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Why no keys are served. None while the gate is open.
    pub fn reason(&self) -> Option<String> {
        self.is_closed().then(|| self.reasons.borrow().values().next().cloned()).flatten()
    }

    /// The reasons, and their changes. The gate is open while there are none.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<Cause, String>> {
        self.reasons.subscribe()
    }

    /// Refuses a call that needs the keys, while the gate is closed.
    pub fn check(&self, method: Method) -> Result<(), Error> {
        match self.reason() {
            Some(reason) if needs_keys(method) => {
                Err(Error::ServesNoKeys { reason: reason.into(), is_write: method.writes() })
            }
            _ => Ok(()),
        }
    }
}

/// Whether the response of a method depends on this process's keys or leases. The match has no wildcard, so
/// that each new RPC must be classified here.
fn needs_keys(method: Method) -> bool {
    use Method::*;
    match method {
        Range | RangeStream | Put | DeleteRange | Txn | Watch | LeaseTimeToLive | LeaseLeases => true,
        Lock | Unlock | Campaign | Proclaim | Leader | Observe | Resign => true,
        Usage | Largest | Search | Browse | Render | History | Diff | Log | Locks => true,
        // These methods return nothing that is stored, and a refused renewal could cost a client its lease.
        Compact | LeaseGrant | LeaseRevoke | LeaseKeepAlive => false,
        MemberAdd | MemberRemove | MemberUpdate | MemberList | MemberPromote => false,
        Alarm | Status | Defragment | Hash | HashKV | Snapshot | MoveLeader | Downgrade => false,
        AuthEnable | AuthDisable | AuthStatus | Authenticate => false,
        UserAdd | UserGet | UserList | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole => {
            false
        }
        RoleAdd | RoleGet | RoleList | RoleDelete | RoleGrantPermission | RoleRevokePermission => false,
        Overview | BackUp | Permissions | Members | Moment | Top | Slow | Clients | Curves | Settings => {
            false
        }
        PromoteReplica | ChangeTenant | HealthCheck | HealthList | HealthWatch => false,
    }
}
