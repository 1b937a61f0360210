//! Decides how many requests to a source are in flight, how many bytes each asks for, and when the next one
//! is sent.
//!
//! The *width* is the number of requests that the round-trip time makes worthwhile: one for a near source,
//! and more for a distant one.

use std::time::Duration;

/// The most requests in flight.
const MAX_WIDTH: u32 = 8;
/// Responses are processed in order, so a request whose response arrives early stays *open*: sent, but not
/// yet processed. The number of open requests may be about this many times the width, so that one slow
/// connection does not stop the others.
const AHEAD: usize = 3;
/// The shortest time between the sending of two requests that overlap. The width is the number of such gaps
/// in a round trip. So a near source gets one request at a time, which costs that source the least.
const MIN_GAP: Duration = Duration::from_millis(5);
/// The shortest time between two requests to a near source under load. The pause lets entries accumulate, so
/// that the source sends fewer and larger responses.
const NEAR_SOURCE_GAP: Duration = Duration::from_millis(3);
/// If the source holds a request for longer than this, too many requests are open. Long holds are avoided
/// because TCP falls back to slow start on a connection that is idle for 200 ms.
const SHORT_HOLD: Duration = Duration::from_millis(40);
/// The bytes that the first request asks for. The next two constants bound the bytes that any request asks
/// for.
const FIRST_BYTES: usize = 256 << 10;
const MIN_BYTES: usize = 32 << 10;
const MAX_BYTES: usize = 1 << 20;
/// Later requests ask for as many bytes as arrive in this time, so that a slow link also has room for
/// clients' reads and lease renewals.
const PIECE_TIME: Duration = Duration::from_secs(2);
/// The bytes that a link must carry in [`PIECE_TIME`] for each connection. If more connections than that
/// share the link, TCP leaves some of them silent for many seconds, as if their source was lost.
const BYTES_PER_CONNECTION: usize = 128 << 10;

/// What a response shows about the data that its source has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backlog {
    /// The response shows nothing, since it belongs to a read or a write.
    Unknown,
    /// The source has sent its last entries. The value is their number.
    Sent(usize),
    /// The source has more.
    Remains,
}

/// The rules for one series of requests. A request is *open* from its sending until its response is
/// processed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    /// The most bytes that all open requests ask for together.
    memory: usize,
    max_width: u32,
    /// The number of connections that the link has room for.
    link_connections: usize,
    /// The estimated round-trip time. None before the first response.
    round_trip: Option<Duration>,
    /// The bytes that would arrive in [`PIECE_TIME`] at the measured rate.
    bytes: usize,
    backlog: Backlog,
    /// Whether the source has much more data. A small response with [`Backlog::Remains`] does not set this,
    /// because the remaining data has then only just arrived at the source.
    is_far_behind: bool,
    /// The number of open requests that the source has work for.
    useful_requests: usize,
}

impl Window {
    pub(crate) fn new(memory: usize) -> Window {
        Window {
            memory,
            max_width: MAX_WIDTH,
            link_connections: 1,
            round_trip: None,
            bytes: FIRST_BYTES,
            backlog: Backlog::Unknown,
            is_far_behind: false,
            useful_requests: 1,
        }
    }

    /// Sets whether a request may be sent while another one is in flight.
    pub(crate) fn allow_overlap(&mut self, is_allowed: bool) {
        self.max_width = if is_allowed { MAX_WIDTH } else { 1 };
    }

