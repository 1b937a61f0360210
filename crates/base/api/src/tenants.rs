//! What members and Cairn's tools must agree on about tenants and kept history.

use bytes::Bytes;

use crate::binary_size;
use crate::cairnpb::{OverviewResponse, Tenant};

/// The metadata with which a user with the role `root` reads below its compaction floor, as far as history is kept. Its value is
/// ignored. It applies to ranges and transactions, exempts writes from write rates, and makes a physical compaction erase kept history.
pub const KEPT_HISTORY_HEADER: &str = "cairn-kept-history";

/// The key with which kube-apiservers agree on compactions. It is the only one outside of their `--etcd-prefix`.
pub const COMPACTION_COUNTER: &[u8] = b"compact_rev_key";

/// The percentage of its quota at which a tenant is reported.
pub const WARN_PERCENT: i64 = 80;

/// The key that a tenant's user gets in place of [`COMPACTION_COUNTER`].
pub fn compaction_counter(tenant: &str) -> Bytes {
    [COMPACTION_COUNTER, b"/", tenant.as_bytes()].concat().into()
}

/// Whether a key is [`COMPACTION_COUNTER`], or that of a tenant.
pub fn is_compaction_counter(key: &[u8]) -> bool {
    matches!(key.strip_prefix(COMPACTION_COUNTER), Some([] | [b'/', ..]))
}

impl Tenant {
    /// The used percentage of the quota.
    pub fn percent(&self) -> i64 {
        self.bytes.saturating_mul(100) / self.quota.max(1)
    }
}

/// The sum of the quotas of tenants, which are in the order of their prefixes. One inside another does not count.
pub fn total_quota(tenants: &[Tenant]) -> i64 {
    let mut outermost: Vec<&Tenant> = tenants.iter().collect();
    outermost.dedup_by(|next, outer| next.prefix.starts_with(&outer.prefix));
    outermost.iter().map(|tenant| tenant.quota).fold(0, i64::saturating_add)
}

impl OverviewResponse {
    /// A warning if the tenants can fill the database without exceeding their quotas.
    pub fn quota_warning(&self) -> Option<String> {
        let total = total_quota(&self.tenants);
        (1..total).contains(&self.quota).then(|| {
            format!(
                "The quotas of the tenants add up to {}, but the database's quota is only {}. Lower the \
                 tenants' quotas, or raise --quota-backend-bytes.",
                binary_size(total.unsigned_abs()),
                binary_size(self.quota.unsigned_abs())
            )
        })
    }

    /// A warning that names the tenant that shortens the kept history.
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
