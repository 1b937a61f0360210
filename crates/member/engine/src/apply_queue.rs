//! The entries and snapshots that wait to be applied, and who applies them.
//!
//! Like Raft, the replicated state is behind a lock, and has one writer at a time. A thread that finds a few
//! committed puts or single-key updates applies them itself, which saves their clients two thread switches.
//! Jobs that may take long, or must wait for room in the write buffer, are left to the thread "apply". A job
//! that any thread may apply is called *quick*.

use std::collections::VecDeque;

use apply::Failure;
use backend::Backend;
use parking_lot::{Condvar, Mutex};
use raft::{Entry, EntryKind, Snapshot};

use crate::apply_worker::ApplyWorker;
use crate::host::{Host, Pause};

/// The most entries in a quick job.
const QUICK_ENTRIES: usize = 4;
/// The most bytes that the entries of a quick job have together.
const QUICK_BYTES: usize = 64 << 10;

/// The most quick jobs that a thread applies before it returns to its own work.
const MAX_QUICK_JOBS: usize = 64;

/// A job for the writer of the replicated state: a part of [`raft::Ready`].
pub(crate) enum ApplyJob {
    /// Apply these entries.
    Committed(Vec<Entry>),
    /// Replace the state by this snapshot of another member, whose installation the log already records.
    Install(Snapshot),
}

/// The writer of the replicated state, and its jobs. The queue needs no limit, since Raft limits the bytes
/// that it has returned and that are not yet applied.
pub struct ApplyQueue {
    waiting: Mutex<Waiting>,
    /// Wakes the thread "apply".
    arrived: Condvar,
    /// `None` once applying has stopped or failed. A thread that releases this lock must check for new jobs
    /// afterwards.
    worker: Mutex<Option<Box<ApplyWorker>>>,
}

#[derive(Default)]
struct Waiting {
    jobs: VecDeque<ApplyJob>,
    /// True if the thread "apply" was woken since the last [`ApplyQueue::take_call`].
    was_woken: bool,
    closed: bool,
    /// The reason why another thread failed to apply a job.
    failure: Option<ApplyError>,
}

impl ApplyQueue {
    pub(crate) fn new(worker: ApplyWorker) -> ApplyQueue {
        ApplyQueue {
            waiting: Mutex::default(),
            arrived: Condvar::new(),
            worker: Mutex::new(Some(Box::new(worker))),
        }
    }

    /// Adds a job without waking any thread. The caller runs within [`crate::drive`], or calls it next, and
    /// that function checks for jobs before it returns.
    pub(crate) fn push(&self, job: ApplyJob) {
        let jobs = &mut self.waiting.lock().jobs;
        // Planted: snapshot-overtakes.
        if planted::is("snapshot-overtakes") && matches!(job, ApplyJob::Install(_)) {
            return jobs.push_front(job);
        }
        jobs.push_back(job);
    }

    /// True if any thread may apply the next job. Wakes the thread "apply" for one that may take long.
    fn is_next_quick(&self, backend: &Backend) -> bool {
        let mut waiting = self.waiting.lock();
        let is_quick = next_quick_position(&waiting.jobs).is_some() && backend.has_room();
        if !is_quick && !waiting.jobs.is_empty() {
            waiting.was_woken = true;
            self.arrived.notify_one();
        }
        is_quick
    }

    /// Takes the next job if it is quick and the write buffer has room. Both are checked again, since another
    /// thread may have applied a job meanwhile.
    fn take_quick(&self, backend: &Backend) -> Option<ApplyJob> {
        let jobs = &mut self.waiting.lock().jobs;
        let place = next_quick_position(jobs).filter(|_| backend.has_room())?;
        jobs.remove(place)
    }

    /// Makes the thread "apply" stop the member with this error.
    pub(crate) fn fail(&self, failure: ApplyError) {
        let mut waiting = self.waiting.lock();
        (waiting.failure, waiting.was_woken) = (Some(failure), true);
        self.arrived.notify_one();
    }

    /// Ends the queue: the thread "apply" applies the jobs that are left, and stops.
    pub fn close(&self) {
        self.waiting.lock().closed = true;
        self.arrived.notify_all();
    }

    /// Takes the wake-up call of the thread "apply": returns whether that thread was woken, and clears the
    /// flag. A simulator polls this flag, since its threads do not wait on the condition variable.
    pub fn take_call(&self) -> bool {
        std::mem::take(&mut self.waiting.lock().was_woken)
    }
}

