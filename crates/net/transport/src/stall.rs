//! Counts the seconds for which a client makes no progress. The memory budget decides when that is too long.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// The duration of a wait for a client. It counts timer ticks instead of elapsed time, so that a pause of
/// this process is not held against the client.
#[derive(Default)]
pub(crate) struct Stall {
    timer: Option<Pin<Box<Sleep>>>,
    pub(crate) seconds: u32,
}

impl Stall {
    /// Ready after each further second.
    pub(crate) fn poll_tick(&mut self, context: &mut Context<'_>) -> Poll<()> {
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(SECOND))).as_mut().poll(context));
        (self.timer, self.seconds) = (None, self.seconds.saturating_add(1));
        Poll::Ready(())
    }
}
