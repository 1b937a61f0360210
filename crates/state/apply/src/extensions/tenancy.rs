//! Tenants and compaction floors: what `cairn tenant` and `--keep-history` keep in the replicated state.
//!
//! A *floor* is the revision to which a client sees history compacted. While history is kept, `Compact` only
//! raises its caller's floor. The user of a tenant has a floor of its own, and all other clients share one.
//! The *real* compaction, which removes the versions, is etcd's command. It follows when the history has
//! expired ([`Tenancy::expired`]), or earlier as a *cut* if space runs short ([`Tenancy::next_cut`]). The
//! picture has a tenant named `shop`:
//!
//! ```text
//!   real compaction      floor of shop    shared floor      current revision
//!         │◀────── kept ───────▶│              │                    │
//!   ──────┴─────────────────────┴──────────────┴────────────────────┴──▶
//! ```
//!
//! Invariants:
//! - A floor never falls, whatever happens to its tenant.
//! - Nothing here changes what another entry does. Floors and quotas are enforced before a request is
//!   proposed (`service/floors.rs`, `service/tenants.rs`). The log entry that changes them, a
//!   [`StateChange`], is encoded so that etcd reads it as an empty checkpoint of leases. So etcd can read
//!   every log, snapshot and backup, and its keys cannot diverge.

mod overlaps;
mod tenants;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use api::cairnpb::RaiseFloor;
pub use api::cairnpb::state_change::TenancyChange;
use api::cairnpb::{Cut, StateChange};
use api::etcdserverpb::CompactionRequest;
use api::key_range::KeyRange;
use backend::{Table, TableOp};
use mvcc::Store;
use prost::Message;

pub use self::overlaps::{Overlap, ends_with_separator};
pub use self::tenants::{InvalidTenant, Tenant, Tenants};
use crate::rejection::{Failure, Rejection};
use crate::tables::{Tables, damage};

/// The key prefix of this module's rows in the table `cluster`. There is one row for the kept history, one
/// for each tenant by name, and one for each floor by user.
const ROWS: &[u8] = b"cairnTenancy/";
const HISTORY: &[u8] = b"history";
const TENANT: &[u8] = b"tenant/";
const FLOOR: &[u8] = b"floor/";

/// The user under which the floor of all clients without a tenant is stored.
const SHARED: &str = "";

/// The longest time for which the low floor of a client that never compacts can delay a real compaction that
/// other clients have requested.
pub const FLOOR_HOLD: Duration = Duration::from_secs(3_600);

/// The stored row about kept history: for how many seconds it is kept, and the last cut.
#[derive(Clone, PartialEq, Eq, Message)]
struct KeptHistory {
    #[prost(uint64, tag = "1")]
    seconds: u64,
    #[prost(message, optional, tag = "2")]
    cut: Option<Cut>,
    /// The ranges of skipped revisions, in ascending order.
    #[prost(message, repeated, tag = "3")]
    gaps: Vec<Gap>,
}

/// The revisions strictly between `from` and `to`, which a restore or a failover has skipped when it raised
/// the revision.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Gap {
    #[prost(int64, tag = "1")]
    from: i64,
    #[prost(int64, tag = "2")]
    to: i64,
}

impl KeptHistory {
    /// The revision that lies one eighth of the way from `compacted` to `current`, not counting skipped
    /// revisions.
    fn first_eighth(&self, compacted: i64, current: i64) -> i64 {
        let length = |gap: &Gap| (gap.to - gap.from.max(compacted)).max(0);
        let skipped: i64 = self.gaps.iter().map(length).sum();
        let mut revision = compacted + 1 + (current - compacted - skipped) / 8;
        for gap in &self.gaps {
            if revision > gap.from {
                revision += length(gap);
            }
        }
        revision
    }
}

/// The tenants, the floors, and the time for which history is kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenancy {
    history: KeptHistory,
    tenants: Arc<Tenants>,
    /// The floors by user name. A floor outlives its tenant, until the real compaction has passed it.
    floors: BTreeMap<String, i64>,
}

impl Tenancy {
    /// The time for which compacted versions are kept.
    pub fn keep_history(&self) -> Duration {
        Duration::from_secs(self.history.seconds)
    }

    /// The tenants. The pointer changes whenever they do, and with each installed snapshot.
    pub fn tenants(&self) -> &Arc<Tenants> {
        &self.tenants
    }

    /// Whether history is kept or a tenant exists. Either implies that all members support these features,
    /// since that is checked before they are enabled.
    pub fn is_on(&self) -> bool {
        self.history.seconds > 0 || !self.tenants.is_empty()
    }

    /// Whether a client's compaction only raises its floor.
    pub fn defers_compaction(&self) -> bool {
        self.history.seconds > 0 || self.tenants.users().next().is_some()
    }