    /// Records a response with `size` bytes of data. `open` is the number of requests that are still open.
    pub(crate) fn receive(&mut self, took: Duration, size: usize, backlog: Backlog, open: usize) {
        // The fastest request estimates the round trip. A route can become longer, so slower requests raise
        // the estimate a little, but only up to the round trip at which the width reaches `MAX_WIDTH`.
        let raise = |before: Duration| (before + MIN_GAP / 3).min(MAX_WIDTH * MIN_GAP).max(before).min(took);
        let round_trip = *self.round_trip.insert(self.round_trip.map_or(took, raise));
        if size > 0 {
            self.bytes = (size as f64 * PIECE_TIME.div_duration_f64(took)) as usize;
            let used = self.connections().min(open + 1);
            // A quick response may have been too short to show the link's capacity, so it never lowers the
            // number of connections.
            let least = if took < PIECE_TIME / 2 { used + 1 } else { 1 };
            // The link gets one more connection than the measured rate has room for. On a long or lossy link
            // each connection is slow by itself, so the measured rate can be below the link's capacity.
            self.link_connections =
                (self.bytes.saturating_mul(used).div_ceil(BYTES_PER_CONNECTION) + 1).max(least);
        } else if backlog == Backlog::Unknown {
            // Reads and writes are small, so the bandwidth does not limit their number.
            self.link_connections = usize::MAX;
        }
        self.backlog = backlog;
        self.is_far_behind = backlog == Backlog::Remains && !(1..FIRST_BYTES / 2).contains(&size);
        self.useful_requests = match backlog {
            Backlog::Unknown | Backlog::Remains => usize::MAX,
            // `open + 1` requests were open before this response. A prompt response with entries raises that
            // number by one. An empty or a late one lowers it by one.
            Backlog::Sent(1..) if took < round_trip + SHORT_HOLD => open + 2,
            Backlog::Sent(_) => open.max(1),
        };
    }

    /// The number of requests that may be in flight.
    pub(crate) fn connections(&self) -> usize {
        self.link_connections.min(self.width() as usize)
    }

    /// The number of requests that may be in flight on a link with enough bandwidth.
    pub(crate) fn width(&self) -> u32 {
        (self.round_trip.unwrap_or_default().div_duration_f32(MIN_GAP) as u32).clamp(1, self.max_width)
    }

