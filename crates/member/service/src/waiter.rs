//! [`TaskWaiter`] lets a task wait in a shard for a proposal or a read round. Some work continues in a task
//! of its own after its caller was canceled, and [`CallerLink`] tells that work of the cancellation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use engine::Waiter;
use tokio::sync::{Notify, oneshot};

/// Connects a caller with work that continues when the caller is canceled.
#[derive(Clone, Default)]
pub struct CallerLink(Arc<Link>);

#[derive(Default)]
struct Link {
    is_abandoned: AtomicBool,
    /// Notified when the leader that had the work's proposal is lost, so that the outcome is unknown.
    lost: Notify,
}

impl CallerLink {
    /// Returns a guard for the caller to hold. Once the guard is dropped, the work proposes no further entry.
    pub fn guard(&self) -> impl Drop + Send + use<> {
        struct Guard(Arc<Link>);

        impl Drop for Guard {
            fn drop(&mut self) {
                // Planted: abandoned-write-proposed.
                self.0.is_abandoned.store(!planted::is("abandoned-write-proposed"), Ordering::Relaxed);
            }
        }

        Guard(Arc::clone(&self.0))
    }

    /// Whether the caller has dropped its guard.
    pub fn is_abandoned(&self) -> bool {
        self.0.is_abandoned.load(Ordering::Relaxed)
    }

    /// Completes when the engine reports that the proposal's leader was lost and its outcome is unknown
    /// ([`Waiter::report_lost`]).
    pub(crate) async fn lost(&self) {
        self.0.lost.notified().await;
    }
}

/// The conditions under which a task stops waiting. By default it stops when its caller is canceled, or at
/// the request timeout.
#[derive(Default)]
pub struct Wait {
    /// The link to the caller, if the task continues after the caller is canceled.
    pub(crate) caller: Option<CallerLink>,
    pub(crate) ignores_timeout: bool,
}

/// A task that waits in a shard for a proposal or a read round.
pub struct TaskWaiter<T> {
    sender: oneshot::Sender<T>,
    wait: Wait,
}

impl<T> TaskWaiter<T> {
    /// A waiter, and the receiver of its result.
    pub fn new(wait: Wait) -> (Self, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (TaskWaiter { sender, wait }, receiver)
    }
}

impl<T> Waiter<T> for TaskWaiter<T> {
    fn complete(self, result: T) {
        // The receiver is gone if the client has disconnected.
        let _ = self.sender.send(result);
    }

    fn is_cancelled(&self) -> bool {
        self.sender.is_closed()
    }

    fn is_abandoned(&self) -> bool {
        self.is_cancelled() || self.wait.caller.as_ref().is_some_and(CallerLink::is_abandoned)
    }

    fn ignores_request_timeout(&self) -> bool {
        self.wait.ignores_timeout
    }

    fn report_lost(&self) {
        if let Some(caller) = &self.wait.caller {
            caller.0.lost.notify_one();
        }
    }
}
