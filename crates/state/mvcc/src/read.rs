//! Range reads. A read first selects versions in the index, and then fetches their records, at once or on
//! demand.

use std::ops::ControlFlow;
use std::sync::Arc;

use api::key_range::KeyRange;

use crate::error::ReadError;
use crate::history::KeyInfo;
use crate::index::Index;
use crate::list::RecordList;
use crate::overlay::Overlay;
use crate::page_counts::PageCounts;
use crate::query::{RangeQuery, RangeResult};
use crate::rows::Rows;
use crate::select::{Pick, Selection, Source};
use crate::store::{Shared, State, Store};

impl Store {
    /// Reads a range at one revision. No lock is held while a long range is walked or its records are read.
    ///
    /// # Errors
    /// [`ReadError::Future`] and [`ReadError::Compacted`] when the requested revision cannot be read;
    /// [`ReadError::Storage`] when the backend fails.
    pub fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadError> {
        self.shared.range(query, None)
    }

    /// Whether `holds` is true for the metadata of every key in a range at a revision. Only the index is
    /// read.
    ///
    /// # Errors
    /// When the revision cannot be read.
    pub fn all_keys(
        &self,
        range: &KeyRange,
        revision: i64,
        holds: impl FnMut(KeyInfo) -> bool,
    ) -> Result<bool, ReadError> {
        self.shared.all_keys(range, revision, None, holds)
    }

    /// Visits the keys of a range that exist now and have a lease. Returns the revision at which they were
    /// read.
    pub fn visit_leased(&self, range: &KeyRange, mut visit: impl FnMut(&[u8], KeyInfo)) -> i64 {
        let (current, index) = {
            let state = self.shared.state.read();
            (state.current, state.index.clone())
        };
        index.walk(range, |key, history| {
            if let Some(latest) = history.visible(current).filter(|latest| latest.lease != 0) {
                visit(key, latest.info());
            }
            ControlFlow::Continue(())
        });
        current
    }

    /// Selects the result of a query in the index, and reads none of its records.
    ///
    /// # Errors
    /// As for [`range`](Self::range).
    pub fn select(&self, query: &RangeQuery) -> Result<Selected, ReadError> {
        self.shared.select(query, None)
    }
}

/// The result of a [`RangeQuery`] before its records are read. The fields are those of a [`RangeResult`].
#[derive(Debug)]
#[allow(missing_docs)]
pub struct Selected {
    pub revision: i64,
    pub records: RecordList,
    pub count: i64,
    pub more: bool,
}

/// A range with at most this many keys is walked under the lock. A snapshot of the index would make the next
/// write copy the nodes on its path, which takes longer than so short a walk.
pub(crate) const MAX_KEYS_UNDER_LOCK: usize = 64;

/// What a read obtains under the lock: the finished selection, or the means to select without the lock.
enum IndexMatches {
    Selection(Selection),
    /// The range was too long to walk under the lock.
    Snapshot(Index, Arc<PageCounts>),
}

impl State {
    /// Returns the current revision as the reader sees it, which is one higher if `overlay` has changes, and
    /// the revision at which a request for `requested` reads.
    fn revisions(&self, requested: i64, overlay: Option<&Overlay>) -> Result<(i64, i64), ReadError> {
        let current = self.current + i64::from(overlay.is_some_and(|overlay| !overlay.is_empty()));
        if requested > current {
            return Err(ReadError::Future { current_revision: current });
        }
        let at = if requested <= 0 { current } else { requested };
        if at < self.compact {
            return Err(ReadError::Compacted { compact_revision: self.compact });
        }
        Ok((current, at))
    }
}

impl Shared {
    /// Executes a query. `overlay` has the uncommitted changes of the reading transaction.
    pub(crate) fn range(
        &self,
        query: &RangeQuery,
        overlay: Option<&Overlay>,
    ) -> Result<RangeResult, ReadError> {
        let (revision, Selection { count, more, pick, .. }, rows) = self.pick(query, overlay)?;
        let records = match pick {
            Pick::Records(records) => records,
            Pick::Keys(keys) => keys.read(0..keys.lengths.len()),
            // The first `fetch` returns a reader of the rows and the overlay; the second reads the records.
            Pick::Stored(stored) => rows.fetch(overlay)?.fetch(&stored)?,
        };
        Ok(RangeResult { revision, records, count, more })
    }

    /// Like [`range`](Self::range), but does not read the records. Records that are in `overlay` can be read
    /// once the transaction has committed.
    pub(crate) fn select(
        &self,
        query: &RangeQuery,
        overlay: Option<&Overlay>,
    ) -> Result<Selected, ReadError> {
        let (revision, Selection { count, more, pick, .. }, rows) = self.pick(query, overlay)?;
        let records = match pick {
            Pick::Records(records) => records.into(),
            Pick::Keys(keys) => RecordList::keys(keys),
            Pick::Stored(stored) => RecordList::stored(stored, rows),
        };
        Ok(Selected { revision, records, count, more })
    }

    /// Returns the current revision, the versions that match a query, and the handle to their rows. All are
    /// obtained under one lock, so a later compaction changes none of them.
    fn pick(
        &self,
        query: &RangeQuery,
        overlay: Option<&Overlay>,
    ) -> Result<(i64, Selection, Rows), ReadError> {
        let state = self.state.read();
        let (current, at) = state.revisions(query.revision, overlay)?;
        // The second argument of `select` is its *budget*: it returns `None` if it would have to visit more
        // keys.
        let found = match Source::new(&state.index, current, at, overlay).select(query, MAX_KEYS_UNDER_LOCK) {
            Some(selection) => IndexMatches::Selection(selection),
            None => IndexMatches::Snapshot(state.index.clone(), Arc::clone(&state.page_counts)),
        };
        let rows = state.row_handles.rows();
        drop(state);
        let mut selection = match found {
            IndexMatches::Selection(selection) => selection,
            IndexMatches::Snapshot(index, page_counts) => {
                let source = Source::new(&index, current, at, overlay);
                // A limited read at a past revision is usually a page of a list. Counting its range is slow,
                // so the count is derived from that of the previous page.
                let selection = if at < current && query.limit > 0 {
                    let count = page_counts.count(&index, &query.range, at, query.max_records());
                    source.select_counted(query, count as i64, usize::MAX)
                } else {
                    source.select(query, usize::MAX)
                };
                selection.expect("a selection without a budget has an answer")
            }
        };
        // The index has no values, so a sort by value must read the records.
        if selection.by_value
            && let Pick::Stored(stored) = &selection.pick
        {
            (selection.pick, selection.more) = rows.fetch(overlay)?.sort_by_value(query, stored)?;
        }
        Ok((current, selection, rows))
    }

    pub(crate) fn all_keys(
        &self,
        range: &KeyRange,
        revision: i64,
        overlay: Option<&Overlay>,
        mut holds: impl FnMut(KeyInfo) -> bool,
    ) -> Result<bool, ReadError> {
        let ((current, at), index) = {
            let state = self.state.read();
            (state.revisions(revision, overlay)?, state.index.clone())
        };
        if overlay.is_none_or(Overlay::is_empty) {
            return Ok(index.all_visible(range, at, |version| holds(version.info())));
        }
        let mut all = true;
        Source::new(&index, current, at, overlay).visit(range, |_, version| {
            all = holds(version.info());
            if all { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        Ok(all)
    }
}
