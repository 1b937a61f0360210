//! The simulated network between machines.

use super::plan::{MILLISECOND, Time};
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
            *link = Link { last_arrival: link.last_arrival, ..Link::default() };
        }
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
    fn arrival(&mut self, now: Time, random: &mut Random) -> Time {
        let at = now + self.delay + MILLISECOND / 10 + random.below(MILLISECOND);
        if self.jitter > 0 {
            return at + random.below(self.jitter);
        }
        self.last_arrival = self.last_arrival.max(at);
        self.last_arrival
    }
}
