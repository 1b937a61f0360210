//! Slows a tenant that writes faster than its rate, or whose old versions are about to fill the database.
//!
//! **Space.** Tenants may fill 95% of the database's quota. Each tenant has a *margin*: its writes are slowed
//! when less than twice its margin is left, and refused when only its margin is left. The tenant with the
//! most old versions relative to its quota has a margin of a tenth of the database. The margins of the others
//! are smaller in proportion, so a second tenant that also writes too much is stopped as well. A margin is at
//! most half the size of the tenant's old versions, so a database that is full of live keys slows no tenant.
//!
//! **Write rate.** A tenant's writes are measured by the growth of its versions in the store's in-memory
//! index, so writes through other members count too.
//!
//! Under both limits, small writes have an allowance of their own, so that a Kubernetes control plane can
//! still renew its Lease objects.

use std::time::Duration;

use api::key_range::KeyRange;
use apply::tenancy::Tenant;
use bytes::Bytes;
use parking_lot::Mutex;

use super::Limit;
use crate::ServiceHost;

/// The longest delay of a write. One that would have to wait longer is refused, since etcdctl waits only five
/// seconds for a response.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(2);

/// A tenant may write this many seconds' worth of its rate in one burst.
const BURST_SECONDS: f64 = 10.0;

/// The most bytes of a small write. A Lease of Kubernetes has less than half of that.
const SMALL_WRITE: u64 = 2_048;

/// When space is short, small writes are allowed at the rate that would fill the free space in this many
/// seconds. That leaves time for Kubernetes, which compacts an old version within 600 seconds.
const FILL_SECONDS: u64 = 1_800;

/// The assumed number of members over which clients spread their writes. Each member sees only its own writes
/// in flight.
const MEMBERS: u64 = 3;

/// A write that is to be admitted, as seen by one of the tenants that it affects.
pub(super) struct Attempt {
    /// An upper bound for the bytes of the versions that the write creates.
    pub(super) bytes: u64,
    /// The bytes of the tenant's other writes that this process has admitted, and not applied yet.
    pub(super) in_flight: u64,
    /// How long the write has been delayed so far.
    pub(super) waited: Duration,
    /// The time that is credited against a delay for lack of space. Normally it equals `waited`. While
    /// history that `--keep-history` retains can still be removed to free space, it is [`LONGEST_WAIT`], so
    /// that only a refusal holds the write back.
    pub(super) waited_for_space: Duration,
    /// Whether a write rate applies.
    pub(super) has_rate: bool,
}

/// The recent writes of a tenant.
#[derive(Default)]
pub(super) struct Throttle(Mutex<Recent>);

#[derive(Default)]
struct Recent {
    /// The tenant's prefix, its write rate, and the bytes of all its versions at the last measurement.
    measured: Option<(Bytes, u64, u64)>,
    /// All writes of the tenant, for its write rate.
    all: Bucket,
    /// The small writes that were admitted on their own allowance.
    small: Bucket,
}

/// A leaky bucket.
#[derive(Default)]
struct Bucket {
    bytes: f64,
    drained_at: Duration,
}

impl Bucket {
    /// Drains `rate` bytes per second until `now`. Returns whether the remaining bytes plus `in_flight` fit
    /// into one burst. The allowed burst grows with the time that the write has `waited`, so that older
    /// writes go first.
    fn has_room(&mut self, now: Duration, rate: u64, in_flight: u64, waited: Duration) -> bool {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.drained_at, now));
        self.bytes = (self.bytes - rate as f64 * elapsed.as_secs_f64()).max(0.0);
        self.bytes + in_flight as f64 <= rate as f64 * (BURST_SECONDS + waited.as_secs_f64() / 4.0)
    }
}

impl Throttle {
    /// Decides whether a write may enter the log now.
    pub(super) fn admit(
        &self,
        host: &impl ServiceHost,
        all: &[Tenant],
        tenant: &Tenant,
        attempt: &Attempt,
    ) -> Result<(), Limit> {
        // Each member is assumed to have as many bytes in flight as this one. The sum is doubled, because a
        // fast member can admit a second batch of writes before the other members' writes are applied.
        let pending = attempt.bytes + 2 * MEMBERS * attempt.in_flight;
        let (limit, allowance) = if attempt.waited_for_space < delay_for_space(host, all, tenant, pending) {
            let free = host.shared().quota.limit().unwrap_or(0).saturating_sub(host.bytes_in_use());
            (Limit::Space, free / FILL_SECONDS)
        } else if attempt.has_rate && self.exceeds_rate(host, tenant, attempt) {
            // The allowances of all members together stay below the rate.
            (Limit::WriteRate, tenant.write_rate / (2 * MEMBERS))
        } else {
            return Ok(());
        };
        if planted::is("small-writes-held") {
            return Err(limit);
        }
        let small = &mut self.0.lock().small;
        if attempt.bytes > SMALL_WRITE || !small.has_room(host.now(), allowance, 0, Duration::ZERO) {
            return Err(limit);
        }
        small.bytes += attempt.bytes as f64;
        Ok(())
    }

    fn exceeds_rate(&self, host: &impl ServiceHost, tenant: &Tenant, attempt: &Attempt) -> bool {
        if planted::is("write-rate-ignored") {
            return false;
        }
        let mut recent = self.0.lock();
        let sizes = host.shared().store.sizes(&KeyRange::prefix(&tenant.prefix));
        // The tombstones of deleted keys are subtracted, so that deleting does not count as writing.
        let written = sizes.version_bytes.saturating_sub(sizes.deleted_bytes);
        match recent.measured.replace((tenant.prefix.clone(), tenant.write_rate, written)) {
            // A compaction between two measurements shrinks the versions, so the writes of that interval may
            // go uncounted.
            Some((prefix, rate, before)) if prefix == tenant.prefix && rate == tenant.write_rate => {
                recent.all.bytes += written.saturating_sub(before) as f64;
            }
            _ => recent.all = Bucket::default(),
        }
        !recent.all.has_room(host.now(), tenant.write_rate, attempt.in_flight, attempt.waited)
    }
}

