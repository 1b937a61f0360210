//! Requests to create a watcher.

use api::etcdserverpb::{WatchCreateRequest, watch_create_request::FilterType};
use api::key_range::KeyRange;
use bytes::Bytes;

/// The kinds of events that a watcher does not receive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    /// Leave out puts.
    pub no_put: bool,
    /// Leave out deletions, those by an expired lease included.
    pub no_delete: bool,
}

impl Filters {
    /// The number of combinations of the two filters.
    pub(crate) const KINDS: usize = 4;

    /// The index of this combination of filters, which is below [`Filters::KINDS`].
    pub(crate) fn kind(self) -> usize {
        usize::from(self.no_put) + 2 * usize::from(self.no_delete)
    }

    /// Whether an event reaches the watcher. `tombstone` is true for a deletion, and false for a put.
    pub(crate) fn pass(self, tombstone: bool) -> bool {
        !(if tombstone { self.no_delete } else { self.no_put })
    }
}

/// A request to create a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRequest {
    /// The keys to watch.
    pub range: KeyRange,
    /// The first revision. 0 means from now on; negative ones are refused as compacted.
    pub start_revision: i64,
    /// Kinds of events to leave out.
    pub filters: Filters,
    /// Whether events contain the previous pair.
    pub prev_kv: bool,
    /// Whether the watcher receives progress notifications while it is idle.
    pub progress_notify: bool,
    /// Whether a response above the size limit may be split.
    pub fragment: bool,
    /// The id chosen by the client; 0 leaves the choice to the hub.
    pub watch_id: i64,
}

impl WatchRequest {
    /// A watcher of `range` from now on, without options.
    pub fn new(range: KeyRange) -> WatchRequest {
        WatchRequest {
            range,
            start_revision: 0,
            filters: Filters::default(),
            prev_kv: false,
            progress_notify: false,
            fragment: false,
            watch_id: 0,
        }
    }

    /// The memory that the requested watcher occupies in a hub, in bytes.
    pub fn memory(&self) -> usize {
        /// The fixed memory of a watcher, as measured with a million watchers of different keys.
        const WATCHER_BYTES: usize = 600;
        let end = if let KeyRange::Range { end, .. } = &self.range { end.len() } else { 0 };
        WATCHER_BYTES + self.range.start().len() + end
    }

    /// Converts a client's message.
    ///
    /// An empty key means the smallest key, and unknown filters are ignored. Key and range end are copied,
    /// because as slices they would keep the connection's read buffer alive as long as the watcher.
    pub fn from_message(message: &WatchCreateRequest) -> WatchRequest {
        let key = if message.key.is_empty() { &[0] } else { message.key.as_ref() };
        let end = Bytes::copy_from_slice(&message.range_end);
        let has = |filter: FilterType| message.filters.contains(&(filter as i32));
        WatchRequest {
            range: KeyRange::from_request(&Bytes::copy_from_slice(key), &end),
            start_revision: message.start_revision,
            filters: Filters { no_put: has(FilterType::Noput), no_delete: has(FilterType::Nodelete) },
            prev_kv: message.prev_kv,
            progress_notify: message.progress_notify,
            fragment: message.fragment,
            watch_id: message.watch_id,
        }
    }
}
