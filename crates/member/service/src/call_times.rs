//! Measures what a call waits for. A call that does not wait reads no clock for this.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::CallObserver;

/// What a call has waited for so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallTimes {
    /// The wait for memory or for a turn.
    pub turn: Duration,
    /// The wait for the disk: for a flush of the database, or for a read of records that are not cached.
    pub disk: Duration,
    /// The wait for the client to receive a long response.
    pub client: Duration,
    /// Whether a tenant's limit has delayed the call.
    pub is_throttled: bool,
    /// When the wait for the quorum began and ended, on the host's clock. `None` until the call's read or
    /// write has finished.
    pub quorum: Option<(Duration, Duration)>,
    /// Whether the call has proposed an entry.
    pub has_proposed: bool,
}

/// Selects one of the waits in [`CallTimes`].
pub(crate) type WaitKind = fn(&mut CallTimes) -> &mut Duration;

/// A guard that adds its lifetime to one of the call's waits when it is dropped. So the last wait of a
/// canceled call is recorded too.
pub struct TimedWait {
    observer: Arc<dyn CallObserver>,
    kind: WaitKind,
    began: Duration,
}

impl TimedWait {
    /// Begins a wait, if the call has an observer.
    pub(crate) fn begin(observer: Option<&Arc<dyn CallObserver>>, kind: WaitKind) -> Option<TimedWait> {
        observer.map(|observer| TimedWait { observer: Arc::clone(observer), kind, began: observer.now() })
    }
}

impl Drop for TimedWait {
    fn drop(&mut self) {
        let waited = self.observer.now().saturating_sub(self.began);
        *(self.kind)(&mut self.observer.details().times) += waited;
    }
}

/// Awaits memory or a turn, and records the wait if there is one.
pub(crate) fn timed_turn<F: Future>(
    observer: Option<&Arc<dyn CallObserver>>,
    mut turn: Pin<&mut F>,
) -> impl Future<Output = F::Output> {
    let mut wait = None;
    poll_fn(move |context| {
        let polled = turn.as_mut().poll(context);
        if polled.is_pending() && wait.is_none() {
            wait = TimedWait::begin(observer, |times| &mut times.turn);
        }
        polled
    })
}
