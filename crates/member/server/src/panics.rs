//! Catches and reports panics in [optional controllers](controllers::optional). A member can serve without
//! these controllers, so their panics need not stop it.
//!
//! Such a controller may happen to run Raft or apply entries. A panic inside Raft or while applying stops the
//! member even if the panic is caught here (`engine/drive.rs`).

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use clock::Backoff;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The delays before a controller is restarted.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// For how long a panic is reported. If the controller panics again within this time, its restart delay
/// grows.
const REMEMBERED: Duration = Duration::from_secs(900);

/// The last panic of each controller.
#[derive(Default)]
pub(crate) struct Panics(Mutex<BTreeMap<&'static str, Panic>>);

struct Panic {
    at: Instant,
    backoff: Backoff,
    text: String,
}

impl Panics {
    /// Runs `work`. After a panic it returns the delay before the next attempt.
    pub(crate) async fn catch<T>(
        &self,
        controller: &'static str,
        work: impl Future<Output = T>,
    ) -> Result<T, Duration> {
        let work = async {
            // Panics if a test requests that.
            crate::test_settings::failpoint(controller);
            work.await
        };
        AssertUnwindSafe(work).catch_unwind().await.map_err(|panic| self.record(controller, text(&*panic)))
    }

    /// Like [`Panics::catch`], for synchronous work.
    pub(crate) fn catch_now<T>(
        &self,
        controller: &'static str,
        work: impl FnOnce() -> T,
    ) -> Result<T, Duration> {
        self.catch(controller, async { work() }).now_or_never().expect("nothing is awaited")
    }

    fn record(&self, controller: &'static str, text: String) -> Duration {
        let mut panics = self.0.lock();
        let last = panics.get(controller).filter(|last| last.at.elapsed() < REMEMBERED);
        let mut backoff = last.map_or(BACKOFF, |last| last.backoff);
        let delay = backoff.next_delay();
        tracing::error!(
            task = controller,
            error = text,
            ?delay,
            "a background task has panicked, and will be restarted after a delay; report this bug with the \
             server log"
        );
        panics.insert(controller, Panic { at: Instant::now(), backoff, text });
        delay
    }

    /// A sentence for each recent panic, with the next step.
    pub(crate) fn reports(&self) -> Vec<String> {
        let report = |(controller, Panic { text, .. }): (_, &Panic)| {
            format!(
                "The task \"{controller}\" has panicked, and is restarted with a delay: {text}. Report this bug with the server log."
            )
        };
        self.0.lock().iter().filter(|(_, last)| last.at.elapsed() < REMEMBERED).map(report).collect()
    }
}

/// The message of a panic.
pub(crate) fn text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
    text.unwrap_or("panic").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn restart_delays_grow_until_a_controller_runs_stably() {
        let panics = Panics::default();
        let fail = || panics.catch_now::<()>("scrub", || panic!("a bug")).map_err(|delay| delay.as_secs());
        assert_eq!([(); 11].map(|()| fail()), [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300].map(Err));
        assert!(matches!(&panics.reports()[..], [one] if one.contains("scrub") && one.contains("a bug")));
        tokio::time::advance(REMEMBERED).await;
        assert_eq!((panics.reports().len(), fail()), (0, Err(1)));
    }
}
