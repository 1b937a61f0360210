//! Keeps several requests to a distant source in flight, and has the source serve them in order.
//!
//! Each request has a connection of its own, so they can overtake each other. Its [`Turn`] makes the source wait for the
//! previous one, and continue the log or the snapshot where that one has ended.

use std::collections::{BTreeMap, VecDeque};
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;

use crate::host::{Error, Link};
use crate::upstream::LONGEST_LIMIT;
use crate::wire::{Position, Reason, Refusal, Response, Source, Turn};

/// The most requests in flight, and the most bytes that they ask for together.
const MAX_WIDTH: u32 = 8;
const WINDOW: u64 = 4 << 20;
/// The windows by which later responses may be ahead of the oldest one, so that a slow connection does not stop the others.
const AHEAD: usize = 3;
/// The shortest time between two requests in flight. A near source gets one at a time, which costs it the least.
const MIN_GAP: Duration = Duration::from_millis(5);
/// Requests that are held for longer are too many. TCP begins anew with slow start on a connection that is idle for 200 ms.
const SHORT_HOLD: Duration = Duration::from_millis(40);
/// The bytes that the first request asks for, and the fewest.
const FIRST_BYTES: u64 = 256 << 10;
const MIN_BYTES: u64 = 32 << 10;
/// Later ones ask for what arrives in this time, so that a slow link has room for reads and renewals.
const PIECE_TIME: Duration = Duration::from_secs(2);

/// Requests whose results are returned in order, each with a note `T`. They advance only in [`Series::next`] and [`Series::drive`].
pub(crate) struct Series<'a, L, T, F> {
    link: &'a L,
    /// Whether a request may be sent while another one is in flight.
    pub(crate) overlaps: bool,
    /// The turn of the next request.
    turn: Turn,
    flights: VecDeque<Flight<T, F>>,
    /// The number of those that have not ended.
    active: watch::Sender<usize>,
    /// An estimate of the round trip: see [`next_estimate`].
    fastest: Option<Duration>,
}

struct Flight<T, F> {
    note: T,
    sent: Duration,
    future: Pin<Box<F>>,
    ended: Option<(Duration, Result<Response, Error>)>,
}

/// The note of a request, its duration and its result.
pub(crate) type Ended<T> = (T, Duration, Result<Response, Error>);

impl<'a, L: Link, T, F: Future<Output = Result<Response, Error>>> Series<'a, L, T, F> {
    pub(crate) fn new(link: &'a L) -> Self {
        let turn = Turn { series: link.random(), bytes: FIRST_BYTES, ..Turn::default() };
        Series {
            link,
            overlaps: false,
            turn,
            flights: VecDeque::new(),
            active: watch::Sender::new(0),
            fastest: None,
        }
    }

    /// Addresses later requests to `source`, and lets them overlap if it keeps their order.
    pub(crate) fn address(&mut self, source: Option<&Source>) {
        self.turn.source = source.filter(|source| source.keeps_turns).map_or(0, |source| source.id);
        self.overlaps = self.turn.source != 0;
    }

    /// The turn of the next request.
    pub(crate) fn turn(&self) -> Turn {
        let bytes = self.turn.bytes.clamp(MIN_BYTES, WINDOW / u64::from(self.width()));
        Turn { waits: !self.is_empty(), bytes, ..self.turn }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.flights.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.flights.len()
    }

    /// Whether the source has hardly held a request that took so long.
    pub(crate) fn is_prompt(&self, took: Duration) -> bool {
        took < self.fastest.unwrap_or_default() + SHORT_HOLD
    }

    pub(crate) fn notes(&self) -> impl Iterator<Item = &T> {
        self.flights.iter().map(|flight| &flight.note)
    }

    /// The number of requests that may be in flight.
    pub(crate) fn width(&self) -> u32 {
        let round_trip = self.fastest.filter(|_| self.overlaps).unwrap_or_default();
        (round_trip.div_duration_f32(MIN_GAP) as u32).clamp(1, MAX_WIDTH)
    }

