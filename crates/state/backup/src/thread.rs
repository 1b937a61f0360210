//! Runs work on backups on a separate thread, so that the caller's async runtime stays responsive.

use api::limits::TXN_STACK_BYTES;
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use crate::error::Error;

/// Runs `work` on a thread that may block, with the stack that the replay of nested transactions needs. A
/// caller that drops the future does not wait for it.
///
/// # Errors
/// `work` has failed, or its thread could not start or has panicked.
pub async fn on_thread<T: Send + 'static>(
    work: impl AsyncFnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (done, result) = oneshot::channel();
    let run = || Builder::new_current_thread().enable_all().build().map_err(Error::local)?.block_on(work());
    let thread = std::thread::Builder::new().name("restore".to_owned()).stack_size(TXN_STACK_BYTES);
    thread
        .spawn(move || drop(done.send(run())))
        .map_err(|error| Error::Local(format!("cannot start a thread: {error}")))?;
    result.await.map_err(|_| Error::local("the thread that reads the backups stopped unexpectedly"))?
}
