//! Write transactions. A transaction collects its changes in an overlay. Its commit inserts the rows, adds
//! the versions to the index, and publishes the new revision last.

use std::cell::OnceCell;
use std::sync::Arc;

use api::key_range::KeyRange;
use bytes::Bytes;
use parking_lot::RwLockWriteGuard;
use smallvec::SmallVec;

use crate::deleted_keys::IndexSource;
use crate::deletions::Packer;
use crate::error::{ReadError, missing_row};
use crate::event::Event;
use crate::events::Events;
use crate::history::KeyInfo;
use crate::index::Position;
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
    /// The transaction's revision, which is now the current one.
    pub revision: i64,
    /// The transaction's changes in order; the position of a change is its sub revision.
    pub events: Events,
}

/// An open transaction. Its changes become visible with [`commit`](Self::commit); dropping it discards them.
pub struct WriteTxn<'a> {
    writer: &'a mut Writer,
    overlay: Overlay,
    /// For each put that has searched the index: the number of the change, and the position of its key in the
    /// index. The commit uses the position instead of searching again.
    positions: SmallVec<[(usize, Position); 1]>,
    /// The index snapshot from which the keys of long deletions are read on demand. Set once the deleted keys
    /// exceed [`COPIED_KEY_BYTES`].
    index_source: OnceCell<Arc<IndexSource>>,
}

impl Writer {
    /// Begins a transaction.
    pub fn begin(&mut self) -> WriteTxn<'_> {
        WriteTxn {
            writer: self,
            overlay: Overlay::default(),
            positions: SmallVec::new(),
            index_source: OnceCell::new(),
        }
    }

    /// The revision of the latest transaction that wrote something.
    pub fn current_revision(&self) -> i64 {
        self.current
    }
}

/// How many changes a commit adds to the index before it lets waiting readers have the lock.
const CHANGES_PER_STEP: usize = 256;

/// How many changes a commit adds before it refreshes the snapshot in [`WriteTxn::index_source`]. The index
/// is copy-on-write, so until the refresh every changed node of its tree is in memory twice.
const CHANGES_PER_SNAPSHOT: usize = 4_096;

/// The bytes of deleted keys that a transaction copies. Further keys are read from the index when they are
/// needed.
const COPIED_KEY_BYTES: usize = 4 << 20;

