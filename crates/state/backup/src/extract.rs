//! Reads keys from backups without writing to a disk.
//!
//! Whether an entry changes a key, and which revision it gets, can depend on other keys: on the keys that the
//! entry compares, deletes, or puts with `ignore_value` or `ignore_lease`, and on the keys with a lease. It
//! depends on the *value* of another key only if a transaction compares that value. So the increments are
//! read twice: a scan collects the keys that entries depend on, and then they are replayed. The replay runs
//! in memory, on a state without history that has only these keys and values.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::pin::pin;

use api::etcdserverpb::compare::CompareTarget;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{InternalRaftRequest, PutRequest, TxnRequest};
use api::key_range::KeyRange;
use api::mvccpb::KeyValue;
use backend::{Backend, Receiving, RowKey, Storage};
use bolt::REVISIONS;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use mvcc::{RangeQuery, Record};
use prost::Message as _;
use raft::{Entry, EntryKind};

use crate::archive::Archive;
use crate::budget::Budget;
use crate::changes::Changes;
use crate::error::Error;
use crate::planted::{Fault, is_planted};
use crate::replay::{LoadedFull, Progress, Replay, read_pairs};
use crate::search::{Reached, RestorePoint, Search, Until, Wanted, find};
use crate::timeline::Route;

/// The most key ranges in `Needed::inspected`. With more, keeping all keys is faster than comparing each key
/// with all ranges.
const MAX_RANGES: usize = 64;

/// Returns whether the caller needs the values of a key.
pub type KeyFilter<'a> = &'a dyn Fn(&[u8]) -> bool;

/// Returns the keys of a range in the wanted state, in order.
///
/// # Errors
/// The state is not in the backups, or an object that it needs is damaged.
pub async fn get(
    archive: &Archive,
    wanted: Wanted,
    range: &KeyRange,
) -> Result<(RestorePoint, Vec<KeyValue>), Error> {
    let (found, pairs) = read_by_any_route(archive, wanted, range).await?;
    // All states with one revision have the same keys, so the result omits the two fields that warn about
    // other states of that revision, `hidden_by` and `changes`.
    Ok((RestorePoint { hidden_by: None, changes: Changes::default(), ..found }, pairs))
}

/// Returns what a restore would report about the wanted state. For a revision, that needs a replay.
///
/// # Errors
/// The same as for [`get`].
pub async fn preview(archive: &Archive, wanted: Wanted) -> Result<RestorePoint, Error> {
    if !matches!(wanted.until, Until::Revision(_) | Until::Within { .. }) {
        return find(archive, wanted).await;
    }
    // The empty key never exists, so this replay keeps no value for the caller.
    Ok(read_by_any_route(archive, wanted, &KeyRange::Key(Bytes::new())).await?.0)
}

/// Reads `range` in the wanted state. If an object of a route is damaged or missing, another route is tried.
async fn read_by_any_route(
    archive: &Archive,
    wanted: Wanted,
    range: &KeyRange,
) -> Result<(RestorePoint, Vec<KeyValue>), Error> {
    let mut search = Search::new(archive, wanted);
    loop {
        let found = search.next().await?;
        match read(archive, &found.route, range).await {
            Ok((reached, pairs)) => return Ok((search.conclude(found, reached)?, pairs)),
            Err(error) => search.reject(error)?,
        }
    }
}

