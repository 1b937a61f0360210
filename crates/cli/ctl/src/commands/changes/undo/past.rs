//! The versions of the selected keys, collected while the backups are replayed. Compactions in the backups do
//! not remove any of them.
//!
//! A day of backups has far more versions than an undo needs. An undo compares the states of a few revisions,
//! called *anchors* in this file: `--to`, `--seen`, and the revision before each write to the selected
//! container, since one of those writes begins its deletion. So a version is dropped once it is replaced,
//! unless it was current at an anchor. Deletions are kept, and so is the last update between an anchor and a
//! deletion, without its value. Only a few keys, called *whole*, keep all their versions.

use std::collections::{BTreeMap, BTreeSet};

use api::KeyRange;
use api::cairnpb::{Difference, HistoryRequest, HistoryResponse, Version};
use api::mvccpb::KeyValue;
use apply::Shared;
use backup::{Error, Moment, Observer, Written};
use bytes::Bytes;
use kubernetes::{Container, Path};
use mvcc::{RangeQuery, Record, Store};

use crate::reading::scope::Scope;

/// Which keys and revisions are collected.
#[derive(Clone)]
pub(super) struct CollectedKeys {
    pub(super) scope: Scope,
    range: KeyRange,
    pub(super) container: Option<Container>,
    /// The keys that keep all versions.
    pub(super) whole: BTreeSet<Bytes>,
    /// The revisions of `--to` and `--seen`.
    pub(super) anchors: Vec<i64>,
}

impl CollectedKeys {
    pub(super) fn of(scope: &Scope) -> CollectedKeys {
        let (key, range_end) = scope.range();
        let container = scope.container();
        let mut whole = BTreeSet::from_iter(scope.is_exact.then(|| key.clone()));
        if let Some(container) = &container {
            // A deletion of a Namespace removes its default ServiceAccount, so that key shows when the
            // deletion began. The ServiceAccount of the Namespace `default` shows whether the cluster has
            // such keys at all.
            let accounts = [container, &Container::namespace(&container.root, "default")]
                .map(Container::default_account);
            whole.extend(accounts.into_iter().flatten().chain([container.key()]).map(Bytes::from));
        }
        CollectedKeys {
            scope: scope.clone(),
            range: KeyRange::from_request(&key, &range_end),
            container,
            whole,
            anchors: Vec::new(),
        }
    }

    /// Whether the undo is for this key.
    pub(super) fn selects(&self, key: &[u8]) -> bool {
        self.range.contains(key) && self.scope.contains(key)
    }

    /// Whether the versions of a key are collected. With `--namespace` or `--crd`, that includes all objects
    /// of the container, which show when its deletion began, and all Namespaces, which show whether the
    /// backups and the cluster have the same history. Otherwise it includes the objects of each container
    /// whose own key is selected, because the container must not come back without them.
    pub(super) fn has(&self, key: &[u8]) -> bool {
        let Some(container) = &self.container else {
            let is_in_selected = |path| Container::around(&path).iter().any(|one| self.selects(&one.key()));
            return self.selects(key)
                || Path::parse(&self.scope.selection.root, key).is_some_and(is_in_selected);
        };
        container.holds(key)
            || self.whole.contains(key)
            || Container::at(key).is_some_and(|one| one.is_namespace)
    }
}

/// One version of a key. For a deletion, `pair.version` is 0.
struct Stored {
    pair: KeyValue,
    /// When the version was written, in seconds since 1970; 0 if it is older than the full backup.
    time: i64,
}

impl Stored {
    fn is_deletion(&self) -> bool {
        self.pair.version == 0
    }
}

/// The collected versions. It observes a replay of the backups, and then responds to the undo's queries.
pub(super) struct PastVersions {
    pub(super) collected: CollectedKeys,
    /// The versions of each key, the oldest first.
    keys: BTreeMap<Bytes, Vec<Stored>>,
    /// The revisions that deleted a collected key together with any other key.
    pub(super) bulk: BTreeSet<i64>,
    /// The revision and time of the full backup at which the replay began.
    pub(super) first: Moment,
    /// The newest revision.
    pub(super) last: i64,
    /// The newest anchor before `last`.
    anchor: i64,
}

impl Observer for PastVersions {
    fn begin(&mut self, state: &Shared) -> Result<(), Error> {
        let all = state
            .store
            .range(&RangeQuery::new(KeyRange::all()))
            .map_err(|error| Error::Local(error.to_string()))?;
        let pairs = all.records.iter().map(Record::decode).filter(|pair| self.collected.has(&pair.key));
        self.keys =
            pairs.map(|pair| (Bytes::copy_from_slice(&pair.key), vec![Stored { pair, time: 0 }])).collect();
        Ok(())
    }

