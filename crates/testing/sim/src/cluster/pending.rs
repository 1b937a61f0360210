//! What `async` code needs in simulated time: answers that are set later, tasks, and wakers.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// An answer that is set later. It wakes nobody: the code that sets it polls the task.
#[derive(Debug)]
pub(crate) struct Pending<T>(Arc<Mutex<Option<T>>>);

impl<T> Pending<T> {
    /// Sets the answer, unless there is one.
    pub(crate) fn set(&self, answer: T) {
        self.0.lock().get_or_insert(answer);
    }
}

impl<T> Clone for Pending<T> {
    fn clone(&self) -> Self {
        Pending(Arc::clone(&self.0))
    }
}

impl<T> Default for Pending<T> {
    fn default() -> Self {
        Pending(Arc::default())
    }
}

impl<T> Future for Pending<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<T> {
        self.0.lock().take().map_or(Poll::Pending, Poll::Ready)
    }
}

/// Code that is polled until it is done.
pub(crate) type Task<T> = Pin<Box<dyn Future<Output = T>>>;

/// Runs a task until it waits. Returns its result if it is done.
pub(crate) fn poll<T>(task: &mut Task<T>) -> Option<T> {
    match task.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// A waker that sets a flag.
#[derive(Debug, Default)]
pub(crate) struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl WakeFlag {
    /// A flag that is set.
    pub(crate) fn new() -> Arc<WakeFlag> {
        Arc::new(WakeFlag(AtomicBool::new(true)))
    }

    /// True if it was set since the last call.
    pub(crate) fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// Wakes futures in the order in which they began to wait. A `watch` channel of tokio wakes its receivers in
/// a random order.
#[derive(Debug, Default)]
pub(crate) struct WakeInOrder(Mutex<Vec<Waker>>);

impl Wake for WakeInOrder {
    fn wake(self: Arc<Self>) {
        let wakers = std::mem::take(&mut *self.0.lock());
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl WakeInOrder {
    /// Awaits `future`. Whatever wakes it also wakes all others that wait here.
    pub(crate) async fn wait<T>(self: Arc<Self>, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let waker = Waker::from(Arc::clone(&self));
        poll_fn(|context| {
            self.0.lock().push(context.waker().clone());
            future.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await
    }
}