/// Opens the full backup of a route in memory, with only the keys that the replay needs. Each entry must pass
/// through [`Needed::reduce`] before it is applied. The `wanted` keys keep their values.
pub(crate) async fn in_memory<'a>(
    archive: &Archive,
    route: &Route,
    wanted: KeyFilter<'a>,
    progress: Progress<'_>,
) -> Result<(Replay<'static>, Needed<'a>), Error> {
    let mut needed = Needed { wanted, compared: KeySet::default(), inspected: KeySet::default() };
    let mut increments = pin!(archive.read_increments(&route.log, Budget::Unlimited.buffer_bytes() as u64));
    let mut done = 0;
    let total = route.log.iter().map(|part| part.size).sum();
    for part in &route.log {
        progress("scanning", done, total);
        done += part.size;
        let Some(increment) = increments.try_next().await? else { break };
        increment.entries.iter().filter_map(request_of).for_each(|request| needed.add(&request));
    }
    let backend = Backend::open(Storage::memory(), Budget::Unlimited.options()).map_err(Error::local)?;
    let mut state = backend.begin_receiving(backend::Target::memory()).map_err(Error::local)?;
    let mut rows = Rows { needed: &needed, current: HashMap::new(), last: Row::default() };
    read_pairs(archive, &route.full, Budget::Unlimited, progress, |bucket, key, value| {
        // `REVISIONS` is the bbolt bucket with the versions of keys. All other buckets are copied unchanged.
        if bucket == REVISIONS { rows.add(key, value) } else { state.put(bucket, key, value) }
    })
    .await?;
    rows.write(&mut state).map_err(|error| Error::damaged(&route.full.name, error))?;
    Ok((LoadedFull::new(&route.full, backend, state)?.open(Budget::Unlimited)?, needed))
}

/// Replays `route` in memory. Returns the state that was reached, and its pairs in `range`.
async fn read(archive: &Archive, route: &Route, range: &KeyRange) -> Result<(Reached, Vec<KeyValue>), Error> {
    let (wanted, progress): (_, Progress<'_>) = (|key: &[u8]| range.contains(key), &mut |_, _, _| {});
    let (mut replay, needed) = in_memory(archive, route, &wanted, progress).await?;
    replay.follow(archive, &route.log, route.target, |entry| needed.reduce(entry), progress).await?;
    let reached = replay.reached();
    let query = RangeQuery { revision: reached.state.revision, ..RangeQuery::new(range.clone()) };
    let found = replay.shared.store.range(&query).map_err(Error::local)?;
    let mut pairs: Vec<KeyValue> = found.records.iter().map(Record::decode).collect();
    if is_planted(Fault::GetsValuesAsText) {
        pairs
            .iter_mut()
            .for_each(|pair| pair.value = String::from_utf8_lossy(&pair.value).into_owned().into());
    }
    Ok((reached, pairs))
}

/// The request in an entry, unless the entry is a configuration change or cannot be decoded.
pub(crate) fn request_of(entry: &Entry) -> Option<InternalRaftRequest> {
    (entry.kind == EntryKind::Normal).then(|| api::raft_request::decode(&entry.data[..]).ok()).flatten()
}

#[derive(Default)]
struct KeySet {
    keys: HashSet<Vec<u8>>,
    ranges: Vec<KeyRange>,
}

impl KeySet {
    fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key) || self.ranges.iter().any(|range| range.contains(key))
    }

    /// Adds a key or a range. The bytes are copied, since a reference to them would keep their whole
    /// increment in memory.
    fn add(&mut self, key: &[u8], range_end: &[u8]) {
        if range_end.is_empty() {
            self.keys.insert(key.to_vec());
            return;
        }
        let range = KeyRange::from_request(&Bytes::copy_from_slice(key), &Bytes::copy_from_slice(range_end));
        if !self.ranges.contains(&range) {
            self.ranges.push(range);
        }
    }
}

/// The keys that a replay needs, in addition to those with a lease.
pub(crate) struct Needed<'a> {
    /// The keys whose values the caller reads.
    wanted: KeyFilter<'a>,
    /// The keys whose values a transaction compares.
    compared: KeySet,
    /// The keys of which only the existence and the revisions affect an entry.
    inspected: KeySet,
}

