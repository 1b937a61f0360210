//! What the log says about tenants and compaction floors.
//!
//! The model keeps one floor for each user and only ever raises it. Every member must have these floors at
//! every index.

use std::collections::BTreeMap;
use std::time::Duration;

use api::cairnpb::LogExtension;
use apply::Shared;
use apply::tenancy::{RaiseFloor, Tenancy, TenancyChange};
use auth::ROOT_USER;
use prost::Message as _;

use super::checks::{Checked, ensure};

/// All users who read and compact. The first one never has a tenant.
pub(crate) const USERS: [&str; 4] = [ROOT_USER, "bea", "cid", "dot"];

/// Members take any longer time for this one, so that a floor that does not rise loses its hold on history
/// within a run.
pub(crate) const LONGEST_AGO: Duration = Duration::from_secs(20);

/// How often a run has met the cases that floors are for.
#[derive(Clone, Copy, Debug, Default)]
pub struct FloorCounts {
    /// Reads that were refused although the store had their revision.
    pub hidden: u64,
    /// Reads that succeeded below the floor of another user.
    pub spared: u64,
    /// Real compactions that members proposed behind the floors.
    pub expired: u64,
}

/// The floors after an entry.
#[derive(Clone, Debug)]
pub(crate) struct Floors {
    /// The real compaction, or -1.
    pub(crate) compacted: i64,
    /// The oldest revision that each of [`USERS`] may read.
    by_user: BTreeMap<&'static str, i64>,
    /// The user of each tenant; empty for none.
    tenants: BTreeMap<String, String>,
    /// What the first member had that applied the entry.
    stored: Option<Tenancy>,
}

impl Floors {
    pub(crate) fn of(&self, user: &str) -> i64 {
        self.by_user[user]
    }

    pub(crate) fn lowest(&self) -> i64 {
        self.by_user.values().copied().fold(i64::MAX, i64::min)
    }

    pub(crate) fn highest(&self) -> i64 {
        self.by_user.values().copied().fold(-1, i64::max)
    }

    fn change(&mut self, change: TenancyChange) {
        match change {
            TenancyChange::RaiseFloor(RaiseFloor { user, revision }) => {
                let user = if user.is_empty() { ROOT_USER } else { &user };
                let floor = self.by_user.get_mut(user).expect("only known users compact");
                *floor = revision.max(*floor);
            }
            TenancyChange::Tenant(request) if request.remove => _ = self.tenants.remove(&request.name),
            TenancyChange::Tenant(request) => {
                self.tenants.extend(request.user.map(|user| (request.name, user)));
            }
            TenancyChange::KeepHistory(_) | TenancyChange::Cut(_) => {}
        }
    }

    /// The real compaction holds for all users, and the floor of root for those without a tenant.
    fn raise_to_common_floors(&mut self) {
        let shared = self.of(ROOT_USER).max(self.compacted);
        for (user, floor) in &mut self.by_user {
            let has_tenant = self.tenants.values().any(|owner| owner == user);
            *floor = (*floor).max(if has_tenant { self.compacted } else { shared });
        }
    }
}

/// The floors after each entry that compacted or changed the tenancy.
pub(crate) struct FloorHistory(BTreeMap<u64, Floors>);

impl FloorHistory {
    pub(crate) fn new() -> FloorHistory {
        let by_user = USERS.map(|user| (user, -1)).into();
        let first = Floors { compacted: -1, by_user, tenants: BTreeMap::new(), stored: None };
        FloorHistory(BTreeMap::from([(0, first)]))
    }

    /// The floors after the last entry.
    pub(crate) fn current(&self) -> &Floors {
        self.at(u64::MAX)
    }

    /// The floors after the entry `index`.
    pub(crate) fn at(&self, index: u64) -> &Floors {
        self.0.range(..=index).next_back().expect("there is one at 0").1
    }

    /// Records an entry that was applied with success, and the real compaction after it.
    pub(crate) fn record(&mut self, index: u64, data: &[u8], compacted: i64) {
        let change = LogExtension::decode(data).ok().and_then(|logged| logged.state?.tenancy_change);
        if change.is_none() && compacted == self.current().compacted {
            return;
        }
        let mut floors = Floors { compacted, stored: None, ..self.current().clone() };
        if let Some(change) = change {
            floors.change(change);
        }
        floors.raise_to_common_floors();
        self.0.insert(index, floors);
    }

    /// The state of a member after an entry has the floors of the model, and the tenancy that all others had
    /// then.
    pub(crate) fn check(&mut self, id: u64, index: u64, shared: &Shared) -> Checked {
        let floors = self.0.range_mut(..=index).next_back().expect("there is one at 0").1;
        let tenancy = &shared.cluster.get().tenancy;
        for (user, &expected) in &floors.by_user {
            let found = tenancy.floor(&shared.store, user);
            let how = if found < expected { "below" } else { "above" };
            ensure!(
                found == expected,
                "after entry {index} the floor of {user} at member {id} is {found}, {how} the {expected} of the log"
            );
        }
        let known = floors.stored.get_or_insert_with(|| tenancy.clone());
        ensure!(known == tenancy, "after entry {index} member {id} has {tenancy:?}, another had {known:?}");
        Ok(())
    }
}
