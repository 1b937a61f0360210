//! Estimates the cost of a query from the sums in the index, before it runs.

use api::etcdserverpb::range_request::SortTarget;
use api::key_range::KeyRange;

use crate::query::RangeQuery;
use crate::select::{Source, Stored};
use crate::store::Store;

/// The most keys that a walk may visit per live key. A walk skips leaves that have only deleted keys, so in
/// the worst case it visits a full leaf for each live key.
const KEYS_PER_LEAF: usize = 64;

/// The assumed size of a key that is being sorted or listed without its value, in bytes. The index's sums do
/// not include the lengths of keys.
const KEY_BYTES: usize = 160;

/// An upper estimate of the resources that a query needs, if the range does not change before the query runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The keys that are visited in the index.
    pub keys: usize,
    /// The bytes of memory for finding the records and listing them.
    pub memory: usize,
    /// The length of the records together, in bytes, if they are of average length.
    pub bytes: usize,
    /// The average length of a record, in bytes.
    pub record: usize,
}

impl std::iter::Sum for Cost {
    fn sum<I: Iterator<Item = Cost>>(costs: I) -> Cost {
        costs.fold(Cost::default(), |sum, cost| Cost {
            keys: sum.keys.saturating_add(cost.keys),
            memory: sum.memory.saturating_add(cost.memory),
            bytes: sum.bytes.saturating_add(cost.bytes),
            record: sum.record.max(cost.record),
        })
    }
}

impl Store {
    /// Estimates a query. This visits the nodes of the index at both ends of the range; a single key costs
    /// nothing.
    pub fn cost(&self, query: &RangeQuery) -> Cost {
        self.cost_of(query, None)
    }

    /// As [`cost`](Self::cost), for the exact number of keys that match. Counting them may take as long as
    /// the query.
    pub fn counted_cost(&self, query: &RangeQuery) -> Cost {
        let (index, current) = {
            let state = self.shared.state.read();
            (state.index.clone(), state.current)
        };
        let at = if (1..current).contains(&query.revision) { query.revision } else { current };
        self.cost_of(query, Some(Source::new(&index, current, at, None).count_matching(query)))
    }

    fn cost_of(&self, query: &RangeQuery, matching: Option<usize>) -> Cost {
        if matches!(query.range, KeyRange::Key(_) | KeyRange::Empty) {
            return Cost::default();
        }
        // While a commit is in progress, the index may already have versions of the next revision, so even
        // the current revision counts as past.
        let (sizes, is_past) = {
            let state = self.shared.state.read();
            (
                state.index.sizes(&query.range),
                state.is_committing || (1..state.current).contains(&query.revision),
            )
        };
        let live = sizes.keys as usize;
        let versions = sizes.versions as usize;
        let record = (sizes.version_bytes / sizes.versions.max(1)) as usize;
        // A count at a past revision visits every node that has changed since then, in the worst case all
        // nodes.
        let counted = if is_past { versions } else { 0 };
        if query.count_only {
            return Cost { keys: counted, ..Cost::default() };
        }
        let existing = matching.unwrap_or(if is_past { versions } else { live });
        // `examined` is the number of keys that are considered for the result, and `walked` adds the deleted
        // keys between them. `listed` records are returned. A sort with a limit buffers up to twice as many,
        // which is `sorted`.
        let examined = query.keys_to_visit().min(existing);
        let walked = examined.saturating_mul(KEYS_PER_LEAF).min(examined + versions - live);
        let listed = query.max_records().min(existing);
        let sorted = listed.saturating_mul(2).min(existing);
        // `read` is the time for reading values, expressed as a number of visited keys.
        let (read, memory) = if query.target() == SortTarget::Value {
            // Reading a KiB takes about as long as visiting ten keys.
            (existing * (1 + record / 100), existing * KEY_BYTES + 2 * record)
        } else if query.keys_only || query.target() != SortTarget::Key {
            (0, sorted * KEY_BYTES)
        } else {
            (0, listed * size_of::<Stored>())
        };
        let bytes = listed * if query.keys_only { KEY_BYTES } else { record };
        Cost { keys: counted.max(walked) + read, memory, bytes, record }
    }
}