    /// Completes when the next request may be sent, and never if it is not wanted, or if the oldest must be taken first.
    /// Requests are spread over the round trip, or a burst would use up all of them.
    pub(crate) fn room(&self, is_wanted: bool) -> impl Future<Output = ()> + use<'a, L, T, F> {
        let (link, width, mut active) = (self.link, self.width() as usize, self.active.subscribe());
        let has_room = is_wanted && self.flights.len() <= AHEAD * (width - 1);
        let due = self.flights.back().map(|last| last.sent + self.fastest.unwrap_or_default() / self.width());
        async move {
            if !has_room || active.wait_for(|active| *active < width).await.is_err() {
                pending().await
            } else if let Some(left) = due.and_then(|due| due.checked_sub(link.now())) {
                link.sleep(left).await;
            }
        }
    }

    pub(crate) fn push(&mut self, note: T, request: F) {
        self.turn.number += 1;
        self.active.send_modify(|active| *active += 1);
        self.flights.push_back(Flight {
            note,
            sent: self.link.now(),
            future: Box::pin(request),
            ended: None,
        });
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
        if let Ok(response) = &result {
            self.fastest = Some(self.fastest.map_or(took, |fastest| next_estimate(fastest, took)));
            if !response.entries.is_empty()
                || response.piece.as_ref().is_some_and(|piece| !piece.bytes.is_empty())
            {
                self.turn.bytes = (response.encoded_len() as f64 * PIECE_TIME.div_duration_f64(took)) as u64;
            }
        }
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

/// The duration of the fastest request estimates the round trip. A route can become longer, so slower requests raise the estimate
/// a little, as far as that allows more overlap.
fn next_estimate(before: Duration, took: Duration) -> Duration {
    (before + MIN_GAP / 3).min(MAX_WIDTH * MIN_GAP).max(before).min(took)
}

/// Where a response has ended, in the log or in a snapshot.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor {
    pub(crate) position: Position,
    /// The bytes by which a large entry has exceeded what was asked for. The next requests get that much less.
    pub(crate) excess: u64,
    pub(crate) offset: u64,
}

/// The number of the last request of a series that was served, and its outcome.
type Served = Option<(u64, Result<Cursor, Refusal>)>;

/// The series that a source serves, by ID, each with the time of its last use.
#[derive(Default)]
pub(crate) struct Turns(Mutex<BTreeMap<u64, (Duration, watch::Sender<Served>)>>);

impl Turns {
    /// Waits until the request before `turn` is served. Its refusal also applies to this one.
    pub(crate) async fn wait(&self, link: &impl Link, turn: Turn) -> Result<Cursor, Refusal> {
        let (mut served, previous) = (self.find(turn, link.now()).subscribe(), turn.number.saturating_sub(1));
        let reached = async {
            let last = served.wait_for(|last| last.as_ref().is_some_and(|(number, _)| *number >= previous));
            last.await.ok()?.clone()
        };
        match clock::timeout(link, LONGEST_LIMIT, reached).await.flatten() {
            Some((number, outcome)) if number == previous => outcome,
            _ => Err(Refusal::new(Reason::Unavailable, "has missed a request")),
        }
    }

    /// Notes the outcome of `turn`, for the next request.
    pub(crate) fn end(&self, turn: Turn, outcome: Result<Cursor, Refusal>, now: Duration) {
        self.find(turn, now).send_modify(|last| {
            if last.as_ref().is_none_or(|(number, _)| *number < turn.number) {
                *last = Some((turn.number, outcome));
            }
        });
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_overlap_once_a_near_source_has_become_distant() {
        let [near, far, held] = [1, 80, 500].map(Duration::from_millis);
        assert!(next_estimate(near, held) < MIN_GAP);
        assert_eq!([far; 30].into_iter().fold(near, next_estimate), MAX_WIDTH * MIN_GAP);
        assert_eq!((next_estimate(far, held), next_estimate(far, near)), (far, near));
    }
}
