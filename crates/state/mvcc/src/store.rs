//! The handles of the store: many readers, one writer.

use std::cell::RefCell;
use std::sync::Arc;

use api::key_range::KeyRange;
use backend::{Backend, Incoming, Table};
use parking_lot::{Mutex, RwLock};

use crate::compaction::Sweep;
use crate::error::ReadError;
use crate::hash::HashKv;
use crate::history::KeyInfo;
use crate::index::{Index, Position};
use crate::open::{self, IndexedRows, Opened, Rebuilt};
use crate::page_counts::PageCounts;
use crate::record_cache::RecordCache;
use crate::revision::Revision;
use crate::rows::RowHandles;
use crate::sizes::Sizes;

/// A handle for reading from any thread; clones share one store.
#[derive(Clone)]
pub struct Store {
    pub(crate) shared: Arc<Shared>,
}

/// The only handle for writing.
pub struct Writer {
    pub(crate) shared: Arc<Shared>,
    /// The current revision. Only this writer changes it, so it reads it without a lock.
    pub(crate) current: i64,
    /// The last key that a transaction has searched for in the index, and the result. This saves the second
    /// search when a transaction compares a key and then puts it, as Kubernetes does.
    pub(crate) last_search: RefCell<(Vec<u8>, Option<Position>)>,
}

pub(crate) struct Shared {
    pub(crate) backend: Backend,
    pub(crate) state: RwLock<State>,
    /// Held while a long transaction is added to the index in several steps. Readers that need the index's
    /// sums to match a complete revision take this lock before they lock `state`.
    pub(crate) long_commit: Mutex<()>,
    /// The progress of the compaction on disk.
    pub(crate) sweep: Mutex<Sweep>,
    /// The hashes taken before the latest compactions, ascending by revision.
    pub(crate) compacted_hashes: Mutex<Vec<HashKv>>,
}

/// The state that changes atomically. A reader takes its revision and a snapshot of the index under one lock,
/// so it never sees half a transaction.
///
/// Invariants: every version in `index` has `main <= current`, unless `is_committing`; `compact <= current`;
/// every version that a read at `compact` or later can see is in `index`, and its row is in the backend.
pub(crate) struct State {
    pub(crate) index: Index,
    pub(crate) current: i64,
    /// Whether a commit is in progress, so that `index` may have some versions of the next revision.
    pub(crate) is_committing: bool,
    /// The oldest readable revision; -1 if the store was never compacted.
    pub(crate) compact: i64,
    /// The revision of the last bump row.
    pub(crate) bump: Option<Revision>,
    /// The handles through which selections read their rows.
    pub(crate) row_handles: RowHandles,
    /// The cached counts of paginated lists at past revisions.
    pub(crate) page_counts: Arc<PageCounts>,
}

impl Store {
    /// Rebuilds the index from the stored rows. A new store is at revision 1, as in etcd.
    ///
    /// # Errors
    /// When the backend cannot be read or holds a row that is not a record.
    pub fn open(backend: Backend) -> Result<(Store, Writer, Opened), ReadError> {
        let meta = |name: &[u8]| backend.table_get(Table::Meta, name);
        // While this guard exists, the kernel's read-ahead is off. The rebuild reads only the heads of the
        // rows, and read-ahead would load their long values too.
        let random_reads = backend.expect_random_reads();
        let (rebuilt, sweep, opened) = open::rebuild(&backend.view()?, meta)?;
        drop(random_reads);
        let (store, writer) = Store::of(backend, rebuilt, sweep);
        Ok((store, writer, opened))
    }

    /// The index, for [`Store::reopen`].
    pub fn indexed_rows(&self) -> IndexedRows {
        let state = self.shared.state.read();
        IndexedRows { index: state.index.clone(), newest: state.current, bump: state.bump }
    }

    /// Like [`Store::open`], but uses the index in `rows` instead of reading the rows. The backend must have
    /// exactly the indexed rows, plus a bump row at `bumped_to` if that is given.
    ///
    /// # Errors
    /// When the backend cannot be read.
    pub fn reopen(
        backend: Backend,
        rows: IndexedRows,
        bumped_to: Option<i64>,
    ) -> Result<(Store, Writer), ReadError> {
        let bump = bumped_to.map(|main| Revision::new(main, 0)).or(rows.bump);
        let (rebuilt, sweep) =
            open::resume(IndexedRows { bump, ..rows }, |name| backend.table_get(Table::Meta, name))?;
        Ok(Store::of(backend, rebuilt, sweep))
    }

