//! Starts threads and blocking tasks. The work is boxed, so that the code of std and tokio that starts it is
//! compiled once, and not again for each closure.

use std::any::Any;
use std::io;
use std::sync::OnceLock;
use std::thread::{Builder, JoinHandle};

use tokio::runtime::{self, Runtime};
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

/// Returns the function that spawns a read which has to wait for the disk. The first call sets the number of
/// threads for such reads in this process.
///
/// All shards share one pool for these reads, because the allocator keeps about 2 MB for each thread. If each
/// shard used the pool of its own runtime, there would be many threads: such a pool starts another one
/// whenever a read arrives while none is idle.
pub(crate) fn disk_reads(threads: usize) -> fn(service::BlockingJob) {
    static THREADS: OnceLock<Runtime> = OnceLock::new();
    THREADS.get_or_init(|| {
        let built =
            runtime::Builder::new_current_thread().max_blocking_threads(threads).thread_name("disk").build();
        built.expect("a runtime without sockets needs nothing from the system")
    });
    |read| drop(THREADS.wait().spawn_blocking(read))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::mpsc::channel;

    #[test]
    fn a_burst_of_reads_starts_no_further_threads() {
        let spawn = super::disk_reads(32);
        let (done, threads) = channel();
        for done in std::iter::repeat_n(done, 2_000) {
            spawn(Box::new(move || {
                std::thread::yield_now();
                let _ = done.send(std::thread::current().id());
            }));
        }
        assert!((1..=32).contains(&HashSet::<_>::from_iter(threads).len()));
    }
}
