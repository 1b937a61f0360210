//! Constants and calculations about tenants and kept history that members and Cairn's commands share.
//!
//! *Kept history* is history that clients have compacted, but that `--keep-history` retains. A client's
//! *compaction floor* is the revision below which its reads fail as compacted, even if the history is kept.

use bytes::Bytes;

use crate::binary_size;
use crate::cairnpb::{OverviewResponse, Tenant};

/// The name of gRPC metadata for users with the role `root`. In a call that has it, ranges and transactions
/// may read kept history below the compaction floor, writes are exempt from the tenants' write rate limits,
/// and a physical compaction erases kept history. The value of the metadata is ignored.
pub const KEPT_HISTORY_HEADER: &str = "cairn-kept-history";

/// The key with which kube-apiservers agree on compactions. It is their only key outside of their
/// `--etcd-prefix`.
pub const COMPACTION_COUNTER: &[u8] = b"compact_rev_key";

/// A tenant that uses this percentage of its quota is reported as nearly full.
pub const WARN_PERCENT: i64 = 80;

/// The key that replaces [`COMPACTION_COUNTER`] in the requests of a tenant's user, so that each tenant's
/// kube-apiservers have a counter of their own.
pub fn compaction_counter(tenant: &str) -> Bytes {
    [COMPACTION_COUNTER, b"/", tenant.as_bytes()].concat().into()
}

/// Whether a key is [`COMPACTION_COUNTER`], or a tenant's [`compaction_counter`].
pub fn is_compaction_counter(key: &[u8]) -> bool {
    matches!(key.strip_prefix(COMPACTION_COUNTER), Some([] | [b'/', ..]))
}

impl Tenant {
    /// The used percentage of the quota.
    pub fn percent(&self) -> i64 {
        self.bytes.saturating_mul(100) / self.quota.max(1)
    }
}

/// The sum of the tenants' quotas. `tenants` must be sorted by prefix. A tenant that is nested in another
/// tenant's prefix does not count.
pub fn total_quota(tenants: &[Tenant]) -> i64 {
    let mut outermost: Vec<&Tenant> = tenants.iter().collect();
    outermost.dedup_by(|next, outer| next.prefix.starts_with(&outer.prefix));
    outermost.iter().map(|tenant| tenant.quota).fold(0, i64::saturating_add)
}

impl OverviewResponse {
    /// A warning if the tenants can fill the database without exceeding their quotas.
    pub fn quota_warning(&self) -> Option<String> {
        let total = total_quota(&self.tenants);
        // The database has a quota (0 means none), and it is below the tenants' total.
        (1..total).contains(&self.quota).then(|| {
            format!(
                "The quotas of the tenants add up to {}, but the database's quota is only {}. Lower the \
                 tenants' quotas, or raise --quota-backend-bytes.",
                binary_size(total.unsigned_abs()),
                binary_size(self.quota.unsigned_abs())
            )
        })
    }

    /// A warning if one tenant writes so much that the kept history covers less time for all tenants.
    pub fn history_warning(&self) -> Option<String> {
        let name = &self.history.as_ref()?.shortened_by;
        (!name.is_empty()).then(|| {
            format!(
                "The writes of tenant {name} shorten the kept history of all tenants. Limit them with \
                 `cairn tenant set {name} --write-rate SIZE`."
            )
        })
    }
}
