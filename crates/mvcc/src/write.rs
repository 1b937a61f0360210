//! Write transactions.

use api::key_range::KeyRange;
use bytes::Bytes;

use crate::error::{ReadError, missing_row};
use crate::event::Event;
use crate::history::KeyInfo;
use crate::overlay::Overlay;
use crate::query::{RangeQuery, RangeResult};
use crate::read::Selected;
use crate::record::{Header, Record};
use crate::revision::Revision;
use crate::select::Source;
use crate::store::Writer;

/// The result of a transaction.
#[derive(Clone, Debug)]
pub struct Committed {
    /// Its revision, which is the current one now.
    pub revision: i64,
    /// Its changes in order; the position of a change is its sub revision.
    pub events: Vec<Event>,
}

/// An open transaction. Its changes become visible with [`commit`](Self::commit); dropping it discards them.
pub struct WriteTxn<'a> {
    writer: &'a mut Writer,
    overlay: Overlay,
}

impl Writer {
    /// Begins a transaction.
    pub fn begin(&mut self) -> WriteTxn<'_> {
        WriteTxn { writer: self, overlay: Overlay::default() }
    }

    /// The revision of the latest transaction that wrote something.
    pub fn current_revision(&self) -> i64 {
        self.current
    }
}

/// A transaction with more changes inserts them into a copy of the index, so that readers only wait for the
/// exchange of a pointer.
const MAX_CHANGES_IN_PLACE: usize = 256;

impl WriteTxn<'_> {
    /// The revision that the transaction began at.
    pub fn base_revision(&self) -> i64 {
        self.writer.current
    }

    /// The revision at which the transaction reads: the base revision, or one more once it has written.
    pub fn revision(&self) -> i64 {
        self.writer.current + i64::from(!self.overlay.is_empty())
    }

    /// Reads a range, including the transaction's own changes.
    ///
    /// # Errors
    /// As for [`Store::range`](crate::Store::range), with [`revision`](Self::revision) as the current one.
    pub fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadError> {
        self.writer.shared.range(query, Some(&self.overlay))
    }

    /// As [`range`](Self::range), but reads no records. They can be read after the [`commit`](Self::commit).
    ///
    /// # Errors
    /// As for [`range`](Self::range).
    pub fn select(&self, query: &RangeQuery) -> Result<Selected, ReadError> {
        self.writer.shared.select(query, Some(&self.overlay))
    }

    /// Whether `holds` is true for the metadata of every key in a range. Only the index is read.
    pub fn all_keys(&self, range: &KeyRange, holds: impl FnMut(KeyInfo) -> bool) -> bool {
        let all = self.writer.shared.all_keys(range, 0, Some(&self.overlay), holds);
        all.expect("the current revision can be read")
    }

    /// The metadata of a key; `None` if it does not exist.
    pub fn lookup(&self, key: &[u8]) -> Option<KeyInfo> {
        match self.overlay.latest(key) {
            Some(event) if event.tombstone => None,
            Some(event) => Some(event.version().info()),
            None => {
                let state = self.writer.shared.state.read();
                let history = state.index.get(key)?;
                history.is_live().then(|| history.latest().info())
            }
        }
    }

    /// The record of a key; `None` if it does not exist.
    ///
    /// # Errors
    /// When the backend cannot be read.
    pub fn value(&self, key: &[u8]) -> Result<Option<Record>, ReadError> {
        if let Some(event) = self.overlay.latest(key) {
            return Ok((!event.tombstone).then(|| Record(event.record.clone())));
        }
        match self.lookup(key) {
            Some(KeyInfo { mod_revision: at, .. }) => {
                match self.writer.shared.backend.get(&at.to_row_key())? {
                    Some(bytes) => Ok(Some(Record(bytes))),
                    None => Err(missing_row(at)),
                }
            }
            None => Ok(None),
        }
    }

    /// Sets a key and returns its previous metadata. Key and value are copied, because they are often slices
    /// of a connection's buffer, which must not live as long as the key.
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Option<KeyInfo> {
        assert!(!key.is_empty(), "the empty key is refused before it gets here");
        let before = self.lookup(&key);
        let at = self.next_change();
        let (create_revision, version) = match &before {
            Some(info) => (info.create_revision, info.version + 1),
            None => (at.main, 1),
        };
        let header = Header { key: &key, create_revision, mod_revision: at.main, version, lease };
        self.overlay.push(Event::put(at, &header, &value));
        before
    }

    /// Deletes the existing keys of a range and returns their metadata, in key order. Deleting nothing is not
    /// a change.
    pub fn delete_range(&mut self, range: &KeyRange) -> Vec<(Bytes, KeyInfo)> {
        if let KeyRange::Key(key) = range {
            let Some(info) = self.lookup(key) else { return Vec::new() };
            return vec![(self.delete(key), info)];
        }
        let mut found: Vec<(Box<[u8]>, KeyInfo)> = Vec::new();
        let index = self.writer.shared.state.read().index.clone();
        let source = Source::latest(&index, self.revision(), Some(&self.overlay));
        source.visit(range, |key, version| {
            found.push((key.into(), version.info()));
            std::ops::ControlFlow::Continue(())
        });
        drop(index);
        found.into_iter().map(|(key, info)| (self.delete(&key), info)).collect()
    }

    /// Publishes the changes under the next revision. Returns `None` if there are none.
    pub fn commit(self) -> Option<Committed> {
        if self.overlay.is_empty() {
            return None;
        }
        let shared = &self.writer.shared;
        // Rows are inserted first, since every version in the index must have its row.
        for event in self.overlay.changes() {
            shared.backend.insert_row(event.revision.to_row_key(), event.row());
        }
        let revision = self.writer.current + 1;
        let changes = self.overlay.into_changes();
        if changes.len() <= MAX_CHANGES_IN_PLACE {
            let mut state = shared.state.write();
            changes.iter().for_each(|event| state.index.push(&event.key, event.version()));
            state.current = revision;
        } else {
            // This lock excludes compaction, which changes the index too, and admits readers.
            let state = shared.state.upgradable_read();
            let mut index = state.index.clone();
            changes.iter().for_each(|event| index.push(&event.key, event.version()));
            let mut state = parking_lot::RwLockUpgradableReadGuard::upgrade(state);
            let before = std::mem::replace(&mut state.index, index);
            state.current = revision;
            drop(state);
            drop(before);
        }
        self.writer.current = revision;
        Some(Committed { revision, events: changes })
    }

    fn next_change(&self) -> Revision {
        Revision { main: self.writer.current + 1, sub: self.overlay.len() as i64 }
    }

    fn delete(&mut self, key: &[u8]) -> Bytes {
        let event = Event::tombstone(key, self.next_change());
        let key = event.key.clone();
        self.overlay.push(event);
        key
    }
}
