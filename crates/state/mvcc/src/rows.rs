//! The handles through which a selection reads its rows, also after a compaction has removed them.
//!
//! A selection holds no [`View`] between two reads, because a view keeps buffered rows and freed pages alive.
//! Only a compaction or the installation of a snapshot can remove a selection's rows, and both first save a
//! view for the selections that exist ([`RowHandles::retain_view`]).
//!
//! Every get clones a handle. A reference count that all threads change would limit the rate of gets on many
//! cores, so each thread clones a handle of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use backend::{Backend, View};
use parking_lot::RwLock;

use crate::error::ReadError;
use crate::fetch::Fetch;
use crate::overlay::Overlay;
use crate::record_cache::RecordCache;
use crate::revision::Revision;

/// The number of handles. If there are more threads than this, some threads share a handle.
const HANDLES: usize = 128;

/// What all selections between two compactions read from.
struct RowSource {
    backend: Backend,
    /// `None` while this source is the current one. When a compaction or a snapshot installation replaces the
    /// source, it saves a view here with the rows from just before that change.
    retained: RwLock<Option<View>>,
    record_cache: Arc<RecordCache>,
}

/// The alignment keeps the reference counts of two handles out of one cache line.
#[repr(align(128))]
struct Handle(Arc<RowSource>);

/// The access of a selection to its rows.
#[derive(Clone)]
pub(crate) struct Rows(Arc<Handle>);

impl Rows {
    /// Prepares to read records. `overlay` has the uncommitted changes of the reading transaction.
    pub(crate) fn fetch<'a>(&'a self, overlay: Option<&'a Overlay>) -> Result<Fetch<'a>, ReadError> {
        let source = &self.0.0;
        // The lock is held so that no compaction can start after `retained` is found to be `None` and before
        // the backend's view is taken.
        let retained = source.retained.read();
        let view = match &*retained {
            Some(view) => view.clone(),
            None => source.backend.view()?,
        };
        Ok(Fetch::new(view, overlay, &source.record_cache))
    }

    /// Passes the record at a revision to `take` if the record is cached, and returns whether it was cached.
    /// This needs no view.
    pub(crate) fn visit_cached(&self, at: Revision, take: impl FnOnce(&[u8])) -> Result<bool, ReadError> {
        let source = &self.0.0;
        // A cache hit also counts as a client's read, and also fails if the backend has failed.
        source.backend.begin_read()?;
        Ok(source.record_cache.visit(at, take).is_some())
    }
}

/// The handles of all threads. They are part of the store's state, and protected by its lock.
pub(crate) struct RowHandles {
    source: Arc<RowSource>,
    handles: Vec<Rows>,
}

impl RowHandles {
    pub(crate) fn new(backend: Backend, record_cache: Arc<RecordCache>) -> RowHandles {
        let source = Arc::new(RowSource { backend, retained: RwLock::default(), record_cache });
        let handles = (0..HANDLES).map(|_| Rows(Arc::new(Handle(Arc::clone(&source))))).collect();
        RowHandles { source, handles }
    }

    /// A clone of the calling thread's handle.
    pub(crate) fn rows(&self) -> Rows {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static POSITION: usize = THREADS.fetch_add(1, Ordering::Relaxed) % HANDLES;
        }
        self.handles[POSITION.with(|position| *position)].clone()
    }

    pub(crate) fn record_cache(&self) -> &Arc<RecordCache> {
        &self.source.record_cache
    }

    /// Saves a view of the current rows for the selections that exist, and makes new handles with
    /// `record_cache` for later ones. Call it before rows become removable.
    pub(crate) fn retain_view(&mut self, record_cache: Arc<RecordCache>) {
        let later = RowHandles::new(self.source.backend.clone(), record_cache);
        let RowHandles { source, handles } = std::mem::replace(self, later);
        drop(handles);
        // The view is needed only if a selection still holds an old handle. Planted: rows-gone-after-miss.
        if Arc::strong_count(&source) > 1 && !planted::is("rows-gone-after-miss") {
            // The error of `view` can be ignored: the backend has then failed, and every later read reports
            // that.
            *source.retained.write() = source.backend.view().ok();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn two_threads_change_no_common_reference_count() {
        let backend = Backend::open(backend::Storage::memory(), backend::Options::default()).unwrap();
        let handles = RowHandles::new(backend, Arc::default());
        let shared_counts =
            || (Arc::strong_count(&handles.source), Arc::strong_count(handles.record_cache()));
        let before = shared_counts();
        let own = handles.rows();
        // Threads of other tests take handles too, so a single new thread may happen to get the same one.
        let of_new_thread = || std::thread::scope(|scope| scope.spawn(|| handles.rows()).join().unwrap());
        let other = (0..4).map(|_| of_new_thread()).find(|other| !Arc::ptr_eq(&own.0, &other.0)).unwrap();
        assert_eq!([&own, &other].map(|rows| Arc::strong_count(&rows.0)), [2, 2]);
        assert_eq!(shared_counts(), before);
    }
}
