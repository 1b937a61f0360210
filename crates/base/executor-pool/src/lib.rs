//! Runs long-lived tasks on as few single-threaded runtimes as their load needs.
//!
//! **Problem.** Each thread in use costs a wake-up for every event, and megabytes in the allocator. But a
//! connection that is idle when it is accepted may be busy later, so it cannot be placed once and for all.
//!
//! **Idea.** The *width* is the number of threads in use, and the task with the key `k` runs on thread
//! `k % width`. The width doubles when one thread is busy, and halves while the average load is low. After
//! such a change, a task moves to its new thread the next time it is woken. There is no timer: each thread
//! measures the time that it spends polling tasks.
//!
//! **Left out.** A task's timers stay with the runtime that made them, so no runtime may shut down while
//! another one still polls tasks.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// The smallest width, so that one long request does not delay all others.
pub const MIN_WIDTH: usize = 2;

/// The interval in which a thread measures its load.
const WINDOW: Duration = Duration::from_millis(500);
/// A thread is busy if it polls tasks for this long within one [`WINDOW`]. Waits for the disk count, since
/// more threads would overlap them. Waits for a core do not count.
const BUSY_TIME: Duration = Duration::from_millis(150);

/// A single poll counts for at most this long, so that a pause of the process is not mistaken for load.
const LONGEST_POLL: Duration = Duration::from_millis(50);

/// The interval at which the width may shrink. The width is halved until the last period's load, spread over
/// the remaining threads, averages at least a quarter of [`BUSY_TIME`] per window. So the short peaks of a
/// periodic client keep no threads in use.
const SHRINK_PERIOD: Duration = Duration::from_secs(10);

/// The polls between two moves of a task, after [`Threads::shuffle`].
const SHUFFLE_POLLS: usize = 16;

