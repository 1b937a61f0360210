//! The simulated network between machines.

use super::plan::{MILLISECOND, SECOND, Time};
use crate::Random;

/// The address at which other members reach a machine.
pub(crate) fn peer_url(machine: usize) -> String {
    format!("http://m{machine}:2380")
}

/// The peer URL of a member without flags.
pub(crate) const DEFAULT_URL: &str = "http://localhost:2380";

/// The machine with this peer URL. Nothing runs on that of the default one.
pub(crate) fn machine_at(url: &str) -> usize {
    if url == DEFAULT_URL {
        return super::world::MACHINES - 1;
    }
    let number = url.strip_prefix("http://m").and_then(|rest| rest.strip_suffix(":2380")?.parse().ok());
    number.expect("every URL is that of a machine")
}

/// One direction between two machines.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Link {
    pub(crate) cut: bool,
    /// Appends with data and probes are lost, as with a wrong MTU.
    pub(crate) drops_large: bool,
    /// Out of a thousand.
    pub(crate) loss: u64,
    /// Out of a thousand.
    pub(crate) duplication: u64,
    /// Added to every message.
    pub(crate) delay: Time,
    /// At most so much is added at random: later messages overtake earlier ones.
    pub(crate) jitter: Time,
    /// When the last message without jitter arrives: the next one does not overtake it.
    last_arrival: Time,
    pub(crate) line: Line,
}

/// What a link is like without faults. By default it has no latency and no limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Line {
    latency: Time,
    bytes_per_second: u64,
    /// When the last append arrives.
    busy_until: Time,
    /// The bytes of all appends so far.
    pub(crate) sent: u64,
}

impl Line {
    pub(crate) fn new(latency: Time, bytes_per_second: u64) -> Line {
        Line { latency, bytes_per_second, ..Line::default() }
    }

    pub(crate) fn time_for(&self, bytes: u64) -> Time {
        (bytes * SECOND).checked_div(self.bytes_per_second).unwrap_or(0)
    }
}

/// All links.
pub(crate) struct Network {
    size: usize,
    links: Vec<Link>,
}

impl Network {
    pub(crate) fn new(size: usize) -> Network {
        Network { size, links: vec![Link::default(); size * size] }
    }

    pub(crate) fn link(&mut self, from: usize, to: usize) -> &mut Link {
        &mut self.links[from * self.size + to]
    }

    /// Ends all faults of links.
    pub(crate) fn heal(&mut self) {
        for link in &mut self.links {
            *link = Link { last_arrival: link.last_arrival, line: link.line, ..Link::default() };
        }
    }

    /// The shortest time that a probe would measure.
    pub(crate) fn round_trip(&mut self, one: usize, other: usize) -> Time {
        let time = |link: &Link| link.line.latency + link.delay;
        time(self.link(one, other)) + time(self.link(other, one))
    }

    /// When copies of a message that is sent now arrive: none, one or two.
    pub(crate) fn send(
        &mut self,
        from: usize,
        to: usize,
        now: Time,
        random: &mut Random,
    ) -> [Option<Time>; 2] {
        let link = self.link(from, to);
        if link.cut || link.loss > 0 && random.below(1000) < link.loss {
            return [None, None];
        }
        let twice = link.duplication > 0 && random.below(1000) < link.duplication;
        [Some(link.arrival(now, random)), twice.then(|| link.arrival(now, random))]
    }
}

impl Link {
    /// Ends its faults. New messages may overtake those that were delayed.
    pub(crate) fn repair(&mut self) {
        *self = Link { line: self.line, ..Link::default() };
    }

    /// When an append of so many bytes arrives, which without a limit would arrive `at`. Appends have a
    /// stream of their own, so they keep their order, and other messages overtake them.
    pub(crate) fn queue_append(&mut self, bytes: u64, at: Time) -> Time {
        let line = &mut self.line;
        if line.bytes_per_second == 0 {
            return at;
        }
        line.sent += bytes;
        line.busy_until = line.busy_until.max(at) + line.time_for(bytes);
        line.busy_until
    }

    fn arrival(&mut self, now: Time, random: &mut Random) -> Time {
        let at = now + self.line.latency + self.delay + MILLISECOND / 10 + random.below(MILLISECOND);
        if self.jitter > 0 {
            return at + random.below(self.jitter);
        }
        self.last_arrival = self.last_arrival.max(at);
        self.last_arrival
    }
}
