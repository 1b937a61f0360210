//! Grants, revokes and lists leases, and reads their remaining time. [`crate::renewals`] renews them.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use admission::{Permit, Resource};
use api::Error as Etcd;
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use apply::Body;
use apply::permission::{self, Need};
use auth::Access;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use lease::{LeaseId, Lessor};
use parking_lot::Mutex;

use crate::access::Reader;
use crate::consensus::execute;
use crate::flow::{self, Flow};
use crate::host::run_blocking;
use crate::operations::{KeyOperation, OperationKind};
use crate::{Call, Error, ServiceHost, header, quota};

/// The time before a request to the leader is retried (etcd's number).
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The interval at which a member without a leader checks for one. etcd waits for a whole election timeout.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How many leases or keys are handled each time the lessor is locked. The apply thread needs that lock too.
pub(crate) const ITEMS_PER_LOCK: usize = 1_000;

/// The memory of a listed key, in addition to two copies of its bytes. [`LEASE_BYTES`] is the memory of a
/// listed lease.
const KEY_BYTES: usize = 96;
const LEASE_BYTES: usize = 48;

/// A list of more bytes than this must reserve its memory.
const SHORT_LIST_BYTES: usize = 16 << 10;

/// A response with a list of keys or leases.
pub struct Listed<M> {
    /// The response.
    pub response: M,
    /// The reservation of a long list; `None` if the list is short.
    pub long: Option<LongList>,
}

/// What a transport needs to send a long list within the budget.
pub struct LongList {
    /// The call's handle to the budget.
    pub flow: Flow,
    /// The memory for the list and its encoding.
    pub permit: Permit,
    /// The number of items.
    pub length: usize,
}

/// Reserves `bytes` for a list of `length` items, unless it is short.
async fn reserve_list(
    host: &impl ServiceHost,
    call: &Call,
    length: usize,
    bytes: usize,
) -> Result<Option<LongList>, Error> {
    if bytes <= SHORT_LIST_BYTES {
        return Ok(None);
    }
    let flow = Flow::of(host, call, b"");
    let permit = flow.reserve(Resource::Responses, bytes, 0).await?;
    Ok(Some(LongList { flow, permit, length }))
}

/// Why a lease could not be renewed or read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseError {
    /// There is no such lease.
    NotFound,
    /// This member's lessor is not the primary, which only the current leader's is.
    NotPrimary,
    /// The member failed.
    Failed(engine::Error),
}

impl From<engine::Error> for LeaseError {
    fn from(error: engine::Error) -> Self {
        Self::Failed(error)
    }
}

impl From<LeaseError> for Error {
    fn from(error: LeaseError) -> Self {
        match error {
            LeaseError::NotFound => Etcd::LeaseNotFound.into(),
            // Clients retry after this error.
            LeaseError::NotPrimary => Etcd::LeaderChanged.into(),
            LeaseError::Failed(error) => error.into(),
        }
    }
}