thread_local! {
    static THREAD_NUMBER: Cell<usize> = const { Cell::new(0) };
    /// The start of this thread's window, and the time of its polls since.
    static LOAD: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
    /// How long this thread had waited for a core at the end of its last window.
    static WAITED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The number that the calling thread has passed to [`Threads::enter`], or 0 for any other thread.
pub fn current() -> usize {
    THREAD_NUMBER.get()
}

/// How long the calling thread has waited for a core since the last call. Zero without `/proc`.
fn core_wait() -> Duration {
    let total = platform::preempted_time();
    total.saturating_sub(WAITED.replace(total))
}

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A group of threads. Its owner starts each one when it is [needed](Threads::needs).
pub struct Threads {
    runtimes: Box<[OnceLock<Handle>]>,
    /// For each thread, the number of [`Threads::probe`] calls for which its probe task has been waiting to
    /// run. Zero if no probe task waits.
    probes: Box<[Arc<AtomicU64>]>,
    /// The number of threads that have called [`Threads::enter`].
    entered: AtomicUsize,
    width: AtomicUsize,
    /// Notified when the width grows.
    widened: Notify,
    load_period: Mutex<LoadPeriod>,
    is_shuffled: AtomicBool,
}

/// The measurements from which the width is adjusted.
struct LoadPeriod {
    /// When the width was last doubled.
    widened: Instant,
    /// The start of the period, and the load of all threads since.
    since: Instant,
    load: Duration,
}

impl Threads {
    /// A group of at most `most` threads. Until one has entered, tasks run on the runtime that spawns them.
    pub fn new(most: usize) -> Arc<Threads> {
        let now = Instant::now();
        Arc::new(Threads {
            runtimes: (0..most).map(|_| OnceLock::new()).collect(),
            probes: (0..most).map(|_| Arc::default()).collect(),
            entered: AtomicUsize::new(0),
            width: AtomicUsize::new(MIN_WIDTH.min(most)),
            widened: Notify::new(),
            load_period: Mutex::new(LoadPeriod { widened: now, since: now, load: Duration::ZERO }),
            is_shuffled: AtomicBool::new(false),
        })
    }

    /// For tests: uses all threads whatever the load, and keeps moving the tasks. Call it before the first
    /// thread enters.
    pub fn shuffle(&self) {
        self.is_shuffled.store(true, Relaxed);
        self.width.store(self.runtimes.len(), Relaxed);
    }

    /// Waits until the thread with this number is needed.
    pub async fn needs(&self, number: usize) {
        loop {
            let widened = self.widened.notified();
            if number < self.width.load(Relaxed) {
                return;
            }
            widened.await;
        }
    }

    /// Adds the calling thread with its runtime. Threads enter in the order of their numbers.
    pub fn enter(&self, number: usize) {
        THREAD_NUMBER.set(number);
        self.runtimes[number].get_or_init(Handle::current);
        self.entered.store(number + 1, Relaxed);
    }

    /// Runs a task to its end. Tasks with consecutive keys are spread evenly.
    pub fn spawn(self: Arc<Self>, mut key: usize, mut task: Task) {
        let runtime = self.runtimes[self.place(key)].get().cloned().unwrap_or_else(Handle::current);
        runtime.spawn(async move {
            let mut polls = 0;
            let must_move = poll_fn(|context| {
                let is_shuffled = self.is_shuffled.load(Relaxed);
                if is_shuffled {
                    polls += 1;
                    key += usize::from(polls == SHUFFLE_POLLS);
                }
                if self.place(key) != current() {
                    return Poll::Ready(true);
                }
                // Polls are timed only if the width can change.
                let began = (self.runtimes.len() > MIN_WIDTH && !is_shuffled).then(Instant::now);
                let polled = task.as_mut().poll(context);
                if let Some(began) = began {
                    self.count(began, Instant::now(), core_wait);
                }
                polled.map(|()| false)
            });
            if must_move.await {
                self.spawn(key, task);
            }
        });
    }

    /// Detects blocked threads: sends a trivial *probe task* to each thread that is not idle, and returns the
    /// longest wait of such a task, in ticks. A *tick* is the fixed interval at which the caller must call
    /// this method. No idle thread is woken.
    pub fn probe(&self) -> u64 {
        let probe = |(runtime, ticks): (&Handle, &Arc<AtomicU64>)| {
            // tokio increments this count both when the thread parks and when it wakes, so it is odd while
            // the thread is idle.
            let is_parked = runtime.metrics().worker_park_unpark_count(0) % 2 == 1;
            if is_parked {
                return 0;
            }
            let waited = ticks.fetch_add(1, Relaxed);
            let ticks = Arc::clone(ticks);
            if waited == 0 {
                runtime.spawn(async move { ticks.store(0, Relaxed) });
            }
            waited
        };
        self.runtimes.iter().map_while(OnceLock::get).zip(&self.probes).map(probe).max().unwrap_or(0)
    }

    /// The number of the thread on which the task with this key belongs.
    fn place(&self, key: usize) -> usize {
        key % self.width.load(Relaxed).min(self.entered.load(Relaxed)).max(1)
    }

    /// Counts a poll of the calling thread, and adjusts the width at the end of its window.
    fn count(&self, began: Instant, now: Instant, core_wait: impl FnOnce() -> Duration) {
        let (start, load) = LOAD.take().unwrap_or((began, Duration::ZERO));
        let load = load + (now - began).min(LONGEST_POLL);
        if now - start < WINDOW {
            return LOAD.set(Some((start, load)));
        }
        let load = load.saturating_sub(core_wait());
        let mut load_period = self.load_period.lock();
        let mut width = self.width.load(Relaxed);
        let period = now - load_period.since;
        load_period.load += load;
        if period >= SHRINK_PERIOD {
            // The period's load, as the number of threads that it would keep busy.
            let busy_threads = load_period.load.div_duration_f64(period) / BUSY_TIME.div_duration_f64(WINDOW);
            while width > MIN_WIDTH && 4.0 * busy_threads < width as f64 {
                width = MIN_WIDTH.max(width / 2);
            }
            (load_period.since, load_period.load) = (now, Duration::ZERO);
        }
        // A window that began before the last widening includes the load of tasks that have moved away since.
        // Such a window must not cause another widening.
        let widens = load >= BUSY_TIME && start >= load_period.widened;
        self.width.store(if widens { self.runtimes.len().min(2 * width) } else { width }, Relaxed);
        if widens {
            load_period.widened = now;
            self.widened.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::mpsc::channel;

    use super::*;

    #[tokio::test]
    async fn probes_count_the_ticks_for_which_a_thread_is_blocked() {
        let threads = Threads::new(2);
        threads.enter(0);
        assert_eq!([threads.probe(), threads.probe(), threads.probe()], [0, 1, 2]);
        tokio::spawn(async {}).await.unwrap();
        assert_eq!(threads.probe(), 0);
    }

    #[test]
    fn the_width_follows_the_load() {
        let threads = Threads::new(12);
        let mut now = Instant::now();
        let wait = Cell::new(WINDOW * 9 / 10);
        // In milliseconds.
        let mut width_after = |polls: usize, length: u64, interval: u64| {
            for _ in 0..polls {
                threads.count(now, now + Duration::from_millis(length), || wait.get());
                now += Duration::from_millis(interval);
            }
            threads.width.load(Relaxed)
        };
        assert_eq!(width_after(1_000, 1, 1), 2, "no core is free");
        wait.take();
        assert_eq!(width_after(1_000, 2, 10), 2, "a fifth of a core");
        assert_eq!(width_after(2, 0, 5_000), 2);
        assert_eq!(width_after(3, 5_000, 5_000), 2, "pauses");
        assert_eq!(width_after(2, 0, 60_000), 2);
        assert_eq!(width_after(600, 1, 1), 4);
        assert_eq!(width_after(30_000, 1, 1), 12);
        assert_eq!(width_after(6_000, 1, 4), 3, "a quarter of a core");
        assert_eq!(width_after(30_000, 1, 1), 12);
        let polled = (0..6).map(|_| (width_after(100, 1, 1), width_after(49, 0, 100)));
        assert_eq!(Vec::from_iter(polled)[5], (2, 2), "a long list every five seconds");
    }

    #[test]
    fn a_width_change_moves_tasks_only_to_started_threads() {
        let threads = Threads::new(8);
        let (report, reports) = channel();
        let (stop, stopped) = tokio::sync::watch::channel(());
        for number in 0..4 {
            let threads = Arc::clone(&threads);
            let report = report.clone();
            let mut stopped = stopped.clone();
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            std::thread::spawn(move || {
                runtime.block_on(async {
                    threads.enter(number);
                    report.send(number).unwrap();
                    stopped.changed().await
                })
            });
            reports.recv().unwrap();
        }
        let (ask, mut asked) = tokio::sync::mpsc::unbounded_channel();
        let task = async move {
            while asked.recv().await.is_some() {
                tokio::task::yield_now().await;
                report.send(current()).unwrap();
            }
        };
        Arc::clone(&threads).spawn(7, Box::pin(task));
        for (width, thread) in [(2, 1), (4, 3), (2, 1), (8, 3)] {
            // The lock keeps a stalled thread from writing the old width back.
            let load_period = threads.load_period.lock();
            threads.width.store(width, Relaxed);
            drop(load_period);
            ask.send(()).unwrap();
            assert_eq!(reports.recv().unwrap(), thread);
        }
        drop(stop);
    }
}