    fn of(backend: Backend, rebuilt: Rebuilt, sweep: Sweep) -> (Store, Writer) {
        let state = rebuilt.into_state(RowHandles::new(backend.clone(), Arc::default()));
        let current = state.current;
        let shared = Arc::new(Shared {
            backend,
            state: RwLock::new(state),
            long_commit: Mutex::default(),
            sweep: Mutex::new(sweep),
            compacted_hashes: Mutex::default(),
        });
        (Store { shared: Arc::clone(&shared) }, Writer { shared, current, last_search: RefCell::default() })
    }

    /// Sets the capacity of the cache for reads of single keys, in bytes. A new store has no cache.
    pub fn set_record_cache(&self, bytes: usize) {
        // `retain_view` also makes all later selections use the given cache.
        self.shared.state.write().row_handles.retain_view(Arc::new(RecordCache::new(bytes)));
    }

    /// The revision of the latest transaction that wrote something.
    pub fn current_revision(&self) -> i64 {
        self.shared.state.read().current
    }

    /// The oldest readable revision; -1 if the store was never compacted, as in etcd.
    pub fn compact_revision(&self) -> i64 {
        self.shared.state.read().compact
    }

    /// The numbers and sizes of the keys and versions in a range.
    pub fn sizes(&self, range: &KeyRange) -> Sizes {
        self.shared.state.read().index.sizes(range)
    }

    /// The metadata of a key that exists now, and the length of its record.
    pub fn latest(&self, key: &[u8]) -> Option<(KeyInfo, usize)> {
        let state = self.shared.state.read();
        let latest = state.index.get(key).filter(|history| history.is_live())?.latest();
        Some((latest.info(), latest.length as usize))
    }

    /// The number of keys that exist now.
    pub fn live_keys(&self) -> u64 {
        self.shared.state.read().index.live()
    }
}

/// A snapshot from another member that is ready for [`Writer::install`]: it is complete on disk, and its
/// index is built.
pub struct Prepared<'a> {
    incoming: Incoming<'a>,
    rebuilt: Rebuilt,
    sweep: Sweep,
    opened: Opened,
}

impl<'a> Prepared<'a> {
    /// Builds the index of a received state.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn new(incoming: Incoming<'a>) -> Result<Prepared<'a>, ReadError> {
        let meta = |name: &[u8]| incoming.table_get(Table::Meta, name);
        let (rebuilt, sweep, opened) = open::rebuild(&incoming.view(), meta)?;
        Ok(Prepared { incoming, rebuilt, sweep, opened })
    }

    /// Keeps the received state on disk even if this value is dropped, so that it can be installed after a
    /// crash.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn keep(&mut self) -> Result<(), backend::Error> {
        self.incoming.keep()
    }
}

impl Writer {
    /// Replaces the state by that of another member, on disk and for all new readers at once. Reads that have
    /// begun continue in the old state. A compaction of the old state ends.
    ///
    /// # Errors
    /// When the new state cannot be installed, or is of an older revision.
    pub fn install(&mut self, prepared: Prepared<'_>) -> Result<Opened, ReadError> {
        let Prepared { incoming, rebuilt, sweep, opened } = prepared;
        if rebuilt.current < self.current {
            let what = format!(
                "the snapshot ends at revision {}, but this member is already at revision {}, so its data \
                 differs from the sender's. Keep a copy of the data directory, and replace this member",
                rebuilt.current, self.current
            );
            return Err(ReadError::Storage(backend::Error::Body(what)));
        }
        // The lock excludes compaction steps, whose removals would hit the new state.
        let mut old_sweep = self.shared.sweep.lock();
        let installed = self.shared.backend.install(incoming).map_err(ReadError::Storage)?;
        self.current = rebuilt.current;
        self.last_search.take();
        let old = {
            let mut locked_state = self.shared.state.write();
            let record_cache = Arc::new(RecordCache::new(locked_state.row_handles.record_cache().capacity()));
            // Responses that are still being sent keep a view of the old rows.
            locked_state.row_handles.retain_view(Arc::clone(&record_cache));
            installed.publish();
            let state = rebuilt.into_state(RowHandles::new(self.shared.backend.clone(), record_cache));
            std::mem::replace(&mut *locked_state, state)
        };
        *old_sweep = sweep;
        // The hashes from earlier compactions describe the old state, which may have been corrupt.
        self.shared.compacted_hashes.lock().clear();
        // Freeing a large index takes long, so no lock is held meanwhile.
        drop(old_sweep);
        drop(old);
        Ok(opened)
    }
}
