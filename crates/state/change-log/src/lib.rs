//! Builds the entries of `cairn log`: one summary for each revision that changed a range of keys. They are
//! unrelated to the entries of the Raft log.
//!
//! A member builds them from its history, and `cairn log --backup-url` from a store into which it has
//! replayed the backups. Both use this code, so they list the same entries with the same checksums. Times and
//! authors are not in a store, so the callers add them.
//!
//! The store has its rows in the order of revisions, so a [`page`] reads windows of them, backwards or
//! forwards, until it has enough entries or has read 64 MiB of records. An entry has counts and the first few
//! keys, so its size does not depend on that of the revision. It also has a *plan* checksum of the changes,
//! with which `cairn undo` verifies that it reverses the revision that was shown.
//!
//! [`undo`] builds the commands that reverse these entries and other changes.
#![forbid(unsafe_code)]

pub mod undo;

use std::collections::BTreeSet;

use api::cairnpb::{LogEntry, LogKey, LogRequest, LogResponse};
use api::mvccpb::KeyValue;
use api::undo::{PlanSum, is_lock};
use bytes::Bytes;
use kubernetes::{Path, ROOT, Selection};
use mvcc::{Change, KeyRange, RangeQuery, ReadError, Store, VersionsQuery};

/// The number of revisions that are read at once.
const WINDOW: i64 = 64;

/// The most bytes of records that one request reads. Each revision counts as at least [`MIN_COST`].
const READ_BYTES: usize = 64 << 20;
const MIN_COST: usize = 512;

/// The most keys that an entry lists. The list also ends once the listed keys have [`KEY_BYTES`] bytes in
/// total.
const MAX_LISTED_KEYS: usize = 10;
const KEY_BYTES: usize = 4 << 10;

/// The changes that a request selects. A revision is listed if it has at least one of them.
#[derive(Debug)]
pub struct Filter {
    range: KeyRange,
    deletions_only: bool,
    /// The Kubernetes namespace, kinds and excluded prefixes to select. Its `root` is the API server's
    /// `--etcd-prefix`.
    selection: Selection,
}

impl Filter {
    /// The range and the filter of a request.
    pub fn of(request: &LogRequest) -> Filter {
        let range = match request.key.is_empty() {
            true => KeyRange::all(),
            false => KeyRange::from_request(&request.key, &request.range_end),
        };
        let filter = request.filter.clone().unwrap_or_default();
        let selection = Selection {
            root: if filter.root.is_empty() { ROOT.into() } else { filter.root.to_vec() },
            namespace: filter.namespace,
            kinds: filter.kinds,
            excluded: filter.excluded.iter().map(|prefix| prefix.to_vec()).collect(),
        };
        Filter { range, deletions_only: filter.deletions_only, selection }
    }

    /// Whether the filter selects a put or a deletion of this key.
    pub fn passes(&self, key: &[u8], is_deletion: bool) -> bool {
        (is_deletion || !self.deletions_only) && self.range.contains(key) && self.selection.contains(key)
    }

    /// Builds the entry of one revision, from its changes in the filter's range. The revision before it must
    /// not be compacted.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn entry(&self, store: &Store, revision: i64) -> Result<LogEntry, ReadError> {
        let mut summary = None;
        store.visit_changes(revision..=revision, &mut |change| {
            if self.range.contains(change.key) {
                summary.get_or_insert_with(|| Summary::new(change)).add(store, change);
            }
        })?;
        Ok(summary.map(|summary| summary.finish(&self.range)).unwrap_or_default())
    }
}

