//! Keeps several requests to a distant source in flight, and makes the source serve them in order.
//!
//! Each request has a connection of its own, so they can overtake each other. Its [`Turn`] makes the source
//! wait for the previous one, and continue the log or the snapshot where that one has ended.

use std::collections::{BTreeMap, VecDeque};
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::host::{Error, Link};
use crate::upstream::LONGEST_LIMIT;
use crate::window::{Backlog, Window};
use crate::wire::{Position, Reason, Refusal, Response, Source, Turn};

/// A sequence of requests whose results are returned in order. The caller attaches a *note* `T` to each
/// request, and gets it back with the result. The requests make progress only in [`Series::next`] and
/// [`Series::drive`].
pub(crate) struct Series<'a, L, T, F> {
    /// The part of the host that provides the clock and random numbers here.
    link: &'a L,
    /// Decides how many requests may be in flight, their size and their pace.
    window: Window,
    /// The turn of the next request.
    turn: Turn,
    flights: VecDeque<Flight<T, F>>,
    /// The number of requests that have not completed.
    active: watch::Sender<usize>,
    last_sent: Duration,
}

/// A request whose result the caller has not taken yet.
struct Flight<T, F> {
    note: T,
    sent: Duration,
    future: Pin<Box<F>>,
    /// The duration and the result, once the request has completed.
    ended: Option<(Duration, Result<Response, Error>)>,
}

/// The note of a request, its duration and its result.
pub(crate) type Ended<T> = (T, Duration, Result<Response, Error>);

impl<'a, L: Link, T, F: Future<Output = Result<Response, Error>>> Series<'a, L, T, F> {
    /// A new series, whose requests ask for at most `memory` bytes together.
    pub(crate) fn new(link: &'a L, memory: usize) -> Self {
        Series {
            link,
            window: Window::new(memory),
            turn: Turn { series: link.random(), ..Turn::default() },
            flights: VecDeque::new(),
            active: watch::Sender::new(0),
            last_sent: Duration::ZERO,
        }
    }

    /// Allows only the process `source` to serve later requests, since a load balancer can lead to several,
    /// and lets the requests overlap. With None, any process may respond, and one request is sent at a time.
    pub(crate) fn address(&mut self, source: Option<&Source>) {
        self.turn.source = source.map_or(0, |source| source.id);
        self.window.allow_overlap(self.turn.source != 0);
    }

    /// The turn of the next request.
    pub(crate) fn turn(&self) -> Turn {
        Turn { waits: !self.is_empty(), bytes: self.window.bytes() as u64, ..self.turn }
    }

    /// Reports the latest response to the window: its duration, its size, and what it shows about the data
    /// that the source has left (`backlog`).
    pub(crate) fn measure(&mut self, took: Duration, size: usize, backlog: Backlog) {
        self.window.receive(took, size, backlog, self.flights.len());
    }

    /// Whether several requests may be in flight.
    pub(crate) fn overlaps(&self) -> bool {
        self.window.width() > 1
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.flights.is_empty()
    }

    pub(crate) fn notes(&self) -> impl Iterator<Item = &T> {
        self.flights.iter().map(|flight| &flight.note)
    }

