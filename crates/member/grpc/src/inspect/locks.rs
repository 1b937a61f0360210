//! The `Locks` RPC, which lists locks and elections. The Lock and Election services and etcd's client library
//! store them in the same way: each session has the key `name/LEASE`, with its lease ID in hexadecimal. The
//! oldest key holds the lock, and the others wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::cairnpb::{Lock, LocksResponse, Waiter};
use bytes::Bytes;
use lease::LeaseId;
use mvcc::{KeyInfo, KeyRange, RangeQuery, ReadError, Store};
use server::{AuthorQuery, Member};
use service::Call;

use super::authors::Search;
use super::ttls;

/// The most sessions that one request collects, over all its locks.
const MAX_SESSIONS: usize = 100_000;

/// Once a request has read this many bytes of values, it leaves the remaining values empty.
const MAX_VALUE_BYTES: usize = 1 << 20;

/// The most sessions whose *author*, the client behind the session's key, is looked up.
const MAX_AUTHORS: usize = 1_000;

/// Fills in the author of each key: the client that created the key or, if that client is unknown, the one
/// that renews the key's lease. The first of a lock's `waiters` is its holder, and holders are looked up
/// before all others. Returns the processes that could not be queried.
pub(super) async fn add_authors(member: &Member, call: &Call, locks: &mut [Lock]) -> Vec<String> {
    let holders = locks.iter().filter_map(|lock| lock.waiters.first());
    let others = locks.iter().flat_map(|lock| lock.waiters.iter().skip(1));
    let sessions_to_look_up = Vec::from_iter(holders.chain(others).take(MAX_AUTHORS));
    let revisions = Vec::from_iter(sessions_to_look_up.iter().map(|one| one.create_revision));
    let mut search = Search::new(member, call);
    let authors = search.find(&AuthorQuery::writers(member, revisions)).await;
    let unknown = sessions_to_look_up.iter().filter(|one| !authors.contains_key(&one.create_revision));
    let leases = BTreeSet::from_iter(unknown.map(|one| one.lease));
    let renewers = search.find(&AuthorQuery::renewers(member, Vec::from_iter(leases))).await;
    for waiter in locks.iter_mut().flat_map(|lock| &mut lock.waiters) {
        waiter.author = authors.get(&waiter.create_revision).or(renewers.get(&waiter.lease)).cloned();
    }
    search.unreachable()
}

/// Fills in the remaining TTLs, which only the leader knows. The TTLs of lock holders are requested first.
pub(super) async fn add_leaders_ttls(member: &Arc<Member>, call: &Call, locks: &mut [Lock]) {
    let waiters = locks.iter().flat_map(|lock| lock.waiters.iter().enumerate());
    let mut unknown: Vec<(bool, i64)> = waiters
        // A negative value means that this member does not know the TTL.
        .filter(|(_, waiter)| waiter.ttl < 0)
        .map(|(place, waiter)| (place > 0, waiter.lease))
        .collect();
    unknown.sort_unstable();
    let leases = unknown.into_iter().map(|(_, lease)| lease).collect();
    let ttls = ttls::of(member, call, leases).await;
    for waiter in locks.iter_mut().flat_map(|lock| &mut lock.waiters) {
        waiter.ttl = ttls.get(&waiter.lease).copied().unwrap_or(waiter.ttl);
    }
}

/// The first `limit` locks whose names begin with `prefix`.
pub(super) fn of(member: &Member, prefix: &Bytes, limit: usize) -> Result<LocksResponse, ReadError> {
    let mut found: BTreeMap<Bytes, Vec<(Bytes, KeyInfo)>> = BTreeMap::new();
    let mut sessions = 0;
    let revision = member.store().visit_leased(&KeyRange::prefix(prefix), |key, info| {
        if let Some(name) = key.strip_suffix(api::undo::lock_suffix(info.lease).as_bytes())
            // The prefix may end with the slash after a name, but not within a lease ID.
            && prefix.len() <= name.len() + 1
            && sessions < MAX_SESSIONS
        {
            sessions += 1;
            let waiters = found.entry(Bytes::copy_from_slice(name)).or_default();
            waiters.push((Bytes::copy_from_slice(key), info));
        }
    });
    let more = found.len() > limit || sessions == MAX_SESSIONS;
    let mut left = MAX_VALUE_BYTES;
    let mut locks = Vec::new();
    for (name, mut waiters) in found.into_iter().take(limit) {
        waiters.sort_by_key(|(_, info)| info.create_revision);
        let acquired = acquired_at(member.store(), &name, waiters[0].1.create_revision, revision);
        let waiters = waiters.into_iter().map(|(key, info)| waiter(member, key, &info, &mut left));
        locks.push(Lock {
            name,
            waiters: waiters.collect::<Result<_, _>>()?,
            acquired_revision: acquired.unwrap_or(0),
            acquired_time: acquired.and_then(|revision| member.time_index().written(revision)).unwrap_or(0),
        });
    }
    Ok(LocksResponse { header: Some(member.header(revision)), locks, more, unreachable: Vec::new() })
}

/// The revision at which the holder acquired the lock `name`, found by binary search. The holder's key was
/// created at revision `created`, and acquired the lock when it became the oldest key below `name`. Returns
/// None if that revision is compacted.
fn acquired_at(store: &Store, name: &[u8], created: i64, current: i64) -> Option<i64> {
    let range = KeyRange::prefix(&Bytes::from([name, b"/"].concat()));
    // Whether no older key exists at `revision`. None if that revision cannot be read.
    let holds = |revision| store.all_keys(&range, revision, |key| key.create_revision >= created).ok();
    // During the search, the key still waits at revision `waiting`, and holds the lock at revision `holding`.
    let mut waiting = created.max(store.compact_revision());
    let mut holding = current + 1;
    if holds(waiting)? {
        return (waiting == created).then_some(created);
    }
    while waiting + 1 < holding {
        let middle = waiting + (holding - waiting) / 2;
        if holds(middle)? {
            holding = middle;
        } else {
            waiting = middle;
        }
    }
    (holding <= current).then_some(holding)
}

/// Describes the key of one session. Its value is read only while `left`, the remaining bytes for values, is
/// not 0.
fn waiter(member: &Member, key: Bytes, info: &KeyInfo, left: &mut usize) -> Result<Waiter, ReadError> {
    let ttl = member.lessor().lock().time_to_live(LeaseId(info.lease), member.now());
    let mut value = Bytes::new();
    if *left > 0 {
        let found = member.store().range(&RangeQuery::new(KeyRange::Key(key.clone())))?;
        value = found.records.first().map(|record| record.decode().value).unwrap_or_default();
        *left = left.saturating_sub(value.len());
    }
    let ttl = ttl.map_or(ttls::UNKNOWN, |ttl| ttl.remaining);
    let KeyInfo { lease, create_revision, .. } = *info;
    let time = member.time_index().written(create_revision).unwrap_or(0);
    Ok(Waiter { key, lease, ttl, create_revision, value, time, author: None })
}