    fn written(
        &mut self,
        _: &Store,
        Written { revision, events, time, .. }: Written<'_>,
    ) -> Result<(), Error> {
        let collected = Vec::from_iter(events.iter().filter(|event| self.collected.has(&event.key)));
        let container = self.collected.container.as_ref();
        let is_of_container =
            collected.iter().any(|event| container.is_some_and(|one| one.key() == event.key));
        if is_of_container || self.collected.anchors.contains(&self.last) {
            self.anchor = self.last;
        }
        self.last = revision;
        if collected.iter().any(|event| event.tombstone)
            && events.iter().filter(|one| one.tombstone).nth(1).is_some()
        {
            self.bulk.insert(revision);
        }
        for event in collected {
            let key = Bytes::copy_from_slice(&event.key);
            let pair = match event.tombstone {
                true => KeyValue { mod_revision: revision, ..KeyValue::default() },
                false => Record(event.record.clone()).decode(),
            };
            let is_whole = self.collected.whole.contains(&key);
            let versions = self.keys.entry(key.clone()).or_default();
            // The replaced version was written after the newest anchor, so no anchor needs it.
            let is_needless =
                |old: &mut Stored| !is_whole && !old.is_deletion() && old.pair.mod_revision > self.anchor;
            // Before a deletion, the replaced version is kept without its value, to show that the key
            // existed.
            if let Some(old) = versions.pop_if(is_needless).filter(|_| event.tombstone) {
                versions.push(Stored { pair: KeyValue { key, value: Bytes::new(), ..old.pair }, ..old });
            }
            versions.push(Stored { pair, time });
        }
        Ok(())
    }
}

impl PastVersions {
    /// Creates an empty collection, for a replay that begins with the full backup `first`.
    pub(super) fn new(collected: CollectedKeys, first: Moment) -> PastVersions {
        PastVersions {
            collected,
            keys: BTreeMap::new(),
            bulk: BTreeSet::new(),
            first,
            last: first.revision,
            anchor: 0,
        }
    }

    /// The version of a key at a revision. The revision must be an anchor or the last revision, unless the
    /// key is whole.
    pub(super) fn at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        visible(self.keys.get(key)?, revision)
    }

    /// The keys that exist at an anchor, in their order.
    pub(super) fn pairs(&self, revision: i64) -> impl Iterator<Item = &KeyValue> {
        self.keys.values().filter_map(move |versions| visible(versions, revision))
    }

    /// The selected keys that differ between two anchors, in their order.
    pub(super) fn differences(&self, from: i64, to: i64) -> impl Iterator<Item = Difference> {
        let selected = self.keys.iter().filter(|(key, _)| self.collected.selects(key));
        let both = selected.map(move |(_, versions)| (visible(versions, from), visible(versions, to)));
        both.filter(|(before, after)| before != after)
            .map(|(before, after)| Difference { before: before.cloned(), after: after.cloned() })
    }

    /// Returns the keys that exist at revision `from` and not at the later revision `to`, each as one of its
    /// versions.
    pub(super) fn lost(&self, from: i64, to: i64) -> impl Iterator<Item = &KeyValue> {
        let gone = self.keys.values().filter(move |versions| alive(versions, to).is_none());
        gone.filter_map(move |versions| alive(versions, from))
    }

    /// Whether a key was deleted after a revision.
    pub(super) fn is_deleted_after(&self, key: &[u8], revision: i64) -> bool {
        self.keys
            .get(key)
            .into_iter()
            .flatten()
            .any(|one| one.is_deletion() && one.pair.mod_revision > revision)
    }

    /// Whether a key was written between the full backup and a time.
    pub(super) fn is_written_by(&self, key: &[u8], time: i64) -> bool {
        self.keys.get(key).into_iter().flatten().any(|one| (1..=time).contains(&one.time))
    }

    /// Builds the response that a member would return if it had compacted its history at the full backup. If
    /// values are requested for a key that is not whole, the response has only one version, as if the earlier
    /// ones were compacted.
    pub(super) fn versions(
        &self,
        HistoryRequest { key, with_values, before, .. }: &HistoryRequest,
    ) -> HistoryResponse {
        let all = self.keys.get(key).into_iter().flatten().rev();
        let older = all.filter(|one| *before == 0 || one.pair.mod_revision < *before);
        let known = if *with_values && !self.collected.whole.contains(key) { 1 } else { usize::MAX };
        let versions = older.take(known).map(|one| Version {
            revision: one.pair.mod_revision,
            time: one.time,
            deleted: one.is_deletion(),
            lease: one.pair.lease,
            version: one.pair.version,
            create_revision: one.pair.create_revision,
            value: one.pair.value.clone(),
            size: 0,
        });
        HistoryResponse {
            versions: versions.collect(),
            compact_revision: self.first.revision,
            ..HistoryResponse::default()
        }
    }
}

/// The version of a key that is current at `revision`, among those that are kept. `None` if the key does not
/// exist then.
fn visible(versions: &[Stored], revision: i64) -> Option<&KeyValue> {
    let newest = versions.iter().rfind(|one| one.pair.mod_revision <= revision)?;
    (!newest.is_deletion()).then_some(&newest.pair)
}

/// As [`visible`], for a revision that need not be an anchor. If the version at that revision was dropped,
/// returns a later one.
fn alive(versions: &[Stored], revision: i64) -> Option<&KeyValue> {
    let next =
        versions.iter().find(|one| one.pair.mod_revision > revision).filter(|next| !next.is_deletion());
    visible(versions, revision)
        .or(next.map(|next| &next.pair).filter(|next| next.create_revision <= revision))
}
