//! The keys that differ between two revisions.
//!
//! The index alone determines which keys differ, and the walk skips nodes that have not changed since the
//! earlier revision. Only the records of differing keys are read. Each call returns one page and keeps no
//! state: what was visible at a revision stays visible until a compaction passes it, and then the next call
//! fails.

use std::ops::ControlFlow;

use api::key_range::KeyRange;
use bytes::Bytes;

use crate::chunks::Chunks;
use crate::error::ReadError;
use crate::fetch::Fetch;
use crate::history::Version;
use crate::record::{Header, Record};
use crate::record_cache::RecordCache;
use crate::select::Stored;
use crate::store::Store;

/// A query for the keys that differ between two revisions.
#[derive(Clone, Debug)]
pub struct DifferencesQuery {
    /// The keys to compare.
    pub range: KeyRange,
    /// The revision of [`Difference::before`]. It may be greater than `to`.
    pub from: i64,
    /// The revision of [`Difference::after`].
    pub to: i64,
    /// Leaves out the values.
    pub keys_only: bool,
    /// The approximate limit for the records of one page, in bytes.
    pub bytes: usize,
}

/// A key that differs. A missing record means that the key did not exist at that revision.
#[derive(Clone, Debug)]
pub struct Difference {
    /// The key's record at [`DifferencesQuery::from`].
    pub before: Option<Record>,
    /// The key's record at [`DifferencesQuery::to`].
    pub after: Option<Record>,
}

/// One page of the result of a [`DifferencesQuery`].
#[derive(Clone, Debug)]
pub struct Differences {
    /// The keys that differ, in their order.
    pub found: Vec<Difference>,
    /// The key at which the next page begins; `None` on the last page.
    pub next: Option<Bytes>,
}

/// The most keys that one call examines, however few of them differ.
const KEYS_PER_CALL: usize = 100_000;

/// The overhead that each differing key adds to the size of a page, in bytes.
const OVERHEAD_BYTES: usize = 64;

impl Store {
    /// Returns the first page of differing keys in the query's range.
    ///
    /// # Errors
    /// [`ReadError::Future`] and [`ReadError::Compacted`] if one of the revisions cannot be read;
    /// [`ReadError::Storage`] when the backend fails.
    pub fn differences(&self, query: &DifferencesQuery) -> Result<Differences, ReadError> {
        let (index, view) = {
            let state = self.shared.state.read();
            if query.from.max(query.to) > state.current {
                return Err(ReadError::Future { current_revision: state.current });
            }
            if query.from.min(query.to) < state.compact {
                return Err(ReadError::Compacted { compact_revision: state.compact });
            }
            (state.index.clone(), self.shared.backend.view()?)
        };
        let mut found = DifferingVersions::default();
        let mut next = None;
        let mut visited = 0;
        index.walk_changed(&query.range, query.from.min(query.to), |key, history| {
            visited += 1;
            if found.bytes >= query.bytes || visited > KEYS_PER_CALL {
                next = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            let before = history.visible(query.from);
            let after = history.visible(query.to);
            if before.map(Version::revision) != after.map(Version::revision) {
                found.add(key, [before, after], query.keys_only);
            }
            ControlFlow::Continue(())
        });
        // The snapshot of the index is dropped before the records are read, because writes must copy the
        // index's nodes while it exists.
        drop(index);
        Ok(Differences { found: found.read(&Fetch::new(view, None, &RecordCache::default()))?, next })
    }
}

/// Collects the old and the new version of each differing key. The records that are needed from the backend
/// are read together at the end.
#[derive(Default)]
struct DifferingVersions {
    pairs: Vec<[Option<Side>; 2]>,
    stored: Vec<Stored>,
    chunks: Chunks,
    bytes: usize,
}

/// One of the two versions of a differing key: the one at `from`, or the one at `to`.
enum Side {
    /// The record without its value, built from the index for `keys_only`.
    Record(Record),
    /// The record must be read from the backend. These sides occur in the order of
    /// [`DifferingVersions::stored`].
    Stored,
}

impl DifferingVersions {
    fn add(&mut self, key: &[u8], versions: [Option<&Version>; 2], keys_only: bool) {
        let pair = versions.map(|version| {
            let version = version?;
            if !keys_only {
                self.bytes += version.length as usize;
                self.stored.push(Stored::of(version));
                return Some(Side::Stored);
            }
            self.bytes += key.len();
            let header = Header {
                key,
                create_revision: version.create,
                mod_revision: version.main,
                version: version.version,
                lease: version.lease,
            };
            Some(Side::Record(Record(self.chunks.encode(&header))))
        });
        self.bytes += OVERHEAD_BYTES;
        self.pairs.push(pair);
    }

    fn read(self, fetch: &Fetch<'_>) -> Result<Vec<Difference>, ReadError> {
        let mut stored = match self.stored.is_empty() {
            true => Vec::new(),
            false => fetch.fetch(&self.stored)?,
        }
        .into_iter();
        let mut record = |side: Option<Side>| match side? {
            Side::Record(record) => Some(record),
            Side::Stored => stored.next(),
        };
        let pairs = self.pairs.into_iter();
        Ok(pairs.map(|[before, after]| Difference { before: record(before), after: record(after) }).collect())
    }
}
