//! The threads of `grpc-proxy`, each with its own connections to the cluster.
//!
//! A request passes through four tasks on its way to the cluster. On a runtime that steals work, each step
//! would wake another thread. Here the thread that reads a request also forwards it, and [`executor_pool`]
//! decides how many threads are in use.

use std::cell::OnceCell;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use client::Client;
use executor_pool::Threads;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{oneshot, watch};

thread_local! {
    static CLIENT: OnceCell<Client> = const { OnceCell::new() };
}

/// The calling thread's client of the cluster, if [`beside`] has started this thread.
pub(crate) fn client() -> Option<Client> {
    CLIENT.with(|client| client.get().cloned())
}

/// Runs `work` on the calling thread, which becomes the first of `threads`. Beside that work, it starts up to
/// `most - 1` other threads as they are needed, and each calls `connect` to get its own client. These threads
/// have exited when this function returns. The caller must shut down its own runtime next.
pub(crate) async fn beside(
    threads: Arc<Threads>,
    most: usize,
    connect: impl AsyncFnOnce() -> Result<Client, String> + Clone + Send + 'static,
    work: impl Future<Output = ()>,
) {
    // `enter` adds the calling thread to the pool, under the given number.
    threads.enter(0);
    let (stop, stopped) = watch::channel(());
    let mut started = Vec::new();
    let start_others = async {
        for number in 1..most {
            // This waits until the load requires the thread with this number.
            threads.needs(number).await;
            let (report, has_entered) = oneshot::channel();
            let threads = Arc::clone(&threads);
            let connect = connect.clone();
            let mut stopped = stopped.clone();
            started.push(start(async move || {
                let enter = |client| {
                    CLIENT.with(|own| drop(own.set(client)));
                    threads.enter(number);
                };
                let _ = report.send(connect().await.map(enter));
                // Nothing is ever sent, so this waits until the sender is dropped.
                let _ = stopped.changed().await;
            })?);
            has_entered.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        }
        io::Result::Ok(())
    };
    let start_others = async {
        if let Err(error) = start_others.await {
            tracing::warn!(%error, "cannot start another thread");
        }
        std::future::pending().await
    };
    tokio::select! {
        () = work => {}
        () = start_others => {}
    }
    drop(stop);
    // The pool moves tasks between threads. A task that has moved still uses the timers of its former
    // runtime, so all threads are joined before any runtime is shut down.
    let runtimes: Vec<Runtime> = started.into_iter().filter_map(|thread| thread.join().ok()?.ok()).collect();
    runtimes.into_iter().for_each(Runtime::shutdown_background);
}

/// Starts a thread with a runtime, which it returns after its work.
fn start(work: impl AsyncFnOnce() + Send + 'static) -> io::Result<JoinHandle<io::Result<Runtime>>> {
    std::thread::Builder::new().name("proxy".to_owned()).spawn(|| {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(work());
        Ok(runtime)
    })
}
