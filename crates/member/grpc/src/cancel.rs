//! Lets a call continue after the client has canceled it, if `service` has marked it as one that must finish.
//!
//! Canceling a write does not remove its entry from the Raft log. So a long write continues, and keeps its
//! turn and its memory until the entry is applied. If the cancellation released them, clients with short
//! deadlines could fill the log without any limit from the budget. A canceled write that has not been
//! appended to any member's log yet is dropped ([`service::CallerLink`]).

use futures_util::future::BoxFuture;

/// Runs `work`. If this future is dropped while `must_finish` returns true, the work continues in a task of
/// its own.
pub(crate) async fn to_the_end<T: Send + 'static>(
    work: BoxFuture<'static, T>,
    must_finish: impl Fn() -> bool,
) -> T {
    struct Unfinished<T: Send + 'static, F: Fn() -> bool>(Option<BoxFuture<'static, T>>, F);

    impl<T: Send + 'static, F: Fn() -> bool> Drop for Unfinished<T, F> {
        fn drop(&mut self) {
            if let Some(work) = self.0.take()
                && !std::thread::panicking()
                && (self.1)()
                && let Ok(runtime) = tokio::runtime::Handle::try_current()
            {
                runtime.spawn(work);
            }
        }
    }

    let mut unfinished = Unfinished(None, must_finish);
    let result = unfinished.0.insert(work).await;
    unfinished.0 = None;
    result
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn work_continues_after_its_call_is_canceled_only_if_it_must_finish() {
        for must_finish in [true, false] {
            let (apply, applied) = oneshot::channel::<u8>();
            let (release, released) = oneshot::channel();
            let work = Box::pin(async { release.send(applied.await) });
            assert_eq!(to_the_end(work, || must_finish).now_or_never(), None);
            assert_eq!(apply.send(7).is_ok(), must_finish);
            assert_eq!(released.await.ok(), must_finish.then_some(Ok(7)));
        }
    }
}