impl WriteTxn<'_> {
    /// The revision that the transaction began at.
    pub fn base_revision(&self) -> i64 {
        self.writer.current
    }

    /// The revision at which the transaction reads: the base revision, or one more once it has written.
    pub fn revision(&self) -> i64 {
        self.writer.current + i64::from(!self.overlay.is_empty())
    }

    /// The number of changes so far, which is the position of the next one in [`Committed::events`].
    pub fn changes(&self) -> usize {
        self.overlay.len()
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
        self.find(key).0
    }

    /// The metadata of a key if it exists, and its position in the index unless this transaction has changed
    /// the key.
    fn find(&self, key: &[u8]) -> (Option<KeyInfo>, Option<Position>) {
        if let Some(event) = self.overlay.latest(key) {
            return ((!event.tombstone).then(|| event.version().info()), None);
        }
        let index = &self.writer.shared.state.read().index;
        // The position that the previous search found is reused if it is for this key and no key has moved.
        let (last_key, last_position) = &mut *self.writer.last_search.borrow_mut();
        last_position.take_if(|position| !index.is_current(position) || last_key != key);
        let position = last_position.get_or_insert_with(|| {
            key.clone_into(last_key);
            index.locate(key)
        });
        let live = index.history_at(position).filter(|history| history.is_live());
        (live.map(|history| history.latest().info()), Some(position.clone()))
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
        let (before, position) = self.find(&key);
        self.positions.extend(position.map(|position| (self.overlay.len(), position)));
        let at = self.next_change();
        let (create_revision, version) = match &before {
            Some(info) => (info.create_revision, info.version + 1),
            None => (at.main, 1),
        };
        let header = Header { key: &key, create_revision, mod_revision: at.main, version, lease };
        self.overlay.push(Event::put(at, &header, &value));
        before
    }

    /// Deletes the existing keys of a range in key order, and returns their number. `deleted` gets each key
    /// and its last metadata. Deleting nothing is not a change.
    pub fn delete_range(&mut self, range: &KeyRange, mut deleted: impl FnMut(&[u8], KeyInfo)) -> usize {
        if let KeyRange::Key(key) = range {
            let Some(info) = self.lookup(key) else { return 0 };
            deleted(key, info);
            self.overlay.push(Event::tombstone(key, self.next_change()));
            return 1;
        }
        self.delete_all(|txn, delete| {
            let index = txn.writer.shared.state.read().index.clone();
            Source::latest(&index, txn.revision(), Some(&txn.overlay)).visit(range, |key, version| {
                deleted(key, version.info());
                delete(key, None);
                std::ops::ControlFlow::Continue(())
            });
        })
    }

    /// Deletes those of `keys` that exist, in this order. No key may occur twice. The deletion needs the
    /// least memory if the keys belong to one lease and are in ascending order, because they can then be read
    /// from the index again instead of being copied.
    pub fn delete_keys(&mut self, keys: impl Iterator<Item = impl AsRef<[u8]>>) {
        self.delete_all(|txn, delete| {
            for key in keys {
                if let Some(info) = txn.lookup(key.as_ref()) {
                    delete(key.as_ref(), Some(info.lease));
                }
            }
        });
    }

    /// Deletes the keys that `find` reports, and returns their number. `find` gets the transaction and a
    /// callback, which it calls for each key. It also passes the key's lease if the deletion selects keys by
    /// lease and not by range.
    fn delete_all(&mut self, find: impl FnOnce(&Self, &mut dyn FnMut(&[u8], Option<i64>))) -> usize {
        let mut events = Events::default();
        let mut packer = Packer::default();
        let mut at = self.next_change();
        // The bytes of keys that the transaction's earlier deletions hold in memory.
        let copied: usize = self.overlay.changes().packed().map(|deletions| deletions.rows.kept()).sum();
        find(self, &mut |key, lease| {
            // The packer collects the deleted keys in blocks, and `push` returns all collected keys whenever
            // a block is complete. If the bytes in memory (`kept`) exceed the limit, the last block is freed,
            // and is read from the index again when it is needed.
            if let Some(keys) = packer.push(key, at, &mut events)
                && copied + keys.kept() > COPIED_KEY_BYTES
            {
                let snapshot = || self.writer.shared.state.read().index.clone();
                let index_source =
                    self.index_source.get_or_init(|| Arc::new(IndexSource::new(at.main, snapshot())));
                keys.drop_last_block(index_source, lease);
            }
            at.sub += 1;
        });
        packer.finish(&mut events);
        let count = events.len();
        self.overlay.append(events);
        count
    }

    /// Publishes the changes under the next revision. Returns `None` if there are none.
    pub fn commit(self) -> Option<Committed> {
        if self.overlay.is_empty() {
            return None;
        }
        let shared = &self.writer.shared;
        let events = self.overlay.into_changes();
        // Rows are inserted first, since every version in the index must have its row.
        for event in events.listed() {
            shared.backend.insert_row(event.revision.to_row_key(), event.row());
        }
        for deletions in events.packed() {
            shared.backend.insert_tombstones(Arc::clone(&deletions.rows) as _);
        }
        let revision = self.writer.current + 1;
        let count = events.len();
        // A long commit releases the state's lock between steps. So it holds the lock `long_commit`
        // throughout, which blocks those readers that need the index's sums to match a complete revision.
        let _long_commit_guard = (count > CHANGES_PER_STEP).then(|| shared.long_commit.lock());
        let mut state = shared.state.write();
        assert_eq!(state.current + 1, revision, "revisions are published one by one");
        state.is_committing = true;
        let mut positions = self.positions.iter().peekable();
        for at in 0..count {
            if at > 0 && at % CHANGES_PER_STEP == 0 {
                // Lets waiting readers in. They read at the previous revision, and ignore the new versions.
                RwLockWriteGuard::bump(&mut state);
            }
            if let Some(index_source) = self.index_source.get().filter(|_| at % CHANGES_PER_SNAPSHOT == 0) {
                // `false`: this snapshot does not have all changes of the transaction yet.
                index_source.advance(&state.index, false);
            }
            match positions.next_if(|(change, _)| *change == at) {
                Some((_, position)) => state.index.push_at(position, &events.key(at), events.version(at)),
                None => state.index.push(&events.key(at), events.version(at)),
            }
        }
        if let Some(index_source) = self.index_source.get() {
            // The final snapshot is taken before the revision is published, so no compaction can have removed
            // the deleted keys from it.
            index_source.advance(&state.index, true);
        }
        (state.current, state.is_committing) = (revision, false);
        self.writer.current = revision;
        Some(Committed { revision, events })
    }

    fn next_change(&self) -> Revision {
        Revision { main: self.writer.current + 1, sub: self.overlay.len() as i64 }
    }
}
