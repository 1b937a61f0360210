//! Selects the versions that match a query, using only the index.
//!
//! A selection can have a *budget* of keys to visit, and gives up if it exceeds that. The caller first tries
//! a small budget under the store's lock, and repeats a longer selection on a snapshot of the index.

use std::ops::ControlFlow;

use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::key_range::KeyRange;
use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use crate::chunks::Chunks;
use crate::event::Event;
use crate::history::Version;
use crate::index::{Direction, Index};
use crate::key_list::{KeyList, STRIDE};
use crate::overlay::Overlay;
use crate::query::{RangeQuery, Records};
use crate::record::{self, Header, Record};
use crate::revision::Revision;
use crate::top_k::TopK;

/// The keys at one revision. If a write transaction is the reader, `overlay` has its own changes, which are
/// not in the index yet.
pub(crate) struct Source<'a> {
    index: &'a Index,
    overlay: Option<&'a Overlay>,
    /// The revision at which the keys are read.
    at: i64,
}

/// A selection's budget is in keys, but the budget of [`Index::count`] is in visited nodes. One node is
/// charged as this many keys.
const KEYS_PER_NODE: usize = 8;

/// A keys-only result is copied up to this many bytes. A longer result becomes a [`KeyList`].
const COPIED_BYTES: usize = 128 << 10;

/// The result of a query before its records are read.
pub(crate) struct Selection {
    /// The number of keys in the range, before filters and limit.
    pub(crate) count: i64,
    /// Whether the limit has left records out. With `by_value`, this is determined only after the records are
    /// sorted.
    pub(crate) more: bool,
    /// Whether the picked records are still to be sorted by value, and then limited.
    pub(crate) by_value: bool,
    pub(crate) pick: Pick,
}

/// The selected records, by where they must be read from.
pub(crate) enum Pick {
    /// Records that need nothing from the backend.
    Records(Records),
    /// Records to be read from the backend, in this order.
    Stored(StoredList),
    /// Records without values, to be read from the index.
    Keys(Box<KeyList>),
}

/// The records to read from the backend. The list of a single key needs no allocation.
pub(crate) type StoredList = SmallVec<[Stored; 1]>;

/// The revision and the length of a stored record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    main: i64,
    sub: u32,
    pub(crate) length: u32,
}

impl Stored {
    pub(crate) fn of(version: &Version) -> Stored {
        Stored { main: version.main, sub: version.sub, length: version.length }
    }

    pub(crate) fn revision(&self) -> Revision {
        Revision::new(self.main, self.sub.into())
    }
}

