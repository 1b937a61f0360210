//! Enforces the limits of tenants before a write is proposed. These limits raise no alarm. The quota limits a
//! tenant's size, and `throttle` limits how fast it adds versions.
//!
//! A tenant's size is that of its existing keys in the index, plus the writes of this process that are in
//! flight. Several members can therefore exceed a quota together, by what they have in flight.
//!
//! The *ceiling* is a tenth above the quota. The room above the quota lets Kubernetes make the small updates
//! that it needs in order to delete objects.
//!
//! | size after the write | accepted |
//! |---|---|
//! | up to the quota | all writes |
//! | up to the ceiling | writes that add at most `SMALL_GROWTH` bytes, and create only small leased keys |
//! | up to twice the ceiling | writes that add at most `DELETION_MARK` bytes, and create no key |
//! | any | writes that make no record larger |
//!
//! Measuring a tenant's size costs a tenth of a put. So the process only counts the growth of the whole
//! store, and measures a tenant again once the growth since its last measurement could have filled its quota.

mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Duration;

use api::Error as Etcd;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{PutRequest, TxnRequest};
use api::key_range::KeyRange;
use api::mvccpb::KeyValue;
use apply::quota::RECORD_NUMBERS;
use apply::tenancy::{Tenant, Tenants};
use apply::{Shared, permission};
use mvcc::Store;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use prost::Message as _;
use smallvec::SmallVec;

use self::throttle::{Attempt, LONGEST_WAIT, Throttle};
use crate::{Call, Error, ServiceHost, access, floors, quota};

/// The interval at which a throttled write is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The bytes that a write may add to a full tenant, such as the status of a namespace that is being deleted.
const SMALL_GROWTH: u64 = 1_024;

/// The bytes that a write may add to a tenant above its ceiling. Kubernetes needs about a hundred bytes to
/// mark an object as deleted. The room above the ceiling is reserved for such writes, so that the larger
/// updates of Kubernetes' controllers cannot use it up.
const DELETION_MARK: u64 = 256;

/// A new key with a lease counts as small growth if its key and value have at most this many bytes. Such a
/// key is typically a lock, or the address that kube-apiserver publishes at its start. Without that address,
/// no controller could reach kube-apiserver to delete objects. Kubernetes events also have leases, but are
/// longer.
const SMALL_LEASED_KEY: usize = 256;

/// What this process counts for each tenant.
#[derive(Default)]
pub(crate) struct Meters(RwLock<Metered>);

#[derive(Default)]
struct Metered {
    tenants: Arc<Tenants>,
    /// One meter per tenant, in the order of `tenants`.
    meters: Vec<Arc<Meter>>,
}

#[derive(Default)]
struct Meter {
    /// The tenant is within its quota at least until [`Shared::growth`] reaches this value. That counter is
    /// an upper bound for the bytes that all applied writes have added to the store.
    safe_until: AtomicU64,
    /// An upper bound for the bytes that the writes in flight add to the tenant's size.
    in_flight: AtomicU64,
    /// The bytes of the new versions that the writes in flight create, including those that only replace a
    /// value.
    writing: AtomicU64,
    /// The tenant's recent writes, for the limits on its write rate and on space.
    throttle: Throttle,
    /// The number of writes that were delayed.
    delays: AtomicU64,
    /// The number of writes that were refused.
    refusals: AtomicU64,
}

impl Meters {
    /// The meters of the current tenants. None if there is no tenant.
    fn current(&self, shared: &Shared) -> Option<RwLockReadGuard<'_, Metered>> {
        shared.cluster.read(|cluster| {
            let tenants = Some(cluster.tenancy.tenants()).filter(|tenants| !tenants.is_empty())?;
            let known = self.0.read();
            if Arc::ptr_eq(&known.tenants, tenants) {
                return Some(known);
            }
            drop(known);
            let mut known = self.0.write();
            // The tenants have changed. Each keeps its meter by name, and is measured again, since its quota
            // may differ.
            let Metered { tenants: old, meters } = std::mem::take(&mut *known);
            let mut by_name: BTreeMap<&String, Arc<Meter>> =
                old.iter().map(|old| &old.name).zip(meters).collect();
            known.meters =
                tenants.iter().map(|tenant| by_name.remove(&tenant.name).unwrap_or_default()).collect();
            known.meters.iter().for_each(|meter| meter.safe_until.store(0, Relaxed));
            known.tenants = Arc::clone(tenants);
            Some(RwLockWriteGuard::downgrade(known))
        })
    }
}

/// Counts a write as in flight in the meters of its tenants, until this is dropped.
#[derive(Default)]
pub(crate) struct Reservation(SmallVec<[Share; 1]>);

/// What one write has added to a tenant's meter: `growth` to `in_flight`, and `written` to `writing`.
struct Share {
    meter: Arc<Meter>,
    growth: u64,
    written: u64,
}

impl Drop for Share {
    fn drop(&mut self) {
        self.meter.in_flight.fetch_sub(self.growth, Release);
        self.meter.writing.fetch_sub(self.written, Release);
    }
}

