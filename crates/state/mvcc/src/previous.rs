//! Finds the records that events have replaced, for watchers with `prev_kv`.

use std::collections::VecDeque;
use std::fmt;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use api::key_range::KeyRange;
use parking_lot::Mutex;

use crate::error::ReadError;
use crate::events::{Events, Span};
use crate::history::KeyHistory;
use crate::index::Index;
use crate::list::RecordList;
use crate::read::MAX_KEYS_UNDER_LOCK;
use crate::record::Record;
use crate::rows::Rows;
use crate::select::Stored;
use crate::store::Store;

/// If a sequence has packed deletions and more events than this, its previous records are looked up on
/// demand, in parts of [`PART`] events.
const MAX_AT_ONCE: usize = 8_192;
const PART: usize = 512;

/// How many parts are cached after their lookup. Watchers share a [`PreviousRecords`], and this many can each
/// read a different part without evicting another's.
const CACHED_PARTS: usize = 32;

/// The previous records of a sequence of events, read on demand. An event has no previous record if it
/// created its key, or if the revision before it is compacted.
pub struct PreviousRecords(Lookup);

/// The previous records are located in the index either all at once, or in parts on demand.
enum Lookup {
    All(Part),
    InParts {
        events: Events,
        index: Index,
        /// The oldest readable revision.
        oldest: i64,
        /// The handle through which the records are read, also after a compaction.
        rows: Rows,
        /// The cached parts, each with its number, the most recent first.
        cache: Mutex<VecDeque<(usize, Arc<Part>)>>,
    },
}

/// The previous records of consecutive events.
struct Part {
    list: RecordList,
    /// For each event, the number of previous records that the earlier events have. A last element holds the
    /// total.
    offsets: Vec<u32>,
}

impl fmt::Debug for PreviousRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PreviousRecords")
    }
}

impl Store {
    /// Finds the previous records of `events` in the index, and reads none of them.
    pub fn previous(&self, events: &Events) -> PreviousRecords {
        let state = self.shared.state.read();
        let oldest = state.compact.max(1);
        let all = 0..events.len();
        let rows = state.row_handles.rows();
        // A few lookups under the lock cost less than a snapshot of the index, which makes the next write
        // copy nodes of the copy-on-write tree.
        if events.len() <= MAX_KEYS_UNDER_LOCK {
            return PreviousRecords(Lookup::All(find(&state.index, oldest, events, all, rows)));
        }
        let index = state.index.clone();
        drop(state);
        PreviousRecords(match events.has_packed() && events.len() > MAX_AT_ONCE {
            true => Lookup::InParts { events: events.clone(), index, oldest, rows, cache: Mutex::default() },
            false => Lookup::All(find(&index, oldest, events, all, rows)),
        })
    }
}

/// Looks up the previous records of the events at `positions` in the index. `oldest` is the oldest readable
/// revision.
fn find(index: &Index, oldest: i64, events: &Events, positions: Range<usize>, rows: Rows) -> Part {
    let mut stored = Vec::new();
    let mut offsets = Vec::with_capacity(positions.len() + 1);
    offsets.push(0);
    let mut add = |history: Option<&KeyHistory>, main: i64| {
        stored.extend(
            history.filter(|_| main > oldest).and_then(|history| history.visible(main - 1)).map(Stored::of),
        );
        offsets.push(u32::try_from(stored.len()).expect("fewer than 2^32 events"));
    };
    for span in events.spans(positions) {
        match span {
            Span::One(event) if !event.tombstone && event.create_revision == event.revision.main => {
                add(None, event.revision.main);
            }
            Span::One(event) => add(index.get(&event.key), event.revision.main),
            Span::Packed(deletions) => {
                // The deleted keys are in ascending order. One walk through the index is much faster than a
                // lookup for each of them, as long as few other keys lie between the deleted keys.
                let main = deletions.revision(0).main;
                let count = deletions.count();
                let mut next = 0;
                // How many unrelated keys the walk may still pass before it stops. The remaining deleted keys
                // are then looked up one by one.
                let mut others = count;
                let mut next_key = deletions.key(0);
                index.walk(&KeyRange::From(next_key.clone()), |key, history| {
                    if key == next_key {
                        add(Some(history), main);
                        next += 1;
                        next_key = deletions.key(next.min(count - 1));
                    } else {
                        others -= 1;
                    }
                    if next == count || others == 0 {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                });
                (next..count).for_each(|at| add(index.get(&deletions.key(at)), main));
            }
        }
    }
    Part { list: RecordList::stored(stored.into(), rows), offsets }
}

impl PreviousRecords {
    /// The length of the previous record of the event at a position, in bytes.
    pub fn length(&self, event: usize) -> Option<usize> {
        self.with_part(event, |part, at| part.has(at).then(|| part.list.length(part.offsets[at] as usize)))
    }

    /// Reads the previous records of the events at these positions.
    ///
    /// # Errors
    /// When the backend fails.
    pub fn read(&self, events: Range<usize>) -> Result<Vec<Option<Record>>, ReadError> {
        let mut records = Vec::with_capacity(events.len());
        while records.len() < events.len() {
            let next = events.start + records.len();
            let left = events.len() - records.len();
            records.extend(
                self.with_part(next, |part, at| part.read(at..(at + left).min(part.offsets.len() - 1)))?,
            );
        }
        Ok(records)
    }

    /// Calls `f` with the part that has an event, and the position of the event in it.
    fn with_part<T>(&self, event: usize, f: impl FnOnce(&Part, usize) -> T) -> T {
        let (events, index, oldest, rows, cache) = match &self.0 {
            Lookup::All(all) => return f(all, event),
            Lookup::InParts { events, index, oldest, rows, cache } => (events, index, *oldest, rows, cache),
        };
        let number = event / PART;
        let cached =
            cache.lock().iter().find(|(cached, _)| *cached == number).map(|(_, part)| Arc::clone(part));
        let part = cached.unwrap_or_else(|| {
            let positions = number * PART..events.len().min((number + 1) * PART);
            let part = Arc::new(find(index, oldest, events, positions, rows.clone()));
            let mut cache = cache.lock();
            cache.truncate(CACHED_PARTS - 1);
            cache.push_front((number, Arc::clone(&part)));
            part
        });
        f(&part, event % PART)
    }
}

impl Part {
    fn read(&self, events: Range<usize>) -> Result<Vec<Option<Record>>, ReadError> {
        let mut records = self
            .list
            .read(self.offsets[events.start] as usize..self.offsets[events.end] as usize)?
            .into_iter();
        Ok(events.map(|event| if self.has(event) { records.next() } else { None }).collect())
    }

    /// Whether the event at this position in the part has a previous record.
    fn has(&self, event: usize) -> bool {
        self.offsets[event] < self.offsets[event + 1]
    }
}
