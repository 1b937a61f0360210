//! What members and Cairn's tools must agree on about tenants and kept history.

use bytes::Bytes;

/// The metadata with which a user with the role `root` reads below its compaction floor, as far as history is kept. Its value is
/// ignored. It applies to ranges and transactions.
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

impl crate::cairnpb::Tenant {
    /// The used percentage of the quota.
    pub fn percent(&self) -> i64 {
        self.bytes.saturating_mul(100) / self.quota.max(1)
    }
}
