//! Sorts records by their values, with memory that does not depend on the size of the values.
//!
//! Each pass reads the values of a group of records, and picks one value as the pivot. Of every value it
//! keeps only a short [`Rank`]: the position at which the value first differs from the pivot, and the bytes
//! that follow. Records of equal rank form a group for a later pass. So a long prefix that values share with
//! the pivot is skipped in a single pass.

use std::cmp::Ordering;

use api::etcdserverpb::range_request::SortOrder;
use bytes::Bytes;

use crate::chunks::Chunks;
use crate::error::ReadError;
use crate::fetch::Fetch;
use crate::index::common_length;
use crate::query::RangeQuery;
use crate::record::{self, Header, Record};
use crate::select::{Pick, Stored};

/// The most bytes of a value that a rank holds.
const RANK_BYTES: usize = 23;

/// The sort key of a value relative to a pivot. If two ranks differ, they compare as their values do.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Negative if the value is less than the pivot, 0 if equal, and positive if greater. The longer the
    /// prefix that the value shares with the pivot, the closer to 0.
    distance: i64,
    /// The first bytes of the value after the common prefix, padded with zeros.
    next: [u8; RANK_BYTES],
    /// The number of bytes in `next`, without the padding.
    length: u8,
}

impl Rank {
    fn of(value: &[u8], pivot: &[u8]) -> Rank {
        let common = common_length(value, pivot);
        let side = value.get(common).cmp(&pivot.get(common));
        let rest = &value[common..value.len().min(common + RANK_BYTES)];
        let mut next = [0; RANK_BYTES];
        next[..rest.len()].copy_from_slice(rest);
        Rank { distance: side as i64 * (i64::MAX - common as i64), next, length: rest.len() as u8 }
    }

    /// Whether values of this rank may differ from each other.
    fn is_ambiguous(&self) -> bool {
        usize::from(self.length) == RANK_BYTES
    }
}

fn value(record: &[u8]) -> &[u8] {
    record::value_of(record).expect("a record of the store is an encoded KeyValue")
}

impl Fetch<'_> {
    /// Sorts records by their values and applies the query's limit. Returns the records, and whether the
    /// limit dropped any. Records with equal values keep their order.
    pub(crate) fn sort_by_value(
        &self,
        query: &RangeQuery,
        stored: &[Stored],
    ) -> Result<(Pick, bool), ReadError> {
        let descend = query.order() == SortOrder::Descend;
        let order = |a: &Rank, b: &Rank| -> Ordering { if descend { b.cmp(a) } else { a.cmp(b) } };
        let mut items: Vec<(Rank, Stored)> = stored.iter().map(|&stored| (Rank::default(), stored)).collect();
        // The ranges of `items` whose order is still undecided.
        let mut groups = Vec::from_iter((items.len() > 1).then_some(0..items.len()));
        while let Some(group) = groups.pop() {
            let mut start = group.start;
            let items = &mut items[group];
            // The pivot is the value of the group's middle record.
            let pivot = self.fetch(&[items[items.len() / 2].1])?.remove(0).0;
            let pivot = value(&pivot);
            let group_records: Vec<Stored> = items.iter().map(|item| item.1).collect();
            self.visit_stored(&group_records, |at, record| items[at].0 = Rank::of(value(record), pivot))?;
            items.sort_by(|a, b| order(&a.0, &b.0));
            for equal in items.chunk_by(|a, b| a.0 == b.0) {
                // Records of equal rank need another pass, unless all of them lie beyond the limit.
                if equal.len() > 1 && equal[0].0.is_ambiguous() && start < query.max_records() {
                    groups.push(start..start + equal.len());
                }
                start += equal.len();
            }
        }
        let more = items.len() > query.max_records();
        let sorted: Vec<Stored> = items.iter().take(query.max_records()).map(|item| item.1).collect();
        drop(items);
        // Without `keys_only`, the result only names the records, and the caller reads them later. With
        // `keys_only`, each record's `Header`, which is the record without its value, is copied here.
        if !query.keys_only {
            return Ok((Pick::Stored(sorted.into()), more));
        }
        let mut headers = vec![Record(Bytes::new()); sorted.len()];
        let mut chunks = Chunks::default();
        self.visit_stored(&sorted, |at, record| {
            let header = Header::parse(record).expect("a record of the store is an encoded KeyValue");
            headers[at].0 = chunks.encode(&header);
        })?;
        Ok((Pick::Records(headers), more))
    }
}