/// `Lease/LeaseGrant`.
pub async fn grant(
    host: &impl ServiceHost,
    call: &Call,
    mut request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Error> {
    if request.id == 0 {
        // The ID is generated before the proposal, so that it is the same on every member.
        request.id = host.service().lease_ids.next();
    }
    call.record(|details| details.lease = request.id);
    let _in_flight = flow::admit_call(host, call, b"", || 0)?;
    quota::check(host, apply::quota::LEASE_COST).await?;
    let _turn = flow::admit_write(host, call, b"", mvcc::Cost::default()).await?;
    match execute(host, call, request).await? {
        (header, Body::LeaseGrant(response)) => Ok(LeaseGrantResponse { header: Some(header), ..response }),
        _ => Err(Error::UnexpectedReply),
    }
}

/// `Lease/LeaseRevoke`.
pub async fn revoke(
    host: &impl ServiceHost,
    call: &Call,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Error> {
    let _in_flight = flow::admit_call(host, call, b"", || 0)?;
    // Only the access log needs the keys that the revocation deletes.
    let is_logged = call.direct_observer().is_some_and(|observer| observer.is_logged());
    let keys = if is_logged { keys_of(&host.shared().lessor, LeaseId(request.id)) } else { Vec::new() };
    let deletion = |key| KeyOperation { deleted: 1, ..KeyOperation::on(OperationKind::Delete, key) };
    let deletions = keys.into_iter().map(deletion).collect();
    call.record(|details| (details.lease, details.operations) = (request.id, deletions));
    match execute(host, call, request).await? {
        (header, Body::LeaseRevoke(_)) => Ok(LeaseRevokeResponse { header: Some(header) }),
        _ => Err(Error::UnexpectedReply),
    }
}

/// `Lease/LeaseTimeToLive`. The remaining time needs no permission, but listing the keys needs the permission
/// to read them.
pub async fn time_to_live(
    host: &impl ServiceHost,
    call: &Call,
    request: LeaseTimeToLiveRequest,
) -> Result<Listed<LeaseTimeToLiveResponse>, Error> {
    let _in_flight = flow::admit_call(host, call, b"", || 0)?;
    crate::consensus::check_not_handed_over(host)?;
    let needs = request.keys.then_some(Need::Lease(Access::Read, LeaseId(request.id)));
    let reader = Reader::of(host, call, needs.as_slice())?;
    let (keys, bytes) =
        if request.keys { estimate_key_list(&host.shared().lessor, LeaseId(request.id)) } else { (0, 0) };
    let long = reserve_list(host, call, keys, bytes).await?;
    // The leader lists the keys even if the call is canceled, so the reservation must be held until it has
    // finished.
    call.record(|details| details.must_finish = long.is_some());
    let response = match leaders_time_to_live(host, request).await {
        Err(LeaseError::NotFound) => {
            LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() }
        }
        response => response?,
    };
    if request.keys {
        reader.check_again(host)?;
        // The leader may have listed keys that this member has not applied yet, and that the first permission
        // check therefore missed.
        reader.may_read(host, &response.keys)?;
    }
    Ok(Listed { response: LeaseTimeToLiveResponse { header: Some(header(host, 0)), ..response }, long })
}

/// The number of keys of a lease, and an estimate of the memory for listing them. The estimate assumes that
/// all keys are as long as the longest of the first 16.
fn estimate_key_list(lessor: &Mutex<Lessor>, id: LeaseId) -> (usize, usize) {
    let lessor = lessor.lock();
    let longest = lessor.keys_after(id, None, 16).iter().map(|key| key.len()).max().unwrap_or(0);
    (lessor.key_count(id), lessor.key_count(id) * (KEY_BYTES + 2 * longest))
}

/// The remaining time of a lease, which only the leader's clock knows. Retries through elections until the
/// request timeout. Checks no permissions, and returns no header.
pub async fn leaders_time_to_live(
    host: &impl ServiceHost,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, LeaseError> {
    let settings = &host.service().settings;
    let until = host.now() + settings.request_timeout;
    let as_leader = || async move {
        let result = time_to_live_as_leader(host, request).await;
        // A member that has lost the leadership meanwhile retries at the new leader.
        (host.status().is_leader() || !matches!(result, Err(LeaseError::NotPrimary))).then_some(result)
    };
    loop {
        if host.status().is_leader()
            && let Some(result) = as_leader().await
        {
            return result;
        }
        // The leader's ID is in the member list only if there is a leader that this member knows.
        let (pause, error) = if host.shared().cluster.get().members.contains_key(&host.status().leader()) {
            let attempt = |limit| async move {
                match host.status().is_leader() {
                    true => as_leader().await,
                    false => host.time_to_live_at_leader(request, limit).await.transpose(),
                }
            };
            if let Some(response) = request_from_leader(host, until, attempt).await.transpose()? {
                return Ok(response);
            }
            (RETRY_INTERVAL, engine::Error::Timeout)
        } else {
            (LEADER_POLL_INTERVAL, engine::Error::NoLeader)
        };
        if host.now() + pause > until {
            return Err(error.into());
        }
        if clock::timeout(host, pause, host.stopping()).await.is_some() {
            return Err(engine::Error::Stopped.into());
        }
    }
}

/// Sends a request to the leader by calling `attempt` with the time that is left, and returns the first
/// response. Returns `None` if all attempts have failed, or at the time `until`.
///
/// Another attempt begins as soon as there is another leader, and after each election timeout. Earlier
/// attempts keep running, since they may only be slow.
pub(crate) async fn request_from_leader<T, F: Future<Output = Option<T>>>(
    host: &impl ServiceHost,
    until: Duration,
    attempt: impl Fn(Duration) -> F,
) -> Option<T> {
    let mut attempts = FuturesUnordered::new();
    while let Some(left) = until.checked_sub(host.now()).filter(|left| !left.is_zero()) {
        let next_leader = host.next_leader();
        let replaced = async {
            next_leader.await;
            // Planted: former-leader-awaited.
            if planted::is("former-leader-awaited") {
                std::future::pending::<()>().await;
            }
            None
        };
        attempts.push(attempt(left));
        let wait = left.min(host.service().settings.election_timeout);
        // `Some(None)` is a failed attempt; if others are still running, the next one begins after a pause.
        // `None` is a timeout or a new leader, after which the next attempt begins at once.
        match clock::timeout(host, wait, clock::race(attempts.next(), replaced)).await.flatten() {
            Some(None) if !attempts.is_empty() => {
                _ = clock::timeout(host, RETRY_INTERVAL, host.next_leader()).await
            }
            Some(response) => return response,
            None => {}
        }
    }
    None
}

/// The remaining time of a lease by this member's clock, or [`LeaseError::NotPrimary`].
pub async fn time_to_live_as_leader(
    host: &impl ServiceHost,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, LeaseError> {
    host.read_index().await?;
    if crate::consensus::has_handed_over(host) {
        return Err(LeaseError::NotPrimary);
    }
    let lessor = &host.shared().lessor;
    let id = LeaseId(request.id);
    let left = lessor.lock().time_to_live(id, host.now()).map_err(|error| match error {
        lease::Error::NotPrimary => LeaseError::NotPrimary,
        _ => LeaseError::NotFound,
    })?;
    let count = if request.keys { lessor.lock().key_count(id) } else { 0 };
    let keys = if count > ITEMS_PER_LOCK {
        let lessor = Arc::clone(lessor);
        let keys = run_blocking(host.service().settings.spawn_blocking, move || keys_of(&lessor, id));
        keys.await.map_err(|_| engine::Error::Stopped)?
    } else if request.keys {
        keys_of(lessor, id)
    } else {
        Vec::new()
    };
    Ok(LeaseTimeToLiveResponse {
        header: None,
        id: id.0,
        ttl: left.remaining,
        granted_ttl: left.granted,
        keys,
    })
}

/// A consistent list of the keys of a lease. It is read in steps, so that the lessor is never locked for
/// long.
fn keys_of(lessor: &Mutex<Lessor>, id: LeaseId) -> Vec<Bytes> {
    let mut list = lessor.lock().begin_key_list(id);
    loop {
        let complete = lessor.lock().list_keys(&mut list, ITEMS_PER_LOCK);
        if let Some(keys) = complete {
            return keys.into_iter().map(Bytes::from).collect();
        }
    }
}

/// `Lease/LeaseLeases`: at least the leases that were granted before the call.
pub async fn list(
    host: &impl ServiceHost,
    call: &Call,
    _: LeaseLeasesRequest,
) -> Result<Listed<LeaseLeasesResponse>, Error> {
    let _in_flight = flow::admit_call(host, call, b"", || 0)?;
    // Runs a read round, as for a linearizable read of keys.
    crate::consensus::read_keys(host).await?;
    let reader = Reader::of(host, call, &[])?;
    let auth = host.shared().auth.clone();
    let lessor = host.shared().lessor.clone();
    let caller = reader.0.clone();
    let count = lessor.lock().len();
    let list = move || {
        let ids = all(&lessor);
        if auth.is_enabled() {
            // A lease's ID may reveal something about its keys.
            let needs: Vec<Need<'_>> = ids.iter().map(|id| Need::Lease(Access::Read, *id)).collect();
            permission::check(&auth, &lessor, &caller, &needs)?;
        }
        Ok::<_, auth::Error>(ids.into_iter().map(|id| LeaseStatus { id: id.0 }).collect())
    };
    let (leases, long) = match reserve_list(host, call, count, count * LEASE_BYTES).await? {
        None => (list(), None),
        Some(long) => long.flow.clone().read(count, move || (list(), Some(long))).await?,
    };
    let leases = leases?;
    reader.check_again(host)?;
    Ok(Listed { response: LeaseLeasesResponse { header: Some(header(host, 0)), leases }, long })
}

/// The IDs of all leases. The leader sorts them by remaining time; a follower knows no deadlines, and sorts
/// them by ID. Leases that are granted or revoked meanwhile may be missing.
fn all(lessor: &Mutex<Lessor>) -> Vec<LeaseId> {
    let mut all = Vec::new();
    loop {
        let page = lessor.lock().page(all.last().map(|(_, id)| *id), ITEMS_PER_LOCK);
        if page.is_empty() {
            all.sort_unstable();
            return all.into_iter().map(|(_, id)| id).collect();
        }
        all.extend(page);
    }
}

/// IDs of leases for clients that do not choose one.
#[derive(Default)]
pub(crate) struct LeaseIds {
    random: RandomState,
    count: AtomicU64,
}

impl LeaseIds {
    /// A positive ID that is unlikely ever to be used again.
    fn next(&self) -> i64 {
        loop {
            let id = (self.random.hash_one(self.count.fetch_add(1, Ordering::Relaxed)) >> 1) as i64;
            if id != 0 {
                return id;
            }
        }
    }
}