    /// Whether a client's floor may be above the real compaction.
    pub fn has_floors(&self, store: &Store) -> bool {
        self.defers_compaction() || !self.floors.is_empty() && self.highest_floor() > store.compact_revision()
    }

    /// The oldest revision that a user can read. Clients without a user have the empty name.
    pub fn floor(&self, store: &Store, user: &str) -> i64 {
        self.stored_floor(user).max(store.compact_revision())
    }

    /// The floor of a user without regard to the real compaction; -1 for none. A user without a tenant gets
    /// the shared floor, unless its own former floor is higher.
    fn stored_floor(&self, user: &str) -> i64 {
        let of = |user| self.floors.get(user).copied().unwrap_or(-1);
        if self.tenants.of_user(user).is_some() { of(user) } else { of(user).max(of(SHARED)) }
    }

    /// The highest revision to which any client has compacted; -1 if there is no floor.
    pub fn highest_floor(&self) -> i64 {
        self.floors.values().copied().max().unwrap_or(-1)
    }

    /// The revision to which the real compaction may advance. History expires when it is older than
    /// `--keep-history`, and is either below all floors, or below some floor and older than [`FLOOR_HOLD`].
    /// `revision_ago` maps an age to the revision that was current at that time, if that is known.
    ///
    /// `has_retention` means that automatic compaction is on, and raises the shared floor. The result then
    /// never exceeds the shared floor, even if tenants have compacted further.
    pub fn expired(&self, has_retention: bool, revision_ago: impl Fn(Duration) -> Option<i64>) -> i64 {
        let ago = |time: Duration| if time.is_zero() { i64::MAX } else { revision_ago(time).unwrap_or(-1) };
        let lowest = self.tenants.users().chain([SHARED]).map(|user| self.stored_floor(user)).min();
        let lowest = lowest.unwrap_or(-1);
        let highest = self.highest_floor();
        // The revision up to which no client needs history: at least the lowest floor, and beyond it, up to
        // the highest floor, whatever is older than `FLOOR_HOLD`.
        let unused = if lowest < highest { ago(FLOOR_HOLD).clamp(lowest, highest) } else { highest };
        let retained = if has_retention { self.stored_floor(SHARED) } else { i64::MAX };
        unused.min(retained).min(ago(self.keep_history()))
    }

    /// The two commands of a cut: one records the reason, and one compacts. A cut removes the oldest eighth
    /// of the history, but does not pass the highest floor. `None` if no history below that floor is left.
    pub fn next_cut(&self, store: &Store, reason: &str) -> Option<(StateChange, CompactionRequest)> {
        let compacted = store.compact_revision();
        let eighth = self.history.first_eighth(compacted, store.current_revision());
        let mut revision = eighth.min(self.highest_floor());
        if planted::is("cut-passes-floors") {
            revision = eighth;
        }
        let cut_record = TenancyChange::Cut(Cut { revision, reason: reason.to_owned() });
        (revision > compacted).then(|| (cut_record.into(), CompactionRequest { revision, physical: false }))
    }

    /// The reason of the last real compaction, if it was a cut.
    pub fn reason_of_cut(&self, store: &Store) -> Option<&str> {
        let cut = self.history.cut.as_ref().filter(|cut| cut.revision >= store.compact_revision())?;
        Some(&cut.reason)
    }

    /// The command that raises the floor of `user` in place of a compaction. `None` if compactions are not
    /// deferred, so the real compaction is to be proposed.
    pub fn raise_floor(&self, user: &str, revision: i64) -> Option<StateChange> {
        let user = if self.tenants.of_user(user).is_some() { user } else { SHARED }.to_owned();
        self.defers_compaction().then(|| TenancyChange::RaiseFloor(RaiseFloor { user, revision }).into())
    }

    /// Whether a restore, a forced start or a promotion has skipped `revision`. The cluster from before that
    /// event may have used this revision for another state.
    pub fn is_skipped(&self, revision: i64) -> bool {
        self.history.gaps.iter().any(|gap| gap.from < revision && revision < gap.to)
    }

    /// Returns the table changes that make clients see all earlier revisions as compacted, when the revision
    /// jumps from `from` to `to`. If history is kept, only the floors rise, and the history stays.
    pub(crate) fn skip_revisions(mut self, compacted: i64, from: i64, to: i64) -> Vec<TableOp> {
        if self.history.seconds == 0 {
            return vec![mvcc::compacted_to(to)];
        }
        self.history.gaps.retain(|gap| gap.to > compacted);
        self.history.gaps.push(Gap { from, to });
        let mut ops = vec![self.set_history(self.history.seconds, self.history.cut.clone())];
        let tenants = Arc::clone(&self.tenants);
        ops.extend(tenants.users().chain([SHARED]).map(|user| self.set_floor(user.to_owned(), to)));
        ops
    }

