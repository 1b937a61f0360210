//! Decides whether the client of a watch stream is behind. Such a stream gets its events in batches.
//!
//! Each stream has a queue of unsent responses. A long queue alone proves nothing, since a burst of writes
//! causes one for every client. So a client counts as behind only if its queue is long and the connection is
//! also slow to accept responses.
//!
//! The stream then stays behind for as long as events keep coming fast, even if its queue empties. If it
//! returned to one response per event at once, those responses would fill the client's receive window again,
//! and would delay the events of every other watcher on the stream.

use std::time::Duration;

use tokio::time::Instant;

/// Up to this many queued responses never make a stream count as behind, as in etcd.
const MAX_SHORT_QUEUE: usize = 128;

/// A stream is behind once the connection has delayed a queue of more than [`MAX_SHORT_QUEUE`] responses for
/// this long in total.
const MAX_DELAY: Duration = Duration::from_millis(25);

/// A pause between two responses that is shorter than this is the transport's own work, and does not count as
/// a wait.
const SHORTEST_WAIT: Duration = Duration::from_micros(200);

/// For how long a stream that is behind collects events after it has emptied its queue.
const GATHER_TIME: Duration = Duration::from_millis(10);

/// Tracks how fast the client of one stream reads its responses.
#[derive(Debug, Default)]
pub struct Lag {
    /// When the connection was given the last response.
    responded_at: Option<Instant>,
    /// The total time for which the stream has waited for the connection since the queue was last short.
    waited: Duration,
    is_behind: bool,
}

impl Lag {
    /// Whether the stream gets batches.
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Records that the stream has handed a response to the connection.
    pub fn responded(&mut self) {
        self.responded_at = Some(Instant::now());
    }

    /// Records that the connection polls for the next response, and counts the pause since the last response
    /// as a wait. The poll also counts as the time of a response, so if the next response is ready at once,
    /// no call of [`Lag::responded`] is needed.
    pub fn polled(&mut self) {
        let now = Instant::now();
        let pause = self.responded_at.replace(now).map_or(Duration::ZERO, |responded| now - responded);
        self.waited += if pause < SHORTEST_WAIT { Duration::ZERO } else { pause };
    }

    /// Returns true if the stream has just fallen behind. Call it before responses are built. `queue_length`
    /// returns the length of the queue.
    pub fn falls_behind(&mut self, queue_length: impl FnOnce() -> usize) -> bool {
        if self.is_behind || self.waited.is_zero() {
            return false;
        }
        if queue_length() <= MAX_SHORT_QUEUE {
            self.waited = Duration::ZERO;
        }
        self.is_behind = self.waited >= MAX_DELAY;
        self.is_behind
    }

    /// Sleeps while events collect. Call it when a stream that is behind has emptied its queue, and then call
    /// [`Lag::gathered`].
    pub async fn gather() {
        tokio::time::sleep(GATHER_TIME).await;
    }

    /// Marks the stream as no longer behind if only few responses (`queue_length`) have collected.
    pub fn gathered(&mut self, queue_length: usize) {
        if queue_length <= MAX_SHORT_QUEUE {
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
            for (pause, queue_length) in pauses.iter().zip(queue.iter().cycle()) {
                lag.responded();
                tokio::time::advance(Duration::from_micros(*pause)).await;
                lag.polled();
                lag.falls_behind(|| *queue_length);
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
