//! Where the time of a call goes. A call that does not wait reads no clock for this.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::CallObserver;

/// What a call has waited for so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallTimes {
    /// For memory or a turn.
    pub turn: Duration,
    /// For a flush, or for rows that no cache has.
    pub disk: Duration,
    /// For its client to take a long response.
    pub client: Duration,
    /// Whether a tenant's limit has delayed it.
    pub is_throttled: bool,
    /// When it began to wait for the quorum and when that ended, on the host's clock. None until its read or write is over.
    pub quorum: Option<(Duration, Duration)>,
    /// Whether it has proposed an entry.
    pub has_proposed: bool,
}

/// Selects one of the waits in [`CallTimes`].
pub(crate) type WaitKind = fn(&mut CallTimes) -> &mut Duration;

/// A wait of a call, which is recorded when this is dropped. So a canceled call has its last wait too.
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
