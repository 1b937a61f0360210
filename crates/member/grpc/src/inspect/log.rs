//! The `Log` RPC: one entry for each revision that changed a range.
//!
//! The store has its rows in the order of revisions, so a request reads windows of them, backwards or forwards, until it has enough
//! entries or has read its share. An entry has counts and the first few keys, so its size does not depend on that of the revision.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::cairnpb::{LogEntry, LogFilter, LogKey, LogRequest, LogResponse};
use api::error::Error as Etcd;
use api::mvccpb::KeyValue;
use api::undo::{PlanSum, is_lock};
use bytes::Bytes;
use kubernetes::{Path, ROOT, Selection};
use mvcc::{Change, KeyRange, RangeQuery, ReadError, Store, VersionsQuery};
use server::Member;
use service::Call;
use tonic::Status;

use super::{ANSWER, apart, flow};
use crate::status;

/// The revisions that are read at once.
const WINDOW: i64 = 64;

/// The bytes of records that a request reads. Each revision counts as at least [`MIN_COST`].
const READ_BYTES: usize = 64 << 20;
const MIN_COST: usize = 512;

/// The prefixes and kinds of a filter. Each is compared with every key that is read.
const MAX_CONDITIONS: usize = 256;

/// The keys that an entry lists, and the bytes after which it lists no more.
const KEYS: usize = 10;
const KEY_BYTES: usize = 4 << 10;

pub(crate) async fn log(
    member: &Arc<Member>,
    call: &Call,
    request: LogRequest,
) -> Result<LogResponse, Status> {
    let flow = flow(member, call);
    member.linearize().await.map_err(status::server)?;
    let store = member.store().clone();
    let current = store.current_revision();
    if request
        .filter
        .as_ref()
        .is_some_and(|filter| filter.excluded.len() + filter.kinds.len() > MAX_CONDITIONS)
    {
        return Err(Status::invalid_argument(format!(
            "a filter may have at most {MAX_CONDITIONS} excluded prefixes and kinds together"
        )));
    }
    if request.to_revision > current {
        return Err(status::etcd(Etcd::FutureRev));
    }
    let mut response = apart(&flow, move || read(&store, &request, current)).await?.map_err(status::store)?;
    for entry in &mut response.entries {
        entry.time = member.moments().written(entry.revision).unwrap_or(0);
        if let Some(end) = member.authors.lease_end(entry.revision) {
            (entry.lease, entry.lease_expired) = (end.lease, end.has_expired);
        }
    }
    let by_clients = response.entries.iter().filter(|entry| !entry.lease_expired);
    let revisions: Vec<i64> = by_clients.map(|entry| entry.revision).collect();
    let (mut authors, unreachable) =
        server::find_authors(member, &revisions, call.credentials.token.as_deref()).await;
    for entry in &mut response.entries {
        entry.author = authors.remove(&entry.revision);
    }
    Ok(LogResponse { header: Some(member.header(current)), unreachable, ..response })
}

/// One page of entries, without times and authors.
fn read(store: &Store, request: &LogRequest, current: i64) -> Result<LogResponse, ReadError> {
    let range = match request.key.is_empty() {
        true => KeyRange::all(),
        false => KeyRange::from_request(&request.key, &request.range_end),
    };
    let compact_revision = store.compact_revision().max(0);
    // The revisions that are still to be read.
    let mut oldest = request.from_revision.max(compact_revision + 1);
    let mut newest = if request.to_revision > 0 { request.to_revision } else { current };
    let limit = super::limit(request.limit);
    let filter = request.filter.as_ref().map(|filter| (filter.deletions_only, selection(filter)));
    let mut response =
        LogResponse { compact_revision, is_filtered: filter.is_some(), ..LogResponse::default() };
    let (mut read, mut size) = (0, 0);
    while oldest <= newest {
        if read >= READ_BYTES {
            response.next_revision = if request.oldest_first { oldest } else { newest };
            break;
        }
        let window = match request.oldest_first {
            true => oldest..=newest.min(oldest + WINDOW - 1),
            false => oldest.max(newest - WINDOW + 1)..=newest,
        };
        let mut summaries: Vec<Summary> = Vec::new();
        read += WINDOW as usize * MIN_COST;
        let mut passed = BTreeSet::new();
        if let Some((deletions_only, selection)) = &filter {
            store.visit_changes(window.clone(), &mut |change| {
                let is_wanted = change.version == 0 || !deletions_only;
                if is_wanted && range.contains(change.key) && selection.contains(change.key) {
                    passed.insert(change.revision);
                }
            })?;
        }
        let mut is_gap = true;
        store.visit_changes(window, &mut |change| {
            is_gap = false;
            read += change.length;
            if range.contains(change.key) && (filter.is_none() || passed.contains(&change.revision)) {
                if summaries.last().is_none_or(|last| last.entry.revision != change.revision) {
                    summaries.push(Summary::new(change));
                }
                read += summaries.last_mut().map_or(0, |last| last.add(store, change));
            }
        })?;
        let gap = if is_gap { gap_length(store, oldest, newest, request.oldest_first)? } else { 0 };
        if request.oldest_first {
            oldest += gap.max(WINDOW);
        } else {
            newest -= gap.max(WINDOW);
            summaries.reverse();
        }
        for summary in summaries {
            if response.entries.len() == limit || size >= ANSWER {
                response.next_revision = summary.entry.revision;
                return Ok(response);
            }
            let entry = summary.finish(&range);
            size += prost::Message::encoded_len(&entry);
            response.entries.push(entry);
        }
    }
    Ok(response)
}

