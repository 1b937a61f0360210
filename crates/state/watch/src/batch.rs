//! The events of some consecutive revisions.

use mvcc::Events;

/// All events of the revisions `first..=last`, from one batch of applied entries. All hubs share it.
#[derive(Clone, Debug)]
pub struct Batch {
    /// Complete revisions in ascending order.
    pub events: Events,
    /// The first revision in the batch.
    pub first: i64,
    /// The last revision in the batch.
    pub last: i64,
}

impl Batch {
    /// A batch with the revisions of `events`.
    ///
    /// Returns `None` when there are no events.
    ///
    /// # Panics
    /// When the events are not in ascending order.
    pub fn new(events: impl Into<Events>) -> Option<Batch> {
        let events = events.into();
        let last = events.revision(events.len().checked_sub(1)?).main;
        let first = events.revision(0).main;
        for pair in events.listed().windows(2) {
            let a = pair[0].revision;
            let b = pair[1].revision;
            assert!(a < b, "events out of order: {a:?} before {b:?}");
        }
        Some(Batch { events, first, last })
    }
}