impl<'a> Source<'a> {
    /// The keys at revision `at`; `current` is the revision of the index together with the overlay.
    pub(crate) fn new(index: &'a Index, current: i64, at: i64, overlay: Option<&'a Overlay>) -> Source<'a> {
        // All changes of a transaction are at `current`, so a read of an earlier revision does not see them.
        let overlay = overlay.filter(|overlay| at == current && !overlay.is_empty());
        Source { index, overlay, at }
    }

    /// The keys at revision `current`.
    pub(crate) fn latest(index: &'a Index, current: i64, overlay: Option<&'a Overlay>) -> Source<'a> {
        Source::new(index, current, current, overlay)
    }

    /// Visits the keys that exist, in order, each with its visible version.
    pub(crate) fn visit(&self, range: &KeyRange, mut visit: impl FnMut(&[u8], &Version) -> ControlFlow<()>) {
        _ = self.visit_bounded(range, Direction::Ascending, usize::MAX, &mut visit);
    }

    /// As [`visit`](Self::visit), but stops after `budget` keys, deleted ones included, and returns false
    /// then.
    fn visit_bounded(
        &self,
        range: &KeyRange,
        direction: Direction,
        budget: usize,
        visit: &mut impl FnMut(&[u8], &Version) -> ControlFlow<()>,
    ) -> bool {
        let own_changes = self.overlay.map(|overlay| overlay.latest_in(range)).unwrap_or_default();
        let mut own_changes = direction.order(own_changes.into_iter());
        // The closure merges the transaction's changes into the walk. It visits those up to `key` (all that
        // are left for `None`), and returns whether one of them replaces `key` itself.
        let mut next_own = own_changes.next();
        let mut visit_own_changes_up_to = |key: Option<&[u8]>,
                                           visit: &mut dyn FnMut(&[u8], &Version) -> ControlFlow<()>|
         -> ControlFlow<(), bool> {
            while let Some(event) =
                next_own.filter(|event| key.is_none_or(|key| !direction.is_after(&event.key, key)))
            {
                next_own = own_changes.next();
                if !event.tombstone {
                    visit(&event.key, &event.version())?;
                }
                if key.is_some_and(|key| event.key == key) {
                    return ControlFlow::Continue(true);
                }
            }
            ControlFlow::Continue(false)
        };
        let mut visited = 0;
        let mut was_stopped = false;
        self.index.walk_existing(range, self.at, direction, |key, history| {
            visited += 1;
            if visited > budget {
                return ControlFlow::Break(());
            }
            let mut step = || {
                // The transaction's own change or deletion of the key hides the version in the index.
                let hidden = visit_own_changes_up_to(Some(key), visit)?
                    || self.overlay.is_some_and(|overlay| overlay.packed_deletion(key).is_some());
                match history.visible(self.at) {
                    Some(version) if !hidden => visit(key, version),
                    _ => ControlFlow::Continue(()),
                }
            };
            let flow = step();
            was_stopped |= flow.is_break();
            flow
        });
        if visited > budget {
            return false;
        }
        if !was_stopped {
            _ = visit_own_changes_up_to(None, visit);
        }
        true
    }

    /// The number of keys that exist in the range; `None` if this takes visiting more than `budget` keys.
    fn count(&self, range: &KeyRange, budget: usize) -> Option<i64> {
        // Normally the index's count is corrected by the transaction's own changes, from
        // `Overlay::latest_in`. That list omits packed deletions, so if there are any, the keys are walked
        // instead.
        if self.overlay.is_some_and(|overlay| overlay.changes().has_packed()) {
            let mut count = 0;
            let mut visit = |_: &[u8], _: &Version| {
                count += 1;
                ControlFlow::Continue(())
            };
            return self.visit_bounded(range, Direction::Ascending, budget, &mut visit).then_some(count);
        }
        let base = self.index.count(range, self.at, budget / KEYS_PER_NODE)? as i64;
        let own_changes = self.overlay.map(|overlay| overlay.latest_in(range)).unwrap_or_default();
        let change = |event: &&Event| {
            let was = self.index.get(&event.key).is_some_and(|history| history.is_live());
            i64::from(!event.tombstone) - i64::from(was)
        };
        Some(base + own_changes.iter().map(change).sum::<i64>())
    }

    /// The number of keys that exist in the range of a query and pass its filters.
    pub(crate) fn count_matching(&self, query: &RangeQuery) -> usize {
        if !query.has_filters() {
            return self.count(&query.range, usize::MAX).map_or(0, |count| count as usize);
        }
        let mut count = 0;
        self.visit(&query.range, |_, version| {
            count += usize::from(passes(query, version));
            ControlFlow::Continue(())
        });
        count
    }

    /// Selects the result of a query; `None` if that requires visiting more than `budget` keys.
    pub(crate) fn select(&self, query: &RangeQuery, budget: usize) -> Option<Selection> {
        if let KeyRange::Key(key) = &query.range {
            return Some(self.select_one(query, key));
        }
        self.select_counted(query, self.count(&query.range, budget)?, budget)
    }

    /// Like [`select`](Self::select), for a range that is known to have `count` keys.
    pub(crate) fn select_counted(&self, query: &RangeQuery, count: i64, budget: usize) -> Option<Selection> {
        if query.count_only || count == 0 {
            return Some(Selection { count, more: false, by_value: false, pick: Pick::Records(Vec::new()) });
        }
        let max_visited = query.keys_to_visit();
        if (count as u64).min(max_visited as u64) > budget as u64 {
            return None;
        }
        let by_value = query.target() == SortTarget::Value;
        let (pick, more) = if by_value {
            self.in_key_order(query, KeyOrder { limit: usize::MAX, ..KeyOrder::default() }, budget)?
        } else if query.target() == SortTarget::Key {
            // A `KeyList` can only walk the index in ascending order, and does not see a transaction's own
            // changes. In all other cases the keys are copied, however many they are.
            let max_copied_bytes =
                if self.overlay.is_none() && query.is_key_order() { COPIED_BYTES } else { usize::MAX };
            let picker = KeyOrder {
                keys_only: query.keys_only,
                limit: query.max_records(),
                max_copied_bytes,
                ..KeyOrder::default()
            };
            self.in_key_order(query, picker, budget)?
        } else {
            self.sorted(query, budget)?
        };
        Some(Selection { count, more, by_value, pick })
    }

    /// Selects a single key.
    fn select_one(&self, query: &RangeQuery, key: &[u8]) -> Selection {
        let found = match self.overlay.and_then(|overlay| overlay.latest(key)) {
            Some(event) => Some(event.version()).filter(|version| !version.is_tombstone()),
            None => self.index.get(key).and_then(|history| history.visible(self.at)).copied(),
        };
        let pick = match found {
            Some(version) if !query.count_only && passes(query, &version) => match query.keys_only {
                true => Pick::Records(vec![key_record(&mut Chunks::default(), key, &version)]),
                false => Pick::Stored(smallvec![Stored::of(&version)]),
            },
            _ => Pick::Records(Vec::new()),
        };
        Selection { count: i64::from(found.is_some()), more: false, by_value: false, pick }
    }

    /// Selects records in the order of their keys. Returns them, and whether the limit has left some out.
    fn in_key_order(&self, query: &RangeQuery, mut picker: KeyOrder, budget: usize) -> Option<(Pick, bool)> {
        let done =
            self.visit_bounded(&query.range, query.direction(), budget, &mut |key, version| match passes(
                query, version,
            ) {
                true => picker.take(key, version),
                false => ControlFlow::Continue(()),
            });
        done.then(|| picker.finish(self, query))
    }

    /// Selects records sorted by their version, create revision or mod revision.
    fn sorted(&self, query: &RangeQuery, budget: usize) -> Option<(Pick, bool)> {
        let sign = if query.order() == SortOrder::Descend { -1 } else { 1 };
        let mut top_k = TopK::new(query.max_records(), |a: &Ranked, b: &Ranked| a.rank.cmp(&b.rank));
        let done = self.visit_bounded(&query.range, query.direction(), budget, &mut |key, version| {
            if passes(query, version) {
                let number = match query.target() {
                    SortTarget::Key | SortTarget::Value => unreachable!("these are selected in key order"),
                    SortTarget::Version => version.version,
                    SortTarget::Create => version.create,
                    SortTarget::Mod => version.main,
                };
                let key = if query.keys_only { key.into() } else { Box::default() };
                top_k.push(Ranked { rank: sign * number, version: *version, key });
            }
            ControlFlow::Continue(())
        });
        let (items, more) = done.then(|| top_k.finish())?;
        let mut chunks = Chunks::default();
        let pick = match query.keys_only {
            true => Pick::Records(
                items.iter().map(|item| key_record(&mut chunks, &item.key, &item.version)).collect(),
            ),
            false => Pick::Stored(items.iter().map(|item| Stored::of(&item.version)).collect()),
        };
        Some((pick, more))
    }
}