    /// The bytes that the next request asks for.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.min(self.memory / self.most_open()).clamp(MIN_BYTES, MAX_BYTES)
    }

    /// The time between the last request and the next one. `None` if one of the `open` ones must be processed
    /// first.
    pub(crate) fn gap(&self, open: usize) -> Option<Duration> {
        (open < self.useful_requests.min(self.most_open())).then(|| match (open, self.backlog) {
            // After a response with a single entry, a client is probably waiting for each entry, so the next
            // request is not delayed.
            (0, Backlog::Unknown | Backlog::Sent(1)) => Duration::ZERO,
            (0, _) if self.width() > 1 || self.is_far_behind => Duration::ZERO,
            (0, _) => NEAR_SOURCE_GAP,
            _ if self.is_far_behind => MIN_GAP,
            // Requests are spread over the round trip. Otherwise one burst of entries would use up all
            // requests that may be open.
            _ => self.round_trip.unwrap_or_default() / self.width(),
        })
    }

    /// The most requests that may be open.
    fn most_open(&self) -> usize {
        1 + AHEAD * (self.width() as usize - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::Backlog::{Remains, Sent, Unknown};
    use super::*;

    #[test]
    fn responses_decide_the_width_the_size_and_the_gap() {
        // Responses with their milliseconds and KiB; the open requests; and the width, KiB and gap in
        // milliseconds that follow.
        #[rustfmt::skip]
        let cases: [(&str, &[_], _, _); 18] = [
            ("the first request is sent at once", &[], 0, (1, 256, Some(0))),
            ("nothing overlaps it", &[], 1, (1, 256, None)),
            ("a near source gets one request", &[(2, 1, Remains)], 1, (1, 1000, None)),
            ("also after a held one", &[(1, 0, Sent(0)), (500, 0, Remains)], 1, (1, 256, None)),
            ("under load it gets a pause", &[(2, 1, Sent(9))], 0, (1, 1000, Some(3))),
            ("a lone client does not wait", &[(2, 1, Sent(1))], 0, (1, 1000, Some(0))),
            ("nor does a read", &[(2, 0, Unknown)], 0, (1, 256, Some(0))),
            ("nor does a backlog", &[(2, 256, Remains)], 0, (1, 1024, Some(0))),
            ("a busy source is not a backlog", &[(160, 1, Remains)], 3, (8, 32, Some(20))),
            ("distant reads are spread", &[(160, 0, Unknown)], 3, (8, 256, Some(20))),
            ("a backlog is not spread, and fits the memory", &[(160, 256, Remains)], 21, (8, 512, Some(5))),
            ("a slow connection stops the others at last", &[(160, 256, Remains)], 22, (8, 512, None)),
            ("a slow link gets small pieces", &[(80, 0, Remains), (8000, 256, Remains)], 1, (8, 64, Some(5))),
            ("but not tiny ones", &[(80, 0, Remains), (8000, 32, Remains)], 1, (8, 32, Some(10))),
            ("prompt entries add a request", &[(80, 1, Sent(1))], 2, (8, 32, Some(10))),
            ("held entries remove one", &[(80, 1, Sent(1)), (200, 1, Sent(1))], 2, (8, 32, None)),
            ("an idle source gets one", &[(80, 0, Sent(0))], 1, (8, 256, None)),
            ("a route becomes shorter", &[(80, 0, Unknown), (1, 0, Unknown)], 1, (1, 256, None)),
        ];
        for (claim, responses, open, expected) in cases {
            let mut window = Window::new(11 << 20);
            for &(took, size, backlog) in responses {
                window.receive(Duration::from_millis(took), size << 10, backlog, open);
            }
            let gap = window.gap(open).map(|gap| gap.as_millis());
            assert_eq!((window.width(), window.bytes() >> 10, gap), expected, "{claim}");
        }
    }

    #[test]
    fn a_link_gets_only_as_many_connections_as_it_has_room_for() {
        for (mbit, expected) in [(0.1, 2), (1.0, 3), (3.0, 7), (100.0, 8)] {
            for entry in [1_000, 1_000_000] {
                let mut window = Window::new(11 << 20);
                window.receive(Duration::from_millis(40), 0, Remains, 0);
                assert_eq!(window.connections(), 1, "nothing is known about the link");
                for _ in 0..10 {
                    let used = window.connections();
                    let size = window.bytes().max(entry);
                    let took = Duration::from_secs_f64(0.04 + (8 * used * size) as f64 / (mbit * 1e6));
                    window.receive(took, size, Remains, used - 1);
                    assert_eq!(window.connections(), expected, "{mbit} Mbit/s, entries of {entry} bytes");
                }
            }
        }
    }

    #[test]
    fn individually_slow_connections_are_joined_by_more() {
        for (bytes_per_second, expected) in [(40_000, 3), (60_000, 8)] {
            let mut window = Window::new(11 << 20);
            for _ in 0..10 {
                window.receive(PIECE_TIME, 2 * bytes_per_second, Remains, window.connections() - 1);
            }
            assert_eq!(window.connections(), expected, "{bytes_per_second} bytes per second");
        }
    }

    #[test]
    fn short_responses_do_not_make_a_link_look_slow() {
        for (size, backlog) in [(100, Sent(1)), (100, Remains), (0, Unknown)] {
            let mut window = Window::new(11 << 20);
            for open in 0..8 {
                window.receive(Duration::from_millis(160), size, backlog, open);
            }
            assert_eq!(window.connections(), 8, "{backlog:?}");
        }
    }

    #[test]
    fn requests_overlap_once_a_near_source_has_become_distant_unless_that_is_forbidden() {
        let mut window = Window::new(0);
        for took in [1].into_iter().chain([80; 30]) {
            window.receive(Duration::from_millis(took), 0, Unknown, 0);
        }
        assert_eq!(window.width(), MAX_WIDTH);
        window.allow_overlap(false);
        assert_eq!((window.width(), window.gap(1)), (1, None));
    }
}
