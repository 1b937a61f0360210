//! The history of some keys, as a replay of the backups collects it. No compaction in the backups shortens it.
//!
//! A day has far more versions than an undo needs. It compares the states of a few revisions, called *anchors* here: `--to`, `--seen`,
//! and the revision before each write to the selected container, since one of those begins its deletion. So a version is dropped once
//! it is replaced, unless it was current at an anchor. Deletions stay, and so does the fact that an update followed an anchor. Only
//! the few *whole* keys keep all versions.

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

/// What is collected.
#[derive(Clone)]
pub(super) struct Watched {
    pub(super) scope: Scope,
    range: KeyRange,
    pub(super) container: Option<Container>,
    /// The keys that keep all versions.
    pub(super) whole: BTreeSet<Bytes>,
    /// Those of `--to` and `--seen`.
    pub(super) anchors: Vec<i64>,
}

impl Watched {
    pub(super) fn of(scope: &Scope) -> Watched {
        let ((key, range_end), container) = (scope.range(), scope.container());
        let mut whole = BTreeSet::from_iter(scope.is_exact.then(|| key.clone()));
        if let Some(container) = &container {
            let accounts = [container, &Container::namespace(&container.root, "default")]
                .map(Container::default_account);
            whole.extend(accounts.into_iter().flatten().chain([container.key()]).map(Bytes::from));
        }
        Watched {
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

    /// Whether a key is collected. All objects of a container show when its deletion began, and the other Namespaces show whether
    /// the cluster had this history. A container that is selected by its key must not come back without its objects.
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

/// A version. That of a deletion has the number 0.
struct Stored {
    pair: KeyValue,
    /// 0 if it is older than the full backup.
    time: i64,
}

impl Stored {
    fn is_deletion(&self) -> bool {
        self.pair.version == 0
    }
}

pub(super) struct Past {
    pub(super) watched: Watched,
    /// The versions of each key, the oldest first.
    keys: BTreeMap<Bytes, Vec<Stored>>,
    /// The revisions that deleted one of these keys together with any other.
    pub(super) bulk: BTreeSet<i64>,
    /// The state of the full backup.
    pub(super) first: Moment,
    /// The newest revision.
    pub(super) last: i64,
    /// The newest anchor before that revision.
    anchor: i64,
}

impl Observer for Past {
    fn begin(&mut self, state: &Shared) -> Result<(), Error> {
        let all = state
            .store
            .range(&RangeQuery::new(KeyRange::all()))
            .map_err(|error| Error::Local(error.to_string()))?;
        let pairs = all.records.iter().map(Record::decode).filter(|pair| self.watched.has(&pair.key));
        self.keys =
            pairs.map(|pair| (Bytes::copy_from_slice(&pair.key), vec![Stored { pair, time: 0 }])).collect();
        Ok(())
    }

    fn written(
        &mut self,
        _: &Store,
        Written { revision, events, time, .. }: Written<'_>,
    ) -> Result<(), Error> {
        let watched = Vec::from_iter(events.iter().filter(|event| self.watched.has(&event.key)));
        let container = self.watched.container.as_ref();
        let is_of_container = watched.iter().any(|event| container.is_some_and(|one| one.key() == event.key));
        if is_of_container || self.watched.anchors.contains(&self.last) {
            self.anchor = self.last;
        }
        self.last = revision;
        if watched.iter().any(|event| event.tombstone)
            && events.iter().filter(|one| one.tombstone).nth(1).is_some()
        {
            self.bulk.insert(revision);
        }
        for event in watched {
            let key = Bytes::copy_from_slice(&event.key);
            let pair = match event.tombstone {
                true => KeyValue { mod_revision: revision, ..KeyValue::default() },
                false => Record(event.record.clone()).decode(),
            };
            let is_whole = self.watched.whole.contains(&key);
            let versions = self.keys.entry(key.clone()).or_default();
            let is_needless =
                |old: &mut Stored| !is_whole && !old.is_deletion() && old.pair.mod_revision > self.anchor;
            if let Some(old) = versions.pop_if(is_needless).filter(|_| event.tombstone) {
                versions.push(Stored { pair: KeyValue { key, value: Bytes::new(), ..old.pair }, ..old });
            }
            versions.push(Stored { pair, time });
        }
        Ok(())
    }
}

impl Past {
    /// An empty one, for a replay that begins with this full backup.
    pub(super) fn new(watched: Watched, first: Moment) -> Past {
        Past { watched, keys: BTreeMap::new(), bulk: BTreeSet::new(), first, last: first.revision, anchor: 0 }
    }

    /// What a key was at an anchor, at the last revision, or at any if it is whole.
    pub(super) fn at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        visible(self.keys.get(key)?, revision)
    }

    /// The keys that exist at an anchor, in their order.
    pub(super) fn pairs(&self, revision: i64) -> impl Iterator<Item = &KeyValue> {
        self.keys.values().filter_map(move |versions| visible(versions, revision))
    }

    /// The selected keys that differ between two anchors, in their order.
    pub(super) fn differences(&self, from: i64, to: i64) -> impl Iterator<Item = Difference> {
        let selected = self.keys.iter().filter(|(key, _)| self.watched.selects(key));
        let both = selected.map(move |(_, versions)| (visible(versions, from), visible(versions, to)));
        both.filter(|(before, after)| before != after)
            .map(|(before, after)| Difference { before: before.cloned(), after: after.cloned() })
    }

    /// A version of each key that exists at one revision and not at a later one.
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

    /// The response that a member would give if it had compacted its history at the full backup. Of a key that is not whole, it has
    /// only one value, as if the earlier versions were compacted.
    pub(super) fn versions(
        &self,
        HistoryRequest { key, with_values, before, .. }: &HistoryRequest,
    ) -> HistoryResponse {
        let all = self.keys.get(key).into_iter().flatten().rev();
        let older = all.filter(|one| *before == 0 || one.pair.mod_revision < *before);
        let known = if *with_values && !self.watched.whole.contains(key) { 1 } else { usize::MAX };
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

fn visible(versions: &[Stored], revision: i64) -> Option<&KeyValue> {
    let newest = versions.iter().rfind(|one| one.pair.mod_revision <= revision)?;
    (!newest.is_deletion()).then_some(&newest.pair)
}

/// As [`visible`] for any revision. If that version was dropped, it is a later one.
fn alive(versions: &[Stored], revision: i64) -> Option<&KeyValue> {
    let next =
        versions.iter().find(|one| one.pair.mod_revision > revision).filter(|next| !next.is_deletion());
    visible(versions, revision)
        .or(next.map(|next| &next.pair).filter(|next| next.create_revision <= revision))
}