/// Builds one page of entries. `current` is the store's current revision. The page ends after `limit`
/// entries, or once they have `bytes` bytes.
///
/// # Errors
/// The store cannot be read, or was compacted meanwhile.
pub fn page(
    store: &Store,
    request: &LogRequest,
    current: i64,
    (limit, bytes): (usize, usize),
) -> Result<LogResponse, ReadError> {
    let filter = Filter::of(request);
    let is_filtered = request.filter.is_some();
    let compact_revision = store.compact_revision().max(0);
    // The revisions that are still to be read.
    let mut oldest = request.from_revision.max(compact_revision + 1);
    let mut newest = if request.to_revision > 0 { request.to_revision } else { current };
    let mut response = LogResponse { compact_revision, is_filtered, ..LogResponse::default() };
    let mut read = 0;
    let mut size = 0;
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
        // The revisions of the window with at least one change that passes the filter. Version 0 is a
        // deletion.
        let mut passed = BTreeSet::new();
        if is_filtered {
            store.visit_changes(window.clone(), &mut |change| {
                if filter.passes(change.key, change.version == 0) {
                    passed.insert(change.revision);
                }
            })?;
        }
        // Stays true if the window has no change at all, as among revisions that a restore has skipped.
        let mut is_gap = true;
        store.visit_changes(window, &mut |change| {
            is_gap = false;
            read += change.length;
            if filter.range.contains(change.key) && (!is_filtered || passed.contains(&change.revision)) {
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
            if response.entries.len() == limit || size >= bytes {
                response.next_revision = summary.entry.revision;
                return Ok(response);
            }
            let entry = summary.finish(&filter.range);
            size += prost::Message::encoded_len(&entry);
            response.entries.push(entry);
        }
    }
    Ok(response)
}

/// The number of consecutive revisions without a change at the oldest or the newest end of a range. It is
/// found by binary search, because a restore or a promotion skips billions of revisions.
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
        // `KEY_BYTES` serves here only as a small memory limit for the read. If that limit stops the read
        // before `to`, the read has met rows, so `from..=to` is not a gap.
        if has_change || history.next <= to {
            at_most = length - 1;
        } else {
            at_least = length;
        }
    }
    Ok(at_least)
}

/// An entry that is being built from its changes. Its `prefix` is the common prefix of all keys so far.
struct Summary {
    entry: LogEntry,
    /// The checksum of the changes so far.
    plan: PlanSum,
    /// The total length of the keys that the entry lists.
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
        // The replaced value is read for the checksum, except for a new key, or if the revision is so large
        // that its checksum omits old values.
        let old =
            (change.version != 1 && !self.plan.is_large()).then(|| replaced_version(store, change)).flatten();
        let value = old.as_ref().map_or(change.value, |old| &old.value);
        // Whether the key is a Kubernetes Lease object, which counts as a lock.
        let is_lease = Path::find(ROOT.as_bytes(), change.key, value).is_some_and(|path| path.is_lease());
        entry.only_locks = entry.only_locks && (is_lease || is_lock(change.key, lease_of(store, change)));
        let common = entry.prefix.iter().zip(change.key).take_while(|(one, other)| one == other).count();
        entry.prefix.truncate(common);
        if entry.keys.len() < MAX_LISTED_KEYS && self.key_bytes < KEY_BYTES {
            self.key_bytes += change.key.len();
            entry.keys.push(LogKey { key: Bytes::copy_from_slice(change.key), version: change.version });
        }
        // The key's value and revision after the change; `None` for a deletion.
        let seen = (change.version > 0).then_some((change.value, change.revision));
        self.plan.add(change.key, seen, old.as_ref().map(|old| (&old.value[..], old.mod_revision)));
        old.map_or(0, |old| old.value.len() + MIN_COST)
    }

    /// Completes the entry. The common prefix of several keys is cut after its last `/` or `:`, unless the
    /// shorter prefix would cover keys before the start of the requested range.
    fn finish(self, range: &KeyRange) -> LogEntry {
        let Summary { mut entry, plan, .. } = self;
        if undo::key_count(&entry) > 1 {
            let folder = entry.prefix.iter().rposition(|byte| b"/:".contains(byte)).map(|at| at + 1);
            if let Some(end) = folder.filter(|end| &entry.prefix[..*end] >= range.start()) {
                entry.prefix.truncate(end);
            }
        }
        LogEntry { plan: plan.logged(), ..entry }
    }
}

/// The version that a change replaced. None if that version cannot be read, as after a compaction. In that
/// case an undo cannot read it either.
fn replaced_version(store: &Store, change: Change<'_>) -> Option<KeyValue> {
    let key = KeyRange::Key(Bytes::copy_from_slice(change.key));
    let found = store.range(&RangeQuery { revision: change.revision - 1, ..RangeQuery::new(key) }).ok()?;
    found.records.first().map(|record| record.decode())
}

/// The lease that a key has after a put, or had before a deletion. The lease serves only to recognize locks,
/// whose keys end with a hexadecimal lease ID. So for a deleted key that does not end with a hexadecimal
/// digit, the earlier lease is not looked up.
fn lease_of(store: &Store, change: Change<'_>) -> i64 {
    if change.version > 0 || !change.key.last().is_some_and(u8::is_ascii_hexdigit) {
        return change.lease;
    }
    let query = VersionsQuery { key: change.key, before: change.revision, limit: 1, records: None };
    let before = store.versions(&query).ok().and_then(|found| found.versions.into_iter().next());
    before.map_or(0, |before| before.info.lease)
}
