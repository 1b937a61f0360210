//! Finds the records that events have replaced, for watchers with `prev_kv`.

use std::ops::Range;
use std::sync::Arc;

use crate::error::ReadError;
use crate::event::Event;
use crate::index::Index;
use crate::list::{RecordList, Rows};
use crate::read::MAX_KEYS_UNDER_LOCK;
use crate::record::Record;
use crate::select::Stored;
use crate::store::Store;

/// The previous record of each of some events, read on demand. An event has none if it created its key, or if the
/// revision before it is compacted.
#[derive(Debug)]
pub struct PreviousRecords {
    list: RecordList,
    /// For each event, and for the end, the number of records of the events before it.
    offsets: Vec<usize>,
}

impl Store {
    /// Finds the previous records of `events` in the index, and reads none of them.
    pub fn previous(&self, events: &[Event]) -> PreviousRecords {
        let state = self.shared.state.read();
        let (oldest, retired) = (state.compact.max(1), state.retired.clone());
        let (stored, offsets) = if events.len() <= MAX_KEYS_UNDER_LOCK {
            find(&state.index, oldest, events)
        } else {
            let index = state.index.clone();
            drop(state);
            find(&index, oldest, events)
        };
        let rows = Rows { shared: Arc::clone(&self.shared), retired };
        PreviousRecords { list: RecordList::stored(stored, rows), offsets }
    }
}

/// `oldest` is the oldest revision that can be read.
fn find(index: &Index, oldest: i64, events: &[Event]) -> (Vec<Stored>, Vec<usize>) {
    let (mut stored, mut offsets) = (Vec::new(), Vec::with_capacity(events.len() + 1));
    for event in events {
        offsets.push(stored.len());
        let at = event.revision.main - 1;
        let is_creation = !event.tombstone && event.create_revision == event.revision.main;
        if !is_creation && at >= oldest {
            stored.extend(index.get(&event.key).and_then(|history| history.visible(at)).map(Stored::of));
        }
    }
    offsets.push(stored.len());
    (stored, offsets)
}

impl PreviousRecords {
    /// The length of the previous record of the event at a position, in bytes.
    pub fn length(&self, event: usize) -> Option<usize> {
        self.has(event).then(|| self.list.length(self.offsets[event]))
    }

    /// Reads the previous records of the events at these positions.
    ///
    /// # Errors
    /// When the backend fails.
    pub fn read(&self, events: Range<usize>) -> Result<Vec<Option<Record>>, ReadError> {
        let mut records = self.list.read(self.offsets[events.start]..self.offsets[events.end])?.into_iter();
        Ok(events.map(|event| if self.has(event) { records.next() } else { None }).collect())
    }

    fn has(&self, event: usize) -> bool {
        self.offsets[event] < self.offsets[event + 1]
    }
}
