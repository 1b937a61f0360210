//! Runs each HTTP/2 stream in a task that can be aborted.
//!
//! hyper does not poll a body while its client does not read, so a body cannot end its own stream then. Aborting the
//! task resets the stream, and frees the bytes that wait in its send buffer.

use std::sync::{Arc, OnceLock};

use tokio::task::AbortHandle;

tokio::task_local! {
    static CURRENT: Arc<OnceLock<AbortHandle>>;
}

/// The task of the HTTP/2 stream that the caller serves. None over HTTP/1.1, and outside of a request.
pub fn current_stream() -> Option<AbortHandle> {
    CURRENT.try_with(|task| task.get().cloned()).ok().flatten()
}

/// Spawns the tasks of streams on the current runtime, which has one thread.
#[derive(Clone, Copy)]
pub(crate) struct Streams;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let task = Arc::new(OnceLock::new());
        let spawned = tokio::spawn(CURRENT.scope(Arc::clone(&task), stream));
        task.get_or_init(|| spawned.abort_handle());
    }
}
