//! Retries with exponential backoff.

use std::time::Duration;

use crate::Clock;

/// The delays between attempts. Each is twice as long as the one before, up to a limit.
///
/// Work that is repeated until it succeeds uses [`retry`]. A loop that goes on after a success, or whose
/// delay an event can interrupt, takes its delays from this type and reports its failures itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    next: Duration,
}

impl Backoff {
    /// Delays that begin at `first`, and never exceed `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { first, longest, next: first }
    }

    /// The delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.next_delay_within(self.longest)
    }

    /// The delay before the next attempt, shortened to `limit`. Later delays grow from the shortened one.
    pub fn next_delay_within(&mut self, limit: Duration) -> Duration {
        let delay = self.next.min(self.longest).min(limit);
        self.next = delay.saturating_mul(2);
        delay
    }

    /// Begins again with the first delay.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

/// Repeats `attempt` until it succeeds. `report` gets the error of each attempt before the delay, and `None`
/// after the success.
pub async fn retry<T, E, Attempt: Future<Output = Result<T, E>>>(
    clock: &impl Clock,
    mut backoff: Backoff,
    mut attempt: impl FnMut() -> Attempt,
    mut report: impl FnMut(Option<E>),
) -> T {
    loop {
        match attempt().await {
            Ok(output) => {
                report(None);
                return output;
            }
            Err(error) => report(Some(error)),
        }
        clock.sleep(backoff.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A clock that jumps to the end of each sleep.
    #[derive(Default)]
    struct Jumping(Cell<Duration>);

    impl Clock for Jumping {
        fn now(&self) -> Duration {
            self.0.get()
        }

        fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send {
            self.0.set(self.0.get() + time);
            ready(())
        }
    }

    #[test]
    fn delays_double_up_to_the_limit_until_a_reset() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_secs()), [1, 2, 4, 5, 5]);
        assert_eq!([backoff.next_delay_within(2 * SECOND), backoff.next_delay()], [2 * SECOND, 4 * SECOND]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), SECOND);
        assert_eq!(Backoff::new(5 * SECOND, SECOND).next_delay(), SECOND);
        let mut endless = Backoff::new(SECOND, Duration::MAX);
        assert_eq!((0..200).map(|_| endless.next_delay()).last(), Some(Duration::MAX));
    }

    #[test]
    fn each_failure_is_reported_before_its_delay_and_the_success_at_once() {
        let clock = Jumping::default();
        let mut results = [Err('a'), Err('b'), Err('c'), Ok(7)].into_iter();
        let mut reports = Vec::new();
        let attempt = || ready(results.next().expect("no attempt follows a success"));
        let report = |error| reports.push((clock.now().as_secs(), error));
        let output = pin!(retry(&clock, Backoff::new(SECOND, 3 * SECOND), attempt, report))
            .poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(output, Poll::Ready(7));
        assert_eq!(reports, [(0, Some('a')), (1, Some('b')), (3, Some('c')), (6, None)]);
    }
}
