//! Visits the changes of past revisions without copying them, so that a revision of any size needs no memory.

use std::ops::{ControlFlow, RangeInclusive};

use crate::error::{ReadError, malformed_row};
use crate::record::{Header, is_bump, value_of};
use crate::revision::Revision;
use crate::store::Store;

/// A put or a deletion of one key.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// The main revision of the change.
    pub revision: i64,
    /// The key.
    pub key: &'a [u8],
    /// The value; empty for a deletion.
    pub value: &'a [u8],
    /// The number of puts since the key was created; 0 for a deletion.
    pub version: i64,
    /// The key's lease; 0 for none, and for a deletion.
    pub lease: i64,
    /// The length of the stored record, in bytes.
    pub length: usize,
}

impl Store {
    /// Visits all changes of `revisions`, the oldest first.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] when the first revision is compacted; [`ReadError::Storage`] when the backend
    /// fails.
    pub fn visit_changes(
        &self,
        revisions: RangeInclusive<i64>,
        visit: &mut dyn FnMut(Change<'_>),
    ) -> Result<(), ReadError> {
        // The current revision, the compact revision and the view are taken under one lock, so that a later
        // compaction removes nothing from the view.
        let (current, compact_revision, view) = {
            let state = self.shared.state.read();
            (state.current, state.compact, self.shared.backend.view()?)
        };
        let from = *revisions.start().max(&0);
        let to = *revisions.end().min(&current);
        if from < compact_revision {
            return Err(ReadError::Compacted { compact_revision });
        }
        if from > to {
            return Ok(());
        }
        let mut malformed = None;
        let first = Revision::new(from, 0).to_row_key();
        let end = Revision::new(to + 1, 0).to_row_key();
        view.for_each_row(first, end, |row, tombstone, record| {
            let at = Revision::from_row_key(row);
            if is_bump(tombstone, record) {
                return ControlFlow::Continue(());
            }
            let (Ok(Header { key, version, lease, .. }), Ok(value)) =
                (Header::parse(record), value_of(record))
            else {
                malformed = Some(at);
                return ControlFlow::Break(());
            };
            visit(Change { revision: at.main, key, value, version, lease, length: record.len() });
            ControlFlow::Continue(())
        })?;
        malformed.map_or(Ok(()), |at| Err(malformed_row(at)))
    }
}