/// Why no more entries can be applied, so that the member must stop.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// An entry or a snapshot could not be applied.
    #[error("{0}")]
    Failed(Failure),
    /// A thread has panicked while it applied a quick job in place of the thread "apply".
    #[error("a thread panicked while applying a put")]
    PutPanicked,
    /// A thread has panicked while it ran Raft.
    #[error("a thread panicked while running Raft")]
    RaftPanicked,
}

/// Runs the thread "apply" until its queue is closed.
///
/// # Errors
/// The reason why the member must stop.
pub fn run_apply_thread<H: Host>(host: &H) -> Result<(), ApplyError> {
    let queue = &host.engine().apply_queue;
    loop {
        apply_waiting(host)?;
        let mut waiting = queue.waiting.lock();
        if waiting.jobs.is_empty() && waiting.failure.is_none() {
            if waiting.closed {
                break;
            }
            queue.arrived.wait(&mut waiting);
        }
    }
    *queue.worker.lock() = None;
    Ok(())
}

/// Applies all waiting jobs, as the thread "apply" does each time that it is woken.
///
/// # Errors
/// As [`run_apply_thread`].
pub fn apply_waiting<H: Host>(host: &H) -> Result<(), ApplyError> {
    let queue = &host.engine().apply_queue;
    loop {
        {
            let mut waiting = queue.waiting.lock();
            waiting.failure.take().map_or(Ok(()), Err)?;
            if waiting.jobs.is_empty() {
                return Ok(());
            }
        }
        let mut worker = host.lock(&queue.worker);
        let jobs = std::mem::take(&mut queue.waiting.lock().jobs);
        for job in jobs {
            apply_job(host, &mut worker, job).map_err(ApplyError::Failed)?;
        }
    }
}

/// Applies the quick jobs that wait, and wakes the thread "apply" for any other. Returns at once if another
/// thread is applying, since that thread checks for more jobs itself. Returns true if it stopped at
/// [`MAX_QUICK_JOBS`], so that jobs may be left.
pub(crate) fn apply_quick<H: Host>(host: &H) -> bool {
    let engine = host.engine();
    let queue = &engine.apply_queue;
    for _ in 0..MAX_QUICK_JOBS {
        if !queue.is_next_quick(&engine.backend) {
            return false;
        }
        host.pause(Pause::Step);
        let Some(mut worker) = queue.worker.try_lock() else { return false };
        let Some(job) = queue.take_quick(&engine.backend) else { continue };
        let guard = FailOnPanic(queue);
        if let Err(failure) = apply_job(host, &mut worker, job) {
            queue.fail(ApplyError::Failed(failure));
            return false;
        }
        drop(guard);
    }
    true
}

/// Applies a job. If this fails or panics, the worker is dropped, so that no thread applies anything to a
/// half-changed state.
fn apply_job<H: Host>(host: &H, worker: &mut Option<Box<ApplyWorker>>, job: ApplyJob) -> Result<(), Failure> {
    let Some(mut taken_worker) = worker.take() else { return Ok(()) };
    match job {
        ApplyJob::Committed(entries) => {
            // `settings.run` is the maximum number of entries in a run.
            let mut runs = entries.chunks(host.engine().settings.run);
            runs.try_for_each(|run| taken_worker.apply(host, run))?;
        }
        ApplyJob::Install(snapshot) => taken_worker.install(host, &snapshot)?,
    }
    *worker = Some(taken_worker);
    Ok(())
}

/// Ends the member if the thread panics while it applies a job: not every thread's panic does so by itself.
struct FailOnPanic<'a>(&'a ApplyQueue);

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(ApplyError::PutPanicked);
        }
    }
}

/// The position of the next job that any thread may apply.
fn next_quick_position(jobs: &VecDeque<ApplyJob>) -> Option<usize> {
    // Planted: put-overtakes.
    if planted::is("put-overtakes") {
        return jobs.iter().position(is_quick);
    }
    jobs.front().is_some_and(is_quick).then_some(0)
}

/// True if applying the job needs only microseconds, however large the state is.
/// A simple write is a plain put, or Kubernetes' update of one key.
fn is_quick(job: &ApplyJob) -> bool {
    let ApplyJob::Committed(entries) = job else { return false };
    let is_put =
        |entry: &Entry| entry.kind == EntryKind::Normal && api::raft_request::is_simple_write(&entry.data);
    let bytes = || entries.iter().map(Entry::size).sum::<usize>();
    entries.len() <= QUICK_ENTRIES && bytes() <= QUICK_BYTES && entries.iter().all(is_put)
}