/// How long a write of a tenant has to wait for lack of space, if `pending` bytes are added.
/// [`Duration::MAX`] refuses it.
pub(super) fn delay_for_space(
    host: &impl ServiceHost,
    all: &[Tenant],
    tenant: &Tenant,
    pending: u64,
) -> Duration {
    let Some(capacity) = host.shared().quota.limit() else { return Duration::ZERO };
    if planted::is("runaway-not-slowed") {
        return Duration::ZERO;
    }
    let old_versions = |tenant: &Tenant, pending: u64| OldVersions {
        old_bytes: host.shared().store.sizes(&KeyRange::prefix(&tenant.prefix)).old_bytes() + pending,
        quota: tenant.quota,
    };
    let all = all.iter().map(|other| old_versions(other, 0));
    delay(capacity, host.bytes_in_use() + pending, || old_versions(tenant, pending), all)
}

/// The bytes of a tenant's old versions, and its quota.
#[derive(Clone, Copy)]
struct OldVersions {
    old_bytes: u64,
    quota: u64,
}

impl OldVersions {
    fn ratio(self) -> f64 {
        self.old_bytes as f64 / self.quota as f64
    }
}

/// Computes the delay by the rule for space in the module's header. `own` and `all` are lazy, so that no
/// tenant is measured while there is enough room.
fn delay(
    capacity: u64,
    used: u64,
    own: impl FnOnce() -> OldVersions,
    all: impl Iterator<Item = OldVersions>,
) -> Duration {
    let left = (capacity - capacity / 20).saturating_sub(used);
    let widest_margin = capacity / 10;
    if left >= 2 * widest_margin {
        return Duration::ZERO;
    }
    if left == 0 {
        return Duration::MAX;
    }
    let own = own();
    // A tenant whose old versions are smaller than the space that is left is not the cause of the shortage.
    let matters = |old_versions: &OldVersions| old_versions.old_bytes > left;
    if !matters(&own) {
        return Duration::ZERO;
    }
    let highest = all.filter(matters).map(OldVersions::ratio).fold(own.ratio(), f64::max);
    let margin = (widest_margin as f64 * own.ratio() / highest).min(own.old_bytes as f64 / 2.0);
    // The pressure is 0 when twice the margin is left, and 1 when only the margin is left.
    let pressure = 2.0 - left as f64 / margin;
    if pressure >= 1.0 { Duration::MAX } else { LONGEST_WAIT.mul_f64(pressure.max(0.0)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What happens to each tenant, given by its old bytes and its quota, in a database of 1,000 bytes.
    fn outcomes<const N: usize>(used: u64, tenants: [(u64, u64); N]) -> [&'static str; N] {
        let all = tenants.map(|(old_bytes, quota)| OldVersions { old_bytes, quota });
        all.map(|own| match delay(1_000, used, || own, all.into_iter()) {
            Duration::ZERO => "passes",
            Duration::MAX => "refused",
            _ => "slowed",
        })
    }

    #[test]
    fn the_tenant_with_most_old_versions_is_slowed_then_refused() {
        assert_eq!(outcomes(750, [(700, 100), (10, 100)]), ["passes", "passes"]);
        assert_eq!(outcomes(760, [(710, 100), (10, 100)]), ["slowed", "passes"]);
        assert_eq!(outcomes(851, [(800, 100), (10, 100)]), ["refused", "passes"]);
        assert_eq!(outcomes(851, [(300, 50), (500, 500)]), ["refused", "passes"]);
        assert_eq!(outcomes(851, [(700, 500), (50, 1)]), ["refused", "passes"], "too small to matter");
    }

    #[test]
    fn several_runaway_tenants_leave_room_for_the_others() {
        assert_eq!(outcomes(860, [(420, 100), (410, 100), (10, 100)]), ["refused", "refused", "passes"]);
        assert_eq!(outcomes(940, [(830, 100), (90, 100), (10, 100)]), ["refused", "refused", "passes"]);
    }

    #[test]
    fn live_keys_slow_no_tenant_and_leave_room_for_small_writes() {
        assert_eq!(outcomes(940, [(10, 900), (0, 900)]), ["passes", "passes"]);
        assert_eq!(outcomes(950, [(10, 900), (0, 900)]), ["refused", "refused"]);
    }

    /// The busy client always tries first, and each of its writes uses 750 ms' worth of the rate.
    #[test]
    fn a_busy_client_does_not_overtake_a_waiting_write_until_that_is_refused() {
        let mut bucket = Bucket::default();
        let mut clients = [(750.0, Duration::ZERO), (25.0, Duration::ZERO)];
        for now in (0..2_000).map(|retry| retry * super::super::RETRY_INTERVAL) {
            for (bytes, since) in &mut clients {
                assert!(now - *since < LONGEST_WAIT, "{bytes} bytes at {now:?}");
                if bucket.has_room(now, 1_000, 0, now - *since) {
                    (bucket.bytes, *since) = (bucket.bytes + *bytes, now);
                }
            }
            assert!(bucket.bytes < 1_000.0 * (BURST_SECONDS + 1.5), "the rate holds");
        }
    }
}
