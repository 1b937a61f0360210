//! Scheduled events, in the order of time.

/// A point or span of simulated time, in microseconds.
type Time = u64;

/// Events by time; in the order of scheduling where times are equal.
pub(crate) struct Queue<T> {
    /// The next event is last. Most new events are due soon, so an insertion moves few others.
    events: Vec<(Time, Box<T>)>,
    count: u64,
    pub(crate) now: Time,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Queue<T> {
        Queue { events: Vec::new(), count: 0, now: 0 }
    }

    /// Schedules an event after a delay.
    pub(crate) fn after(&mut self, delay: Time, event: T) {
        self.at(self.now + delay, event);
    }

    /// Schedules an event at a time, or now if that has passed.
    pub(crate) fn at(&mut self, time: Time, event: T) {
        let time = time.max(self.now);
        // A plain loop, because tests run unoptimised, where the generic searches and heaps of `std` are
        // slow.
        let events = self.events.as_slice();
        let mut low = 0;
        let mut high = events.len();
        while low < high {
            let middle = (low + high) / 2;
            if events[middle].0 > time { low = middle + 1 } else { high = middle }
        }
        self.events.insert(low, (time, Box::new(event)));
        self.count += 1;
    }

    /// The next event, unless it is due after `end`. Time moves to the event.
    pub(crate) fn next(&mut self, end: Time) -> Option<T> {
        let (time, event) = self.events.pop_if(|(time, _)| *time <= end)?;
        self.now = time;
        Some(*event)
    }

    /// The number of events that were scheduled.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }
}
