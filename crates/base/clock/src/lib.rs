//! Time for `async` code that runs both in the server and in the simulator.
//!
//! The server implements [`Clock`] with tokio's timers, and the simulator with its event queue. Code that is
//! generic over the trait may use `tokio::sync`, which needs no runtime. It must not use `tokio::time`,
//! `tokio::spawn`, or `select!` without `biased`, which draws a random number.

mod retry;

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

pub use retry::{Backoff, retry};

/// A monotonic clock with timers.
pub trait Clock {
    /// The time since the process started.
    fn now(&self) -> Duration;

    /// Completes after `time`.
    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send;
}

/// The output of the future that completes first. `first` wins if both are ready.
pub async fn race<T>(first: impl Future<Output = T>, second: impl Future<Output = T>) -> T {
    let mut first = pin!(first);
    let mut second = pin!(second);
    std::future::poll_fn(|context| match first.as_mut().poll(context) {
        Poll::Pending => second.as_mut().poll(context),
        ready => ready,
    })
    .await
}

/// The output of `future`, or `None` if it does not complete within `limit`.
pub async fn timeout<T>(clock: &impl Clock, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    let expired = async {
        clock.sleep(limit).await;
        None
    };
    race(async { Some(future.await) }, expired).await
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::task::{Context, Waker};

    use super::*;

    /// A clock whose timers have all expired.
    struct Expired;

    impl Clock for Expired {
        fn now(&self) -> Duration {
            Duration::MAX
        }

        async fn sleep(&self, _: Duration) {}
    }

    #[test]
    fn a_ready_future_wins_against_an_expired_timer() {
        let context = &mut Context::from_waker(Waker::noop());
        assert_eq!(pin!(timeout(&Expired, Duration::ZERO, ready(7))).poll(context), Poll::Ready(Some(7)));
        assert_eq!(pin!(timeout(&Expired, Duration::ZERO, pending::<u8>())).poll(context), Poll::Ready(None));
    }
}
