//! Caches the `count` of paginated range requests.
//!
//! Each page reports the number of keys from its first key to the end of the range, at the revision of the
//! first page. Counting at a past revision visits every node of the index that has changed since, so under
//! concurrent writes the cost of a paginated list would be quadratic in its length. But a count at a past
//! revision never changes. So a page's count is derived from the previous page's count, by counting only the
//! keys between the starts of the two pages.

use std::collections::VecDeque;

use api::key_range::KeyRange;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::index::Index;

/// How many paginated lists are cached at once.
const MAX_CACHED_LISTS: usize = 64;

/// A page is not cached if the start or the end of its range has more bytes than this.
const MAX_KEY_BYTES: usize = 8 << 10;

/// The last page of each recent list, the newest first.
#[derive(Default)]
pub(crate) struct PageCounts(Mutex<VecDeque<Page>>);

#[derive(Clone, PartialEq)]
struct Page {
    /// The revision at which the page was read.
    at: i64,
    start: Bytes,
    /// None for a range without an end.
    end: Option<Bytes>,
    /// The number of keys from `start` to `end`.
    count: u64,
}

impl PageCounts {
    /// The number of keys in all of `range` at the revision `at`, which must be completely written and not
    /// compacted. `limit` is the request's page size, which only decides which cached page is replaced.
    pub(crate) fn count(&self, index: &Index, range: &KeyRange, at: i64, limit: usize) -> u64 {
        let count = |range: &KeyRange| index.count(range, at, usize::MAX).expect("there is no budget");
        let (start, end) = match range {
            KeyRange::Range { start, end } if end.len() <= MAX_KEY_BYTES => (start, Some(end)),
            KeyRange::From(start) => (start, None),
            _ => return count(range),
        };
        let nearest_page = self.nearest(at, start, end);
        // `distance` is the number of keys between the starts of the cached page and of this page.
        let (total, distance) = match &nearest_page {
            Some(nearest_page) if nearest_page.start <= start => {
                let passed = count(&KeyRange::range(nearest_page.start.clone(), start.clone()));
                (nearest_page.count - passed, passed)
            }
            Some(nearest_page) => {
                let before = count(&KeyRange::range(start.clone(), nearest_page.start.clone()));
                (nearest_page.count + before, before)
            }
            None => (count(range), 0),
        };
        if start.len() <= MAX_KEY_BYTES {
            // The keys are copied, because they are slices of the request and would keep all of it in memory.
            let start = Bytes::copy_from_slice(start);
            let end = end.map(|end| Bytes::copy_from_slice(end));
            // A cached page is replaced only if this page continues it. A page more than `limit` keys away
            // belongs to another client.
            let continued = nearest_page.filter(|_| distance <= limit as u64);
            let mut pages = self.0.lock();
            pages.retain(|page| Some(page) != continued.as_ref());
            pages.truncate(MAX_CACHED_LISTS - 1);
            pages.push_front(Page { at, start, end, count: total });
        }
        total
    }

    /// Among the cached pages with the same revision and range end, returns the one that starts closest to
    /// `start` without starting after it. If all start after `start`, returns the one with the lowest start.
    fn nearest(&self, at: i64, start: &Bytes, end: Option<&Bytes>) -> Option<Page> {
        let pages = self.0.lock();
        let same = pages.iter().filter(|page| page.at == at && page.end.as_ref() == end);
        let before = same.clone().filter(|page| page.start <= start).max_by_key(|page| &page.start);
        before.or_else(|| same.min_by_key(|page| &page.start)).cloned()
    }
}