impl Needed<'_> {
    /// Whether the replay must keep the value of `key`.
    fn has_value(&self, key: &[u8]) -> bool {
        (self.wanted)(key) || self.compared.contains(key)
    }

    /// Adds the keys on which the result of `request` depends.
    fn add(&mut self, request: &InternalRaftRequest) {
        request.put.iter().for_each(|put| self.add_put(put));
        request.delete_range.iter().for_each(|delete| self.inspected.add(&delete.key, &delete.range_end));
        request.txn.iter().for_each(|txn| self.add_txn(txn));
        if self.inspected.ranges.len() > MAX_RANGES {
            self.inspected = KeySet { keys: HashSet::new(), ranges: vec![KeyRange::all()] };
        }
    }

    fn add_put(&mut self, put: &PutRequest) {
        // Such a put fails unless the key exists.
        if put.ignore_value || put.ignore_lease {
            self.inspected.add(&put.key, &[]);
        }
    }

    fn add_txn(&mut self, txn: &TxnRequest) {
        for compare in &txn.compare {
            let is_of_value = compare.target == CompareTarget::Value as i32;
            let set = if is_of_value { &mut self.compared } else { &mut self.inspected };
            set.add(&compare.key, &compare.range_end);
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestPut(put)) => self.add_put(put),
                Some(Request::RequestDeleteRange(delete)) => {
                    self.inspected.add(&delete.key, &delete.range_end)
                }
                Some(Request::RequestTxn(nested)) => self.add_txn(nested),
                Some(Request::RequestRange(_)) | None => {}
            }
        }
    }

    /// Returns `entry` with empty values for the keys whose values are not needed.
    pub(crate) fn reduce(&self, entry: Entry) -> Entry {
        let Some(mut request) =
            request_of(&entry).filter(|request| request.put.is_some() || request.txn.is_some())
        else {
            return entry;
        };
        request.put.iter_mut().for_each(|put| self.reduce_put(put));
        request.txn.iter_mut().for_each(|txn| self.reduce_txn(txn));
        Entry { data: request.encode_to_vec().into(), ..entry }
    }

    fn reduce_put(&self, put: &mut PutRequest) {
        if !self.has_value(&put.key) {
            put.value = Bytes::new();
        }
    }

    fn reduce_txn(&self, txn: &mut TxnRequest) {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Request::RequestPut(put)) => self.reduce_put(put),
                Some(Request::RequestTxn(nested)) => self.reduce_txn(nested),
                _ => {}
            }
        }
    }
}

/// A row is one version of a key in the bucket `REVISIONS`. The pair has the row's *name*, which is its
/// encoded revision, and its *record*, which is an encoded `KeyValue`.
type Row = (Vec<u8>, Vec<u8>);

/// Collects the current row of each needed key from a full backup.
struct Rows<'a> {
    needed: &'a Needed<'a>,
    current: HashMap<Vec<u8>, Row>,
    /// The newest row. It is always kept, even if it is a deletion, because it determines the store's
    /// revision.
    last: Row,
}

impl Rows<'_> {
    fn add(&mut self, name: &[u8], record: &[u8]) -> Result<(), backend::Error> {
        let malformed = || {
            backend::Error::Body(format!("the record with revision key {} is malformed", name.escape_ascii()))
        };
        let (key, lease) = Record::key_and_lease(record).ok_or_else(malformed)?;
        name.clone_into(&mut self.last.0);
        record.clone_into(&mut self.last.1);
        // The name of a deletion's row is longer by a tombstone mark.
        let exists = name.len() == size_of::<RowKey>();
        if exists && self.needed.has_value(key) {
            self.current.insert(key.to_vec(), self.last.clone());
        } else if exists && (lease != 0 || self.needed.inspected.contains(key)) {
            let pair = KeyValue { value: Bytes::new(), ..KeyValue::decode(record).map_err(|_| malformed())? };
            self.current.insert(key.to_vec(), (name.to_vec(), pair.encode_to_vec()));
        } else {
            self.current.remove(key);
        }
        Ok(())
    }

    fn write(self, state: &mut Receiving<'_>) -> Result<(), backend::Error> {
        let last = Some(self.last).filter(|(name, _)| !name.is_empty());
        let rows: BTreeMap<_, _> = self.current.into_values().chain(last).collect();
        rows.into_iter().try_for_each(|(name, record)| state.put(REVISIONS, &name, &record))
    }
}
