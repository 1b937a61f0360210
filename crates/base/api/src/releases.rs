//! The releases of Cairn that can run beside this one.

/// Earlier members get no protocol of their own: `cairn status` reports them, and `cairn apply` refuses their cluster.
const OLDEST: (u64, u64) = (0, 7);

/// Whether a member's `cairn_version` is before 0.7.0. A member of etcd has none.
pub fn is_unsupported(version: &str) -> bool {
    let mut numbers = version.split('.').map(str::parse::<u64>);
    matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) < OLDEST)
}