/// The number of revisions without a change at one end of a range. A restore or a promotion skips billions.
fn gap_length(store: &Store, oldest: i64, newest: i64, at_oldest: bool) -> Result<i64, ReadError> {
    let mut at_least = 0;
    let mut at_most = newest - oldest + 1;
    while at_least < at_most {
        let length = at_most - (at_most - at_least) / 2;
        let from = if at_oldest { oldest } else { newest - length + 1 };
        let to = from + length - 1;
        let mut has_change = false;
        let history = store.short_history(from, to, KEY_BYTES, &mut |_| {
            has_change = true;
            true
        })?;
        if has_change || history.next <= to {
            at_most = length - 1;
        } else {
            at_least = length;
        }
    }
    Ok(at_least)
}

fn selection(filter: &LogFilter) -> Selection {
    Selection {
        root: if filter.root.is_empty() { ROOT.into() } else { filter.root.to_vec() },
        namespace: filter.namespace.clone(),
        kinds: filter.kinds.clone(),
        excluded: filter.excluded.iter().map(|prefix| prefix.to_vec()).collect(),
    }
}

/// An entry while its changes are read. Its `prefix` is what all keys so far begin with.
struct Summary {
    entry: LogEntry,
    plan: PlanSum,
    key_bytes: usize,
}

impl Summary {
    fn new(first: Change<'_>) -> Summary {
        let prefix = Bytes::copy_from_slice(first.key);
        let entry = LogEntry { revision: first.revision, prefix, only_locks: true, ..LogEntry::default() };
        Summary { entry, plan: PlanSum::default(), key_bytes: 0 }
    }

    /// Adds a change, and returns the bytes that were read for it.
    fn add(&mut self, store: &Store, change: Change<'_>) -> usize {
        let entry = &mut self.entry;
        match change.version {
            0 => entry.deleted += 1,
            1 => entry.created += 1,
            _ => entry.changed += 1,
        }
        let old = (change.version != 1 && !self.plan.is_large()).then(|| previous(store, change)).flatten();
        let value = old.as_ref().map_or(change.value, |old| &old.value);
        let is_lease = Path::find(ROOT.as_bytes(), change.key, value).is_some_and(|path| path.is_lease());
        entry.only_locks = entry.only_locks && (is_lease || is_lock(change.key, lease_of(store, change)));
        let common = entry.prefix.iter().zip(change.key).take_while(|(one, other)| one == other).count();
        entry.prefix.truncate(common);
        if entry.keys.len() < KEYS && self.key_bytes < KEY_BYTES {
            self.key_bytes += change.key.len();
            entry.keys.push(LogKey { key: Bytes::copy_from_slice(change.key), version: change.version });
        }
        let seen = (change.version > 0).then_some((change.value, change.revision));
        self.plan.add(change.key, seen, old.as_ref().map(|old| (&old.value[..], old.mod_revision)));
        old.map_or(0, |old| old.value.len() + MIN_COST)
    }

    /// Shortens the prefix of several keys to a whole folder, unless that has keys outside the requested range.
    fn finish(self, range: &KeyRange) -> LogEntry {
        let Summary { mut entry, plan, .. } = self;
        if entry.created + entry.changed + entry.deleted > 1 {
            let folder = entry.prefix.iter().rposition(|byte| b"/:".contains(byte)).map(|at| at + 1);
            if let Some(end) = folder.filter(|end| &entry.prefix[..*end] >= range.start()) {
                entry.prefix.truncate(end);
            }
        }
        LogEntry { plan: plan.logged(), ..entry }
    }
}

/// The version that a change replaced. None if it cannot be read, as after a compaction; an undo cannot read it either then.
fn previous(store: &Store, change: Change<'_>) -> Option<KeyValue> {
    let key = KeyRange::Key(Bytes::copy_from_slice(change.key));
    let found = store.range(&RangeQuery { revision: change.revision - 1, ..RangeQuery::new(key) }).ok()?;
    found.records.first().map(|record| record.decode())
}

/// The lease that a key has after a put, or had before a deletion.
fn lease_of(store: &Store, change: Change<'_>) -> i64 {
    if change.version > 0 || !change.key.last().is_some_and(u8::is_ascii_hexdigit) {
        return change.lease;
    }
    let query = VersionsQuery { key: change.key, before: change.revision, limit: 1, records: None };
    let before = store.versions(&query).ok().and_then(|found| found.versions.into_iter().next());
    before.map_or(0, |before| before.info.lease)
}
