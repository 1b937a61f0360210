//! Finds the records that events have replaced, for watchers with `prev_kv`.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use api::key_range::KeyRange;
use bytes::Bytes;

use crate::error::ReadError;
use crate::events::{Events, Segment};
use crate::history::History;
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
    offsets: Vec<u32>,
}

impl Store {
    /// Finds the previous records of `events` in the index, and reads none of them.
    pub fn previous(&self, events: &Events) -> PreviousRecords {
        let state = self.shared.state.read();
        let (oldest, retired, hot) = (state.compact.max(1), state.retired.clone(), Arc::clone(&state.hot));
        let (stored, offsets) = if events.len() <= MAX_KEYS_UNDER_LOCK {
            find(&state.index, oldest, events)
        } else {
            let index = state.index.clone();
            drop(state);
            find(&index, oldest, events)
        };
        let rows = Rows { shared: Arc::clone(&self.shared), retired, hot };
        PreviousRecords { list: RecordList::stored(stored, rows), offsets }
    }
}

/// `oldest` is the oldest revision that can be read.
fn find(index: &Index, oldest: i64, events: &Events) -> (Vec<Stored>, Vec<u32>) {
    let (mut stored, mut offsets) = (Vec::new(), Vec::with_capacity(events.len() + 1));
    offsets.push(0);
    let mut add = |history: Option<&History>, main: i64| {
        stored.extend(
            history.filter(|_| main > oldest).and_then(|history| history.visible(main - 1)).map(Stored::of),
        );
        offsets.push(u32::try_from(stored.len()).expect("fewer than 2^32 events"));
    };
    for segment in events.segments(0..events.len()) {
        match segment {
            Segment::One(event) if !event.tombstone && event.create_revision == event.revision.main => {
                add(None, event.revision.main);
            }
            Segment::One(event) => add(index.get(&event.key), event.revision.main),
            Segment::Packed(deletions) => {
                // A walk is much faster than a lookup for each key, as long as few other keys lie between them.
                let (main, count) = (deletions.revision(0).main, deletions.count());
                let (mut next, mut others) = (0, count);
                index.walk(&KeyRange::From(Bytes::copy_from_slice(deletions.key(0))), |key, history| {
                    if key == deletions.key(next) {
                        add(Some(history), main);
                        next += 1;
                    } else {
                        others -= 1;
                    }
                    if next == count || others == 0 {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                });
                (next..count).for_each(|at| add(index.get(deletions.key(at)), main));
            }
        }
    }
    (stored, offsets)
}

impl PreviousRecords {
    /// The length of the previous record of the event at a position, in bytes.
    pub fn length(&self, event: usize) -> Option<usize> {
        self.has(event).then(|| self.list.length(self.offsets[event] as usize))
    }

    /// Reads the previous records of the events at these positions.
    ///
    /// # Errors
    /// When the backend fails.
    pub fn read(&self, events: Range<usize>) -> Result<Vec<Option<Record>>, ReadError> {
        let mut records = self
            .list
            .read(self.offsets[events.start] as usize..self.offsets[events.end] as usize)?
            .into_iter();
        Ok(events.map(|event| if self.has(event) { records.next() } else { None }).collect())
    }

    fn has(&self, event: usize) -> bool {
        self.offsets[event] < self.offsets[event + 1]
    }
}
