//! A sequence of events in which long runs of deletions stay packed.
//!
//! A long run of deletions is *packed*: one [`Deletions`] value represents all of it. All other events are
//! *listed*, each as an [`Event`].

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;

use crate::deletions::{Deletions, MIN_PACKED};
use crate::event::Event;
use crate::history::Version;
use crate::revision::Revision;

/// Events in the order of their revisions. The event of a packed deletion is created when it is read.
#[derive(Clone, Debug, Default)]
pub struct Events {
    listed: Vec<Event>,
    /// The packed deletions, each with the number of `listed` events before it. Usually there are none or
    /// few.
    packed: Vec<(usize, Deletions)>,
}

/// A part of a sequence of events, within one revision.
#[derive(Clone, Debug)]
pub enum Span<'a> {
    /// A single event.
    One(&'a Event),
    /// Packed deletions.
    Packed(Deletions),
}

/// Where an event is stored: in the list, or at a position within packed deletions.
enum Location<'a> {
    Listed(&'a Event),
    Packed(&'a Deletions, usize),
}

impl Events {
    /// The number of events.
    pub fn len(&self) -> usize {
        self.listed.len() + self.packed().map(Deletions::count).sum::<usize>()
    }

    /// Whether there are no events.
    pub fn is_empty(&self) -> bool {
        self.listed.is_empty() && self.packed.is_empty()
    }

    /// The events that are not packed, which include all puts.
    pub fn listed(&self) -> &[Event] {
        &self.listed
    }

    /// The packed deletions.
    pub fn packed(&self) -> impl Iterator<Item = &Deletions> {
        self.packed.iter().map(|(_, deletions)| deletions)
    }

    /// Whether any deletions are packed.
    pub fn has_packed(&self) -> bool {
        !self.packed.is_empty()
    }

    /// The event at a position.
    pub fn get(&self, at: usize) -> Cow<'_, Event> {
        match self.locate(at) {
            Location::Listed(event) => Cow::Borrowed(event),
            Location::Packed(deletions, at) => Cow::Owned(deletions.event(at)),
        }
    }

    /// The key of the event at a position.
    pub fn key(&self, at: usize) -> Cow<'_, Bytes> {
        match self.locate(at) {
            Location::Listed(event) => Cow::Borrowed(&event.key),
            Location::Packed(deletions, at) => Cow::Owned(deletions.key(at)),
        }
    }

    /// The revision of the event at a position.
    pub fn revision(&self, at: usize) -> Revision {
        match self.locate(at) {
            Location::Listed(event) => event.revision,
            Location::Packed(deletions, at) => deletions.revision(at),
        }
    }

    /// Whether the event at a position is a deletion, and the length of its record.
    pub fn kind_and_length(&self, at: usize) -> (bool, usize) {
        match self.locate(at) {
            Location::Listed(event) => (event.tombstone, event.record.len()),
            Location::Packed(deletions, at) => (true, deletions.record_len(at)),
        }
    }

    /// The number of events before a main revision.
    pub fn before(&self, main: i64) -> usize {
        let packed = self.packed().filter(|deletions| deletions.revision(0).main < main);
        self.listed.partition_point(|event| event.revision.main < main)
            + packed.map(Deletions::count).sum::<usize>()
    }

    /// All events, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Cow<'_, Event>> + Clone {
        (0..self.len()).map(|at| self.get(at))
    }

    /// The events at these positions, in order, without unpacking any.
    pub fn spans(&self, mut positions: Range<usize>) -> impl Iterator<Item = Span<'_>> {
        std::iter::from_fn(move || {
            Some(match self.locate(positions.next()?) {
                Location::Listed(event) => Span::One(event),
                Location::Packed(deletions, at) => {
                    let more = positions.len().min(deletions.count() - at - 1);
                    positions.start += more;
                    Span::Packed(deletions.slice(at..at + 1 + more))
                }
            })
        })
    }

    /// Appends an event.
    pub fn push(&mut self, event: Event) {
        self.listed.push(event);
    }

    /// Appends a span. A short slice of packed deletions is converted to listed events, because the slice
    /// would keep the keys of the whole run in memory.
    pub fn push_span(&mut self, span: Span<'_>) {
        match span {
            Span::One(event) => self.push(event.clone()),
            Span::Packed(deletions) if deletions.count() >= MIN_PACKED => self.push_deletions(deletions),
            Span::Packed(few) => self.listed.extend((0..few.count()).map(|at| few.event(at))),
        }
    }

    /// Moves all events of `other` to the end.
    pub fn append(&mut self, other: &mut Events) {
        let listed = self.listed.len();
        self.packed.extend(other.packed.drain(..).map(|(before, deletions)| (listed + before, deletions)));
        self.listed.append(&mut other.listed);
    }

    fn push_deletions(&mut self, deletions: Deletions) {
        self.packed.push((self.listed.len(), deletions));
    }

    /// The index's entry for the event at a position.
    pub(crate) fn version(&self, at: usize) -> Version {
        match self.locate(at) {
            Location::Listed(event) => event.version(),
            Location::Packed(deletions, at) => deletions.version(at),
        }
    }

    fn locate(&self, mut at: usize) -> Location<'_> {
        for (before, deletions) in &self.packed {
            // `before` is the number of listed events before this run. The earlier runs have been subtracted
            // from `at`, so the two numbers are comparable.
            match at.checked_sub(*before) {
                None => break,
                Some(within) if within < deletions.count() => return Location::Packed(deletions, within),
                Some(_) => at -= deletions.count(),
            }
        }
        Location::Listed(&self.listed[at])
    }
}

impl From<Vec<Event>> for Events {
    fn from(listed: Vec<Event>) -> Events {
        Events { listed, packed: Vec::new() }
    }
}

impl PartialEq for Events {
    fn eq(&self, other: &Events) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Events {}