    /// Applies a change, and returns its rows.
    pub(crate) fn apply(&mut self, change: TenancyChange, store: &Store) -> Result<Vec<TableOp>, Rejection> {
        let mut ops = Vec::new();
        match change {
            TenancyChange::KeepHistory(seconds) => {
                ops.push(self.set_history(seconds, self.history.cut.clone()))
            }
            TenancyChange::Cut(cut) => ops.push(self.set_history(self.history.seconds, Some(cut))),
            TenancyChange::RaiseFloor(RaiseFloor { user, revision }) => {
                // Planted: floor-falls.
                if revision <= self.floor(store, &user) && !planted::is("floor-falls") {
                    return Err(Rejection::Compacted);
                }
                if revision > store.current_revision() {
                    return Err(Rejection::FutureRevision);
                }
                ops.push(self.set_floor(user, revision));
            }
            TenancyChange::Tenant(request) => {
                let tenant = self.tenants.check(&request).map_err(|_| Rejection::TenantChanged)?;
                let tenant = tenant.map(|tenant| {
                    let size = store.sizes(&KeyRange::prefix(&tenant.prefix)).bytes;
                    // The ceiling is the tenant's hard limit: a tenth above the larger of its quota and its
                    // present size.
                    tenant.with_ceiling(size)
                });
                if let Some(Tenant { user, .. }) = tenant.as_ref().filter(|tenant| !tenant.user.is_empty()) {
                    // From now on the user has a floor of its own instead of the shared one. That floor
                    // starts at the user's present floor, since a floor must not fall.
                    ops.push(self.set_floor(user.clone(), self.floor(store, user)));
                }
                ops.push(row(TENANT, &request.name, tenant.as_ref().map(Message::encode_to_vec)));
                let others = self.tenants.iter().filter(|other| other.name != request.name).cloned();
                self.tenants = Arc::new(Tenants::new(others.chain(tenant).collect()));
            }
        }
        let compacted = store.compact_revision();
        // Floors that the real compaction has reached have no effect any more, and are deleted.
        self.floors.retain(|user, floor| {
            ops.extend((*floor <= compacted).then(|| row(FLOOR, user, None)));
            *floor > compacted
        });
        Ok(ops)
    }

    fn set_history(&mut self, seconds: u64, cut: Option<Cut>) -> TableOp {
        let gaps = std::mem::take(&mut self.history.gaps);
        self.history = if seconds > 0 { KeptHistory { seconds, cut, gaps } } else { KeptHistory::default() };
        row(HISTORY, "", (seconds > 0).then(|| self.history.encode_to_vec()))
    }

    fn set_floor(&mut self, user: String, revision: i64) -> TableOp {
        let op = row(FLOOR, &user, Some(revision.to_be_bytes().to_vec()));
        self.floors.insert(user, revision);
        op
    }

    /// Loads the kept history, the tenants and the floors from the table `cluster`.
    pub(crate) fn load(tables: &impl Tables) -> Result<Tenancy, Failure> {
        let mut tenancy = Tenancy::default();
        let mut tenants = Vec::new();
        let mut damaged = None;
        let mut read = |name: &[u8], value: &[u8]| {
            if name == HISTORY {
                tenancy.history = KeptHistory::decode(value).ok()?;
            } else if name.starts_with(TENANT) {
                tenants.push(Tenant::decode(value).ok()?);
            } else if let Some(user) = name.strip_prefix(FLOOR) {
                let user = String::from_utf8(user.to_vec()).ok()?;
                tenancy.floors.insert(user, i64::from_be_bytes(value.try_into().ok()?));
            }
            Some(())
        };
        tables.scan(Table::Cluster, &mut |key, value| {
            if key.strip_prefix(ROWS).is_some_and(|name| read(name, value).is_none()) {
                damaged = Some(damage(Table::Cluster, key));
            }
        })?;
        damaged.map_or(Ok(Tenancy { tenants: Arc::new(Tenants::new(tenants)), ..tenancy }), Err)
    }
}

fn row(kind: &[u8], name: &str, value: Option<Vec<u8>>) -> TableOp {
    let key = [ROWS, kind, name.as_bytes()].concat();
    match value {
        Some(value) => TableOp::put(Table::Cluster, key, value),
        None => TableOp::delete(Table::Cluster, key),
    }
}

/// Whether `op` writes the tenancy. Members that run etcd do not write these rows, so the running sum ignores
/// them.
pub(crate) fn is_row(op: &TableOp) -> bool {
    op.table == Table::Cluster && op.key.starts_with(ROWS)
}