/// The limit that delays or refuses a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    Quota,
    /// The database is nearly full.
    Space,
    WriteRate,
}

/// A request that may put keys.
#[derive(Clone, Copy)]
pub(crate) enum Write<'a> {
    Put(&'a PutRequest),
    /// A transaction, of which the puts in both branches count.
    Txn(&'a TxnRequest),
}

impl Write<'_> {
    fn visit_puts(self, visit: &mut impl FnMut(&PutRequest)) {
        match self {
            Write::Put(put) => visit(put),
            Write::Txn(txn) => txn.success.iter().chain(&txn.failure).for_each(|op| match &op.request {
                Some(Request::RequestPut(put)) => visit(put),
                Some(Request::RequestTxn(nested)) => Write::Txn(nested).visit_puts(visit),
                _ => {}
            }),
        }
    }
}

/// Waits until the limits of the affected tenants allow a write, and counts it against them. Keep the result
/// until the write is applied.
pub(crate) async fn admit(
    host: &impl ServiceHost,
    call: &Call,
    write: Write<'_>,
) -> Result<Reservation, Error> {
    if let Ok(reservation) = reserve(host, call, write, Duration::ZERO, false) {
        return Ok(reservation);
    }
    Box::pin(admit_later(host, call, write)).await
}

/// Whether the store has *kept history*: versions that clients have compacted, but that are still retained.
/// If so, `admit_later` removes that history before it refuses a write for lack of space.
fn has_kept_history(shared: &Shared) -> bool {
    shared.cluster.read(|cluster| cluster.tenancy.highest_floor()) > shared.store.compact_revision()
}

/// The slow path of [`admit`], after a first attempt has hit a limit.
async fn admit_later(host: &impl ServiceHost, call: &Call, write: Write<'_>) -> Result<Reservation, Error> {
    let needs = match write {
        Write::Put(put) => permission::put(put),
        Write::Txn(txn) => permission::txn(txn),
    };
    access::allow_before_limit(host, call, &needs).await?;
    // This member may lag: the client may have deleted keys, or created this key, through another member.
    host.read_index().await?;
    let began = host.now();
    let shared = host.shared();
    let mut is_delayed = false;
    loop {
        let waited = host.now().saturating_sub(began);
        let can_cut = has_kept_history(shared);
        let (limit, meter) = match reserve(host, call, write, waited, can_cut) {
            Ok(reservation) => return Ok(reservation),
            Err(held) => held,
        };
        match limit {
            Limit::Space | Limit::WriteRate if waited < LONGEST_WAIT => {
                meter.delays.fetch_add(u64::from(!is_delayed), Relaxed);
                is_delayed = true;
                call.record(|details| details.times.is_throttled = true);
                host.sleep(RETRY_INTERVAL).await;
            }
            // Kept history is removed before a write is refused for lack of space.
            Limit::Space if can_cut => {
                quota::cut_history(host).await?;
                host.remove_compacted(shared.store.compact_revision(), true).await;
            }
            _ => {
                meter.refusals.fetch_add(1, Relaxed);
                let error =
                    if limit == Limit::WriteRate { Etcd::RequestTooManyRequests } else { Etcd::NoSpace };
                return Err(error.into());
            }
        }
    }
}

/// Makes one attempt to admit a write that has already `waited`. `can_cut` is whether kept history can be
/// removed to free space. The error has the limit that was hit, and the meter of the tenant that hit it.
fn reserve(
    host: &impl ServiceHost,
    call: &Call,
    write: Write<'_>,
    waited: Duration,
    can_cut: bool,
) -> Result<Reservation, (Limit, Arc<Meter>)> {
    let shared = host.shared();
    let mut reservation = Reservation::default();
    // Write rates do not apply to `cairn undo`, which must not stop halfway. Its calls are recognized by
    // their access to the kept history.
    let ignores_rates = floors::may_read_kept_history(host, call);
    let Some(metered) = host.service().meters.current(shared) else { return Ok(reservation) };
    // For each tenant that the write affects: its index in `metered.tenants`, and the most bytes that the
    // write can add to it. `RECORD_NUMBERS` is the most bytes that a record has besides its key and value.
    let mut costs: SmallVec<[(usize, u64); 2]> = SmallVec::new();
    write.visit_puts(&mut |put| {
        let most = (put.key.len() + put.value.len()) as u64 + RECORD_NUMBERS;
        for at in metered.tenants.containing(&put.key) {
            match costs.iter_mut().find(|(known, _)| *known == at) {
                Some((_, cost)) => *cost += most,
                None => costs.push((at, most)),
            }
        }
    });
    for (at, most) in costs {
        let tenant = &metered.tenants[at];
        let meter = &metered.meters[at];
        // `in_flight` is read before the growth and the size, so that a write that is applied meanwhile is
        // counted twice rather than not at all.
        let in_flight = meter.in_flight.load(Acquire);
        // `growth` is an upper bound for the bytes that all applied writes have added, to any keys.
        let growth = shared.growth.load(Acquire);
        let mut cost = most;
        if growth + in_flight + most > meter.safe_until.load(Relaxed) {
            let size = shared.store.sizes(&KeyRange::prefix(&tenant.prefix)).bytes;
            meter.safe_until.store((growth + tenant.quota).saturating_sub(size), Relaxed);
            cost = admitted_growth(&shared.store, tenant, size + in_flight, write)
                .ok_or_else(|| (Limit::Quota, Arc::clone(meter)))?;
        }
        let attempt = Attempt {
            bytes: most,
            in_flight: meter.writing.load(Acquire),
            waited,
            waited_for_space: if can_cut { LONGEST_WAIT } else { waited },
            has_rate: tenant.write_rate > 0 && !ignores_rates,
        };
        let admitted = meter.throttle.admit(host, &metered.tenants, tenant, &attempt);
        admitted.map_err(|limit| (limit, Arc::clone(meter)))?;
        meter.writing.fetch_add(most, Relaxed);
        meter.in_flight.fetch_add(cost, Relaxed);
        reservation.0.push(Share { meter: Arc::clone(meter), growth: cost, written: most });
    }
    Ok(reservation)
}

