//! Decides whether the client of a watch stream is behind, and so gets batches.
//!
//! A long queue alone proves nothing, since a burst of writes makes one for every client. The client is behind once the connection
//! has also made that queue wait. It then stays behind for as long as events keep coming fast. Otherwise single responses would fill
//! its receive window again, and a quiet watcher would wait behind all of them.

use std::time::Duration;

use tokio::time::Instant;

/// So many responses may wait without any effect, as in etcd.
const BACKLOG: usize = 128;

/// How long the connection may keep a longer queue waiting.
const PATIENCE: Duration = Duration::from_millis(25);

/// A shorter pause between two responses is the time that the transport needs for its own work.
const SHORTEST_WAIT: Duration = Duration::from_micros(200);

/// For how long a stream that is behind collects events once it has sent all.
const GATHERING: Duration = Duration::from_millis(10);

/// How one stream's client takes its responses.
#[derive(Debug, Default)]
pub struct Lag {
    /// When the connection was given the last response.
    given_at: Option<Instant>,
    /// The waits for the connection since the queue was last short.
    waited: Duration,
    is_behind: bool,
}

impl Lag {
    /// Whether the stream gets batches.
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// The stream has made a response.
    pub fn given(&mut self) {
        self.given_at = Some(Instant::now());
    }

    /// The connection asks for the next response. If that exists already, no call of [`Lag::given`] is needed.
    pub fn asked(&mut self) {
        let now = Instant::now();
        let pause = self.given_at.replace(now).map_or(Duration::ZERO, |given| now - given);
        self.waited += if pause < SHORTEST_WAIT { Duration::ZERO } else { pause };
    }

    /// Call it before responses are made. `waiting` counts those in the queue. True if the stream has just fallen behind.
    pub fn falls_behind(&mut self, waiting: impl FnOnce() -> usize) -> bool {
        if self.is_behind || self.waited.is_zero() {
            return false;
        }
        if waiting() <= BACKLOG {
            self.waited = Duration::ZERO;
        }
        self.is_behind = self.waited >= PATIENCE;
        self.is_behind
    }

    /// Lets events collect. Call it when a stream that is behind has sent all, and then [`Lag::gathered`].
    pub async fn gather() {
        tokio::time::sleep(GATHERING).await;
    }

    /// The stream keeps up again if few responses have collected.
    pub fn gathered(&mut self, waiting: usize) {
        if waiting <= BACKLOG {
            *self = Lag::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_long_queue_that_waits_for_the_connection_is_behind() {
        // The microseconds that the connection needs for each response, the queue meanwhile, and the result.
        for (pauses, queue, is_behind) in [
            (vec![100; 10_000], vec![50_000], false),
            (vec![3_000_000], vec![128], false),
            (vec![25_000], vec![129], true),
            (vec![1_000; 25], vec![129], true),
            (vec![1_000; 500], [vec![9_000; 24], vec![0]].concat(), false),
        ] {
            let mut lag = Lag::default();
            for (pause, waiting) in pauses.iter().zip(queue.iter().cycle()) {
                lag.given();
                tokio::time::advance(Duration::from_micros(*pause)).await;
                lag.asked();
                lag.falls_behind(|| *waiting);
                // Waiting for events is no wait for the connection.
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert_eq!(lag.is_behind(), is_behind, "{} of {}", queue[0], pauses[0]);
            lag.gathered(129);
            assert_eq!(lag.is_behind(), is_behind);
            lag.gathered(128);
            assert!(!lag.is_behind());
        }
    }
}
