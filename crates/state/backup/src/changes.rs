//! Lists the changes that raise no revision, such as those of users, leases and alarms.
//!
//! Because of them, one revision can have several states. Such a change may be the mistake that a restore is
//! meant to undo, so a restore by revision reports each one with the `--index` of the state before it.

use std::fmt;
use std::sync::Arc;

use api::etcdserverpb::InternalRaftRequest;
use apply::{Alarms, Cluster, Shared};

/// The maximum number of listed changes. If there are more, the list keeps the first change and the newest
/// ones.
const LISTED: usize = 20;

/// The changes within one revision, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The index of the state before each change, and what has changed. Equal changes that follow each other
    /// are listed once.
    pub(crate) listed: Vec<(u64, String)>,
    /// How many changes were omitted after the first one.
    omitted: u64,
}

impl Changes {
    /// Records what the entry after `index` has changed, if anything. `request` is that entry's request, and
    /// `before` and `after` summarize the states around the entry.
    pub(crate) fn note(
        &mut self,
        index: u64,
        before: &Summary,
        after: &Summary,
        request: &InternalRaftRequest,
    ) {
        let Some(what) = before.difference(after, request) else { return };
        if self.listed.last().is_some_and(|(_, last)| *last == what) {
            return;
        }
        if self.listed.len() == LISTED {
            self.listed.remove(1);
            self.omitted += 1;
        }
        self.listed.push((index, what));
    }
}

/// A line for each change, with the flag that selects the state before it.
impl fmt::Display for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, (index, what)) in self.listed.iter().enumerate() {
            write!(f, "\n  --index {index} selects the state before {what}")?;
            if number == 0 && self.omitted > 0 {
                write!(f, "\n  ({} more changes)", self.omitted)?;
            }
        }
        Ok(())
    }
}

/// The parts of a state, other than keys, that are compared to find what one entry has changed.
pub(crate) struct Summary {
    /// Whether authentication is enabled, and the revision of users and roles.
    authentication: (bool, u64),
    /// The number of leases.
    leases: usize,
    /// The compaction revision.
    compacted: i64,
    cluster: Arc<Cluster>,
    alarms: Arc<Alarms>,
}

impl Summary {
    pub(crate) fn of(state: &Shared) -> Summary {
        Summary {
            authentication: (state.auth.is_enabled(), state.auth.revision()),
            leases: state.lessor.lock().len(),
            compacted: state.store.compact_revision(),
            cluster: state.cluster.get(),
            alarms: state.alarms.get(),
        }
    }

    /// Describes what `request` has changed between this state and `after`, if anything.
    fn difference(&self, after: &Summary, request: &InternalRaftRequest) -> Option<String> {
        // The tenancy state has the tenants, the cluster's setting for how much history is kept, and the
        // compactions that clients have requested.
        let tenancy = &self.cluster.tenancy;
        let later = &after.cluster.tenancy;
        Some(if self.authentication.0 != after.authentication.0 {
            format!("authentication was {}", if after.authentication.0 { "enabled" } else { "disabled" })
        } else if self.authentication != after.authentication {
            of_users(request)
        } else if self.leases != after.leases {
            format!("leases were {}", if after.leases > self.leases { "granted" } else { "revoked" })
        } else if self.compacted != after.compacted {
            format!("the history was compacted to revision {}", after.compacted)
        } else if tenancy.tenants() != later.tenants() {
            "tenants were changed".to_owned()
        } else if tenancy.keep_history() == later.keep_history() && tenancy != later {
            // Neither the tenants nor the `keep_history` setting differ, so the difference is a client's
            // compaction request.
            "a client compacted the history".to_owned()
        } else if self.alarms != after.alarms {
            "alarms were raised or cleared".to_owned()
        } else {
            return None;
        })
    }
}

/// Describes the change of users or roles that `request` has made.
fn of_users(request: &InternalRaftRequest) -> String {
    macro_rules! describe {
        ($($field:ident.$name:ident: $text:literal,)*) => {
            $(if let Some(change) = &request.$field {
                return format!($text, change.$name);
            })*
        };
    }
    describe! {
        auth_user_add.name: "user {:?} was added",
        auth_user_delete.name: "user {:?} was deleted",
        auth_user_change_password.name: "the password of user {:?} was changed",
        auth_user_grant_role.user: "user {:?} was granted roles",
        auth_user_revoke_role.name: "user {:?} lost roles",
        auth_role_add.name: "role {:?} was added",
        auth_role_delete.role: "role {:?} was deleted",
        auth_role_grant_permission.name: "role {:?} was granted permissions",
        auth_role_revoke_permission.role: "role {:?} lost permissions",
    }
    "users or roles were changed".to_owned()
}