/// The bytes that a write adds to a tenant of this `size`, or `None` if the table in the module's header
/// refuses the write.
fn admitted_growth(store: &Store, tenant: &Tenant, size: u64, write: Write<'_>) -> Option<u64> {
    let mut growth = 0;
    let mut limit = tenant.ceiling.saturating_mul(2);
    let revision = store.current_revision() + 1;
    write.visit_puts(&mut |put| {
        if !put.key.starts_with(&tenant.prefix) {
            return;
        }
        let old = store.latest(&put.key);
        // The estimate reuses the revisions and the version of an existing key, so that a value of the same
        // length counts as no growth.
        let (create_revision, mod_revision, version, lease) = old
            .map_or((revision, revision, 1, put.lease), |(old, _)| {
                (old.create_revision, old.mod_revision.main, old.version, old.lease)
            });
        let key = put.key.clone();
        let value = put.value.clone();
        let new = KeyValue { key, create_revision, mod_revision, version, value, lease };
        growth += new.encoded_len().saturating_sub(old.map_or(0, |(_, length)| length)) as u64;
        let is_small_leased_key = put.lease != 0 && put.key.len() + put.value.len() <= SMALL_LEASED_KEY;
        if growth > SMALL_GROWTH || old.is_none() && !is_small_leased_key {
            limit = tenant.quota;
        } else if growth > DELETION_MARK || old.is_none() {
            limit = limit.min(tenant.ceiling);
        }
    });
    if planted::is("quota-ignored") {
        return Some(growth);
    }
    (growth == 0 || size + growth <= limit).then_some(growth)
}

/// All tenants, with their sizes and the refusals of this process.
pub fn list(host: &impl ServiceHost) -> Vec<api::cairnpb::Tenant> {
    let shared = host.shared();
    let cluster = shared.cluster.get();
    let Some((tenants, meters)) = host
        .service()
        .meters
        .current(shared)
        .map(|metered| (Arc::clone(&metered.tenants), metered.meters.clone()))
    else {
        return Vec::new();
    };
    // While kept history can be removed, `reserve` waives a delay for space of up to `LONGEST_WAIT`. A tenant
    // is reported as short of space only if its delay exceeds the waived time.
    let waived = if has_kept_history(shared) { LONGEST_WAIT } else { Duration::ZERO };
    let described = tenants.iter().zip(meters).map(|(tenant, meter)| {
        let sizes = shared.store.sizes(&KeyRange::prefix(&tenant.prefix));
        api::cairnpb::Tenant {
            name: tenant.name.clone(),
            prefix: tenant.prefix.clone(),
            quota: tenant.quota.cast_signed(),
            user: tenant.user.clone(),
            keys: sizes.keys.cast_signed(),
            bytes: sizes.bytes.cast_signed(),
            old_bytes: sizes.old_bytes().cast_signed(),
            refusals: meter.refusals.load(Relaxed).cast_signed(),
            floor: cluster.tenancy.floor(&shared.store, &tenant.user).max(0),
            write_rate: tenant.write_rate.cast_signed(),
            delays: meter.delays.load(Relaxed).cast_signed(),
            is_short_of_space: throttle::delay_for_space(host, &tenants, tenant, 0) > waived,
        }
    });
    described.collect()
}

/// The size and the quota of the caller's tenant, if it has one.
pub fn usage_of_caller(host: &impl ServiceHost, call: &Call) -> Option<(u64, u64)> {
    // A shortcut: `defers_compaction` is true whenever any tenant has a user. If it is false, the caller
    // cannot have a tenant, and need not be identified.
    let cluster = Some(host.shared().cluster.get()).filter(|cluster| cluster.tenancy.defers_compaction())?;
    let tenant = cluster.tenancy.tenants().of_user(&access::caller(host, call).ok()?.user)?;
    Some((host.shared().store.sizes(&KeyRange::prefix(&tenant.prefix)).bytes, tenant.quota))
}