/// Whether a version passes the query's filters on the mod revision and the create revision.
pub(crate) fn passes(query: &RangeQuery, version: &Version) -> bool {
    let within = |at: i64, min: i64, max: i64| (min == 0 || at >= min) && (max == 0 || at <= max);
    within(version.main, query.min_mod_revision, query.max_mod_revision)
        && within(version.create, query.min_create_revision, query.max_create_revision)
}

/// Collects versions in key order up to the limit.
#[derive(Default)]
struct KeyOrder {
    keys_only: bool,
    limit: usize,
    stored: Vec<Stored>,
    records: Records,
    chunks: Chunks,
    /// The total length of the keys-only records so far. They are copied into `records` only while it is at
    /// most `max_copied_bytes`.
    bytes: usize,
    max_copied_bytes: usize,
    /// The length of each keys-only record, in case the result becomes a [`KeyList`].
    lengths: Vec<u32>,
    /// Every [`STRIDE`]th key, at which the reads of a [`KeyList`] can start.
    starts: Vec<Bytes>,
    more: bool,
}

impl KeyOrder {
    fn take(&mut self, key: &[u8], version: &Version) -> ControlFlow<()> {
        if self.stored.len() + self.lengths.len() == self.limit {
            self.more = true;
            return ControlFlow::Break(());
        }
        if self.keys_only {
            if self.lengths.len().is_multiple_of(STRIDE) {
                self.starts.push(Bytes::copy_from_slice(key));
            }
            let length = record::encoded_len(&header(key, version), &[]);
            self.lengths.push(length as u32);
            self.bytes += length;
            if self.bytes <= self.max_copied_bytes {
                self.records.push(key_record(&mut self.chunks, key, version));
            }
        } else {
            self.stored.push(Stored::of(version));
        }
        ControlFlow::Continue(())
    }

    fn finish(self, source: &Source<'_>, query: &RangeQuery) -> (Pick, bool) {
        let pick = if !self.keys_only {
            Pick::Stored(self.stored.into())
        } else if self.bytes <= self.max_copied_bytes {
            Pick::Records(self.records)
        } else {
            let index = source.index.clone();
            let at = source.at;
            let query = query.clone();
            Pick::Keys(Box::new(KeyList { index, at, query, lengths: self.lengths, starts: self.starts }))
        };
        (pick, self.more)
    }
}

/// A version to be sorted, with its key if the response has no values.
struct Ranked {
    rank: i64,
    version: Version,
    key: Box<[u8]>,
}

/// A record without its value.
pub(crate) fn key_record(chunks: &mut Chunks, key: &[u8], version: &Version) -> Record {
    Record(chunks.encode(&header(key, version)))
}

fn header<'a>(key: &'a [u8], version: &Version) -> Header<'a> {
    Header {
        key,
        create_revision: version.create,
        mod_revision: version.main,
        version: version.version,
        lease: version.lease,
    }
}
