//! Starts threads and blocking tasks. The work is boxed, so that the code of std and tokio that starts it is compiled once, and
//! not again for each closure.

use std::any::Any;
use std::io;
use std::thread::{Builder, JoinHandle};

use tokio::task::JoinError;

type Work<T> = Box<dyn FnOnce() -> T + Send>;

/// Runs `work` on a new thread.
pub(crate) fn thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread_with(Builder::new().name(name.to_owned()), work)
}

/// Runs `work` on a new thread with these settings.
pub(crate) fn thread_with(
    builder: Builder,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    builder.spawn(Box::new(work) as Work<()>)
}

/// [`tokio::task::spawn_blocking`]. The work starts at once, and continues if the future is dropped.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let work: Work<Box<dyn Any + Send>> = Box::new(|| Box::new(work()));
    let task = tokio::task::spawn_blocking(work);
    async { Ok(*task.await?.downcast().expect("the work returns a `T`")) }
}