    /// Completes when the next request may be sent. Never completes if `is_wanted` is false, or if the oldest
    /// result must be consumed first.
    pub(crate) fn room(&self, is_wanted: bool) -> impl Future<Output = ()> + use<'a, L, T, F> {
        let link = self.link;
        let most = self.window.connections();
        let mut active = self.active.subscribe();
        // `gap` returns the pause between the last request and the next, or None if a result must be consumed
        // first.
        let due = self.window.gap(self.flights.len()).filter(|_| is_wanted).map(|gap| self.last_sent + gap);
        async move {
            if due.is_none() || active.wait_for(|active| *active < most).await.is_err() {
                pending().await
            } else if let Some(left) =
                due.and_then(|due| due.checked_sub(link.now())).filter(|left| !left.is_zero())
            {
                link.sleep(left).await;
            }
        }
    }

    /// Adds a request, which must have the turn that [`Series::turn`] has just returned.
    pub(crate) fn push(&mut self, note: T, request: F) {
        self.turn.number += 1;
        self.last_sent = self.link.now();
        self.active.send_modify(|active| *active += 1);
        self.flights.push_back(Flight { note, sent: self.last_sent, future: Box::pin(request), ended: None });
    }

    /// Waits until the oldest request ends. None if `other` completes first.
    pub(crate) async fn next(&mut self, other: impl Future<Output = ()>) -> Option<Ended<T>> {
        let mut other = pin!(other);
        poll_fn(|context| {
            self.poll(context);
            if other.as_mut().poll(context).is_ready() {
                return Poll::Ready(None);
            }
            self.pop().map_or(Poll::Pending, |ended| Poll::Ready(Some(ended)))
        })
        .await
    }

    /// Advances the requests while `work` runs.
    pub(crate) async fn drive<R>(&mut self, work: impl Future<Output = R>) -> R {
        let requests = poll_fn(|context| {
            self.poll(context);
            Poll::Pending
        });
        clock::race(requests, work).await
    }

    /// The response to the oldest request, if it has arrived.
    pub(crate) fn peek(&self) -> Option<&Response> {
        self.flights.front()?.ended.as_ref()?.1.as_ref().ok()
    }

    fn pop(&mut self) -> Option<Ended<T>> {
        let (took, result) = self.flights.front_mut()?.ended.take()?;
        Some((self.flights.pop_front()?.note, took, result))
    }

    fn poll(&mut self, context: &mut Context<'_>) {
        for flight in self.flights.iter_mut().filter(|flight| flight.ended.is_none()) {
            if let Poll::Ready(result) = flight.future.as_mut().poll(context) {
                flight.ended = Some((self.link.now() - flight.sent, result));
                self.active.send_modify(|active| *active -= 1);
            }
        }
    }
}

/// Where a response has ended, in the log or in a snapshot.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor {
    pub(crate) position: Position,
    /// The bytes by which a large entry has exceeded the requested size. The next requests get that much
    /// less.
    pub(crate) excess: u64,
    /// The bytes of the snapshot that were sent.
    pub(crate) offset: u64,
}

/// The number of the last request of a series that was served, and its outcome.
type Served = Option<(u64, Result<Cursor, Refusal>)>;

/// The series that a source serves, by ID, each with the time of its last use.
#[derive(Default)]
pub(crate) struct Turns(Mutex<BTreeMap<u64, (Duration, watch::Sender<Served>)>>);

impl Turns {
    /// Waits until the request before `turn` is served. If that request was refused, so is this one.
    pub(crate) async fn wait(&self, link: &impl Link, turn: Turn) -> Result<Cursor, Refusal> {
        let mut served = self.find(turn, link.now()).subscribe();
        let previous = turn.number.saturating_sub(1);
        let reached = async {
            let last = served.wait_for(|last| last.as_ref().is_some_and(|(number, _)| *number >= previous));
            last.await.ok()?.clone()
        };
        // `LONGEST_LIMIT` is the longest time that a replica waits for a silent source.
        match clock::timeout(link, LONGEST_LIMIT, reached).await.flatten() {
            Some((number, outcome)) if number == previous => outcome,
            _ => Err(Refusal::new(
                Reason::Unavailable,
                "did not receive the previous request of this replica in time",
            )),
        }
    }

    /// Records the outcome of `turn`, for the next request.
    pub(crate) fn end(&self, turn: Turn, outcome: Result<Cursor, Refusal>, now: Duration) {
        self.find(turn, now).send_modify(|last| {
            if last.as_ref().is_none_or(|(number, _)| *number < turn.number) {
                *last = Some((turn.number, outcome));
            }
        });
    }

    /// The progress of the series of `turn`. If the series is new, it is added, and series that have long
    /// been unused are dropped.
    fn find(&self, turn: Turn, now: Duration) -> watch::Sender<Served> {
        let mut all = self.0.lock();
        if !all.contains_key(&turn.series) {
            all.retain(|_, (used, _)| now.saturating_sub(*used) < 10 * LONGEST_LIMIT);
        }
        let (used, served) = all.entry(turn.series).or_default();
        *used = now;
        served.clone()
    }
}
