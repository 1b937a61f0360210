//! The keys that differ between two revisions.
//!
//! The index alone tells which these are, and its nodes in which nothing has changed since are passed over. Records are read
//! only of keys that differ. Each call answers for a part of the range and keeps nothing for the next one: what was visible at
//! a revision stays so until a compaction passes it, which the next call notices.

use std::ops::ControlFlow;

use api::key_range::KeyRange;
use bytes::Bytes;

use crate::chunks::Chunks;
use crate::error::ReadError;
use crate::fetch::Fetch;
use crate::history::Version;
use crate::hot::HotRecords;
use crate::record::{Header, Record};
use crate::select::Stored;
use crate::store::Store;

/// A question for what differs.
#[derive(Clone, Debug)]
pub struct DifferencesQuery {
    /// The keys in question.
    pub range: KeyRange,
    /// The revision of [`Difference::before`]. It may be the later one.
    pub from: i64,
    /// The revision of [`Difference::after`].
    pub to: i64,
    /// Leaves out the values.
    pub keys_only: bool,
    /// About how many bytes of records an answer has.
    pub bytes: usize,
}

/// A key that differs. It did not exist where there is no record.
#[derive(Clone, Debug)]
pub struct Difference {
    /// Its record at the first revision.
    pub before: Option<Record>,
    /// Its record at the second revision.
    pub after: Option<Record>,
}

/// A part of the answer to a [`DifferencesQuery`].
#[derive(Clone, Debug)]
pub struct Differences {
    /// The keys that differ, in their order.
    pub found: Vec<Difference>,
    /// Where the next part begins; none after the last.
    pub next: Option<Bytes>,
}

/// The most keys that one call looks at, however few of them differ.
const KEYS_PER_CALL: usize = 100_000;

/// What a key without its value counts at least.
const MIN_BYTES: usize = 64;

impl Store {
    /// Finds the first keys that differ.
    ///
    /// # Errors
    /// [`ReadError::Future`] and [`ReadError::Compacted`] if one of the revisions cannot be read; [`ReadError::Storage`] when the
    /// backend fails.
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
        let (mut found, mut next) = (VersionPair::default(), None);
        let mut visited = 0;
        index.walk_changed(&query.range, query.from.min(query.to), |key, history| {
            visited += 1;
            if found.bytes >= query.bytes || visited > KEYS_PER_CALL {
                next = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            let (before, after) = (history.visible(query.from), history.visible(query.to));
            if before.map(Version::revision) != after.map(Version::revision) {
                found.add(key, [before, after], query.keys_only);
            }
            ControlFlow::Continue(())
        });
        // The snapshot would make writes copy nodes while records are read.
        drop(index);
        Ok(Differences { found: found.read(&Fetch::new(view, None, &HotRecords::default()))?, next })
    }
}

/// The versions before and after, of which records may still have to be read.
#[derive(Default)]
struct VersionPair {
    pairs: Vec<[Option<Side>; 2]>,
    stored: Vec<Stored>,
    chunks: Chunks,
    bytes: usize,
}

enum Side {
    Record(Record),
    /// The next of the stored ones.
    Stored,
}

impl VersionPair {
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
        self.bytes += MIN_BYTES;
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
