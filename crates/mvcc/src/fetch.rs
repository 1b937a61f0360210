//! Reads selected records from the backend, without an allocation for each.

use std::ops::ControlFlow;

use api::etcdserverpb::range_request::SortOrder;
use backend::View;
use bytes::Bytes;

use crate::best::Best;
use crate::chunks::Chunks;
use crate::error::{ReadError, missing_row};
use crate::overlay::Overlay;
use crate::query::{RangeQuery, Records};
use crate::record::{self, Header, Record};
use crate::revision::Revision;
use crate::select::{Pick, Stored};

/// Fetches the records that a selection picked.
pub(crate) struct Fetch<'a> {
    view: View,
    overlay: Option<&'a Overlay>,
}

impl<'a> Fetch<'a> {
    pub(crate) fn new(view: View, overlay: Option<&'a Overlay>) -> Fetch<'a> {
        Fetch { view, overlay }
    }

    /// Sorts records by their values and applies the limit. Returns whether that left any out. With a limit, only about
    /// twice as many records are in memory at a time.
    pub(crate) fn sort_by_value(
        &self,
        query: &RangeQuery,
        stored: &[Stored],
    ) -> Result<(Pick, bool), ReadError> {
        fn value(record: &[u8]) -> &[u8] {
            record::value_of(record).expect("a record of the store is an encoded KeyValue")
        }
        let descend = query.order() == SortOrder::Descend;
        // Records are visited in any order, so their position decides between equal values.
        let mut best = Best::new(query.most(), |a: &(Box<[u8]>, usize), b: &(Box<[u8]>, usize)| {
            let order = value(&a.0).cmp(value(&b.0));
            if descend { order.reverse() } else { order }.then(a.1.cmp(&b.1))
        });
        let mut committed = Vec::with_capacity(stored.len());
        for (place, revision) in stored.iter().map(Stored::revision).enumerate() {
            match self.own(revision) {
                Some(bytes) => best.push((bytes[..].into(), place)),
                None => committed.push((revision, place)),
            }
        }
        self.visit(committed, |place, bytes| best.push((bytes.into(), place)))?;
        let (sorted, more) = best.finish();
        if !query.keys_only {
            return Ok((Pick::Stored(sorted.iter().map(|(_, place)| stored[*place]).collect()), more));
        }
        let mut chunks = Chunks::default();
        let headers = sorted.iter().map(|(record, _)| {
            Record(
                chunks.encode(&Header::parse(record).expect("a record of the store is an encoded KeyValue")),
            )
        });
        Ok((Pick::Records(headers.collect()), more))
    }

    pub(crate) fn fetch(&self, picked: &[Stored]) -> Result<Records, ReadError> {
        if let [one] = picked {
            let one = one.revision();
            // A record that is still in the write buffer is shared, not copied.
            let own = self.own(one);
            let found = if own.is_some() { own } else { self.view.get(&one.to_row_key())? };
            return Ok(vec![Record(found.ok_or_else(|| missing_row(one))?)]);
        }
        let mut records = vec![Record(Bytes::new()); picked.len()];
        let mut stored = Vec::with_capacity(picked.len());
        for (place, revision) in picked.iter().map(Stored::revision).enumerate() {
            match self.own(revision) {
                Some(bytes) => records[place].0 = bytes,
                None => stored.push((revision, place)),
            }
        }
        // Buffered records are copied too: otherwise a client that reads slowly would keep the allocation
        // of each one alive.
        let mut chunks = Chunks::default();
        self.visit(stored, |place, bytes| records[place].0 = chunks.copy(bytes))?;
        Ok(records)
    }

    /// Visits the records at these revisions, in any order, each with the position given beside its revision.
    pub(crate) fn visit(
        &self,
        mut stored: Vec<(Revision, usize)>,
        mut take: impl FnMut(usize, &[u8]),
    ) -> Result<(), ReadError> {
        let mut left = &stored[..];
        if is_dense(stored.iter().map(|(revision, _)| revision.main)) {
            stored.sort_unstable();
            left = self.scan(&stored, &mut take)?;
        }
        for &(revision, place) in left {
            let found = self.view.read(&revision.to_row_key(), |_, bytes| take(place, bytes))?;
            found.ok_or_else(|| missing_row(revision))?;
        }
        Ok(())
    }

    /// Visits the records of ascending revisions with one scan over all rows between them. Stops and returns
    /// the remaining revisions if too many other rows lie in between.
    fn scan<'s>(
        &self,
        stored: &'s [(Revision, usize)],
        take: &mut impl FnMut(usize, &[u8]),
    ) -> Result<&'s [(Revision, usize)], ReadError> {
        let [(first, _), .., (last, _)] = stored else { return Ok(stored) };
        let mut left = stored;
        let mut others = stored.len() * WORTH_OTHERS;
        self.view.for_each_row(first.to_row_key(), last.next().to_row_key(), |key, _, bytes| {
            match left.split_first() {
                Some((&(revision, place), rest)) if revision.to_row_key() == *key => {
                    take(place, bytes);
                    left = rest;
                }
                _ => others = others.saturating_sub(1),
            }
            if left.is_empty() || others == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(left)
    }

    /// The record at a revision that the reading transaction itself wrote.
    fn own(&self, revision: Revision) -> Option<Bytes> {
        let overlay = self.overlay?;
        let base = overlay.changes().first()?.revision.main;
        (revision.main == base).then(|| overlay.changes()[revision.sub as usize].record.clone())
    }
}

/// The number of rows that a scan passes in the time of one lookup.
const WORTH_OTHERS: usize = 4;

/// A scan is never better than lookups for so few rows.
pub(crate) const FEW: usize = 8;

/// Whether one scan over these main revisions is faster than a lookup for each. This is common for keys that
/// were written one after the other.
pub(crate) fn is_dense(mains: impl ExactSizeIterator<Item = i64> + Clone) -> bool {
    let (Some(first), Some(last)) = (mains.clone().min(), mains.clone().max()) else { return false };
    mains.len() > FEW && (last - first) as u64 <= (mains.len() * WORTH_OTHERS) as u64
}
