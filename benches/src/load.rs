//! Closed and open loops. In a closed loop each caller waits for its answer before the next call, so the
//! server determines the rate. In an open loop calls have a fixed schedule, and latencies count from the
//! scheduled time, so that a stall counts for every call that it delays.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use hdrhistogram::Histogram;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::Status;

use crate::client::Connection;
use crate::engine::{Plan, Shard, Usage, Window, measure};
use crate::procfs::Probe;
use testkit::Random;

/// A caller of a closed loop.
pub(crate) struct Caller {
    /// Its number, over all threads.
    pub(crate) index: usize,
    /// Its connection, which it shares with other callers.
    pub(crate) connection: Connection,
    /// Random numbers with its number as seed: every run uses the same keys.
    pub(crate) random: Random,
}

/// The result of a caller's step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// An operation was completed, and there are more.
    Completed,
    /// The caller has finished.
    Finished,
}

/// The number of callers and connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clients {
    /// Concurrent callers.
    pub(crate) callers: usize,
    /// Connections, which the callers share.
    pub(crate) connections: usize,
}

/// The outcome of a load.
pub(crate) struct Load {
    /// Operations that were answered in the window.
    pub(crate) operations: u64,
    /// Their latencies, in nanoseconds.
    pub(crate) latencies: Histogram<u64>,
    /// Duration and CPU time.
    pub(crate) usage: Usage,
}

/// Counts answers and their latencies inside a window.
pub(crate) struct Recorder {
    window: Window,
    operations: u64,
    latencies: Histogram<u64>,
}

impl Recorder {
    /// An empty recorder for the tasks of a thread.
    pub(crate) fn new(window: Window) -> Rc<RefCell<Recorder>> {
        Rc::new(RefCell::new(Recorder { window, operations: 0, latencies: histogram() }))
    }

    /// Records an operation that was due at `due` and answered at `done`.
    pub(crate) fn note(&mut self, due: Instant, done: Instant) {
        if self.window.holds(done) {
            let latency = done.saturating_duration_since(due);
            self.operations += 1;
            self.latencies.saturating_record(nanos(latency));
        }
    }

    /// Returns the counts and clears them. Tasks that outlive the window may still use the recorder.
    pub(crate) fn take(&mut self) -> (u64, Histogram<u64>) {
        (self.operations, std::mem::replace(&mut self.latencies, histogram()))
    }
}

/// Latencies from 1 ns to two minutes, to three digits.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 120_000_000_000, 3).expect("the bounds are constant and valid")
}

/// A duration for a [`histogram`].
pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Adds the counts of all threads.
pub(crate) fn total(usage: Usage, parts: Vec<(u64, Histogram<u64>)>) -> Load {
    let mut load = Load { operations: 0, latencies: histogram(), usage };
    for (operations, latencies) in parts {
        load.operations += operations;
        load.latencies += latencies;
    }
    load
}

/// Runs a closed loop. `new_caller` prepares each caller before the window opens.
///
/// # Errors
/// The first failed call, since a load with errors is no measurement.
pub(crate) fn closed_loop<C>(
    plan: &Plan,
    probe: &Probe,
    clients: Clients,
    new_caller: impl AsyncFn(Caller) -> Result<C> + Sync,
) -> Result<Load>
where
    C: AsyncFnMut() -> Result<Step, Status> + 'static,
{
    let plan = Plan { threads: plan.threads.min(clients.callers), ..plan.clone() };
    let (usage, parts) = measure(&plan, probe, async |shard: Shard<'_>| {
        let connections = connect(&shard, clients.connections).await?;
        let mut callers = Vec::new();
        for index in shard.share(clients.callers) {
            let connection = connections[index % connections.len()].clone();
            let random = Random::new(index as u64);
            callers.push(new_caller(Caller { index, connection, random }).await?);
        }
        let window = shard.ready()?;
        let recorder = Recorder::new(window);
        let mut tasks = JoinSet::new();
        for caller in callers {
            tasks.spawn_local(run_caller(caller, window, recorder.clone()));
        }
        while let Some(task) = tasks.join_next().await {
            task??;
        }
        Ok(recorder.borrow_mut().take())
    })?;
    Ok(total(usage, parts))
}

async fn run_caller<C>(mut caller: C, window: Window, recorder: Rc<RefCell<Recorder>>) -> Result<(), Status>
where
    C: AsyncFnMut() -> Result<Step, Status>,
{
    // The first call is made even after the window, so that a failing server is always reported as such.
    loop {
        let begun = Instant::now();
        if caller().await? == Step::Finished {
            return Ok(());
        }
        let done = Instant::now();
        recorder.borrow_mut().note(begun, done);
        if window.over(done) {
            return Ok(());
        }
    }
}

/// Opens this thread's share of `total` connections, at least one.
///
/// # Errors
/// When one cannot be opened.
pub(crate) async fn connect(shard: &Shard<'_>, total: usize) -> Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for number in 0..shard.share(total).len().max(1) {
        connections.push(Connection::open(shard.address(number)).await?);
    }
    Ok(connections)
}

/// A call of an open loop.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timed {
    /// The scheduled time.
    pub(crate) due: Instant,
    /// The time from then to the answer.
    pub(crate) latency: Duration,
}

/// Runs an open loop: `per_second` calls at equal intervals until the window closes or `stop` is set.
///
/// A separate thread keeps the schedule, since the runtime's timer has a resolution of a millisecond.
///
/// # Errors
/// The first failed call.
pub(crate) async fn offer<C>(
    window: Window,
    per_second: f64,
    stop: Arc<AtomicBool>,
    calls: Vec<C>,
) -> Result<Vec<Timed>>
where
    C: AsyncFn() -> Result<(), Status> + 'static,
{
    let (send, mut schedule) = mpsc::unbounded_channel();
    let step = Duration::from_secs_f64(1.0 / per_second);
    let stop_pacing = stop.clone();
    let pacing = std::thread::spawn(move || keep_schedule(window, step, &stop_pacing, &send));
    let timed = Rc::new(RefCell::new(Vec::new()));
    let result = answer_schedule(&mut schedule, calls, &timed).await;
    stop.store(true, Ordering::Relaxed);
    drop(schedule);
    pacing.join().map_err(|_| anyhow!("the pacing thread panicked"))?;
    result?;
    Ok(timed.take())
}

async fn answer_schedule<C>(
    schedule: &mut mpsc::UnboundedReceiver<Instant>,
    calls: Vec<C>,
    timed: &Rc<RefCell<Vec<Timed>>>,
) -> Result<()>
where
    C: AsyncFn() -> Result<(), Status> + 'static,
{
    let calls: Vec<Rc<C>> = calls.into_iter().map(Rc::new).collect();
    let mut tasks = JoinSet::new();
    let mut turns = calls.iter().cycle();
    while let (Some(due), Some(call)) = (schedule.recv().await, turns.next()) {
        let call = call.clone();
        let timed = timed.clone();
        tasks.spawn_local(async move {
            (*call)().await?;
            timed.borrow_mut().push(Timed { due, latency: due.elapsed() });
            Ok::<(), Status>(())
        });
        while let Some(task) = tasks.try_join_next() {
            task??;
        }
    }
    while let Some(task) = tasks.join_next().await {
        task??;
    }
    Ok(())
}

fn keep_schedule(window: Window, step: Duration, stop: &AtomicBool, send: &mpsc::UnboundedSender<Instant>) {
    // A thread that starts late still owes the calls of the whole window.
    let mut due = Instant::now().min(window.start);
    while !window.over(due) && !stop.load(Ordering::Relaxed) {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        if send.send(due).is_err() {
            return;
        }
        due += step;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::cell::Cell;
    use tokio::sync::Notify;

    const CALLS: u32 = 20;

    /// The server answers no call before the twentieth has arrived.
    #[test]
    fn a_stall_is_charged_to_every_call_that_was_due_in_it() {
        let seen = Rc::new(Cell::new(0));
        let release = Rc::new(Notify::new());
        let stop = Arc::new(AtomicBool::new(false));
        let call = {
            let stop = stop.clone();
            async move || {
                seen.set(seen.get() + 1);
                if seen.get() < CALLS {
                    release.notified().await;
                } else {
                    stop.store(true, Ordering::Relaxed);
                    release.notify_waiters();
                }
                Ok(())
            }
        };
        let window = Window { start: Instant::now(), end: None };
        let mut timed = crate::client::run_calls(offer(window, 1000.0, stop, vec![call])).unwrap();
        timed.sort_by_key(|call| call.due);
        let step = Duration::from_millis(1);
        for (number, call) in (0..CALLS).zip(&timed) {
            assert_eq!(call.due, timed[0].due + step * number, "the schedule does not wait for answers");
            assert!(call.latency >= step * (CALLS - 1 - number), "call {number}: {:?}", call.latency);
        }
    }

    #[test]
    fn only_answers_inside_the_window_are_counted() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let recorder = Recorder::new(Window { start: at(10), end: Some(at(20)) });
        for (due, done) in [(0, 5), (8, 12), (18, 19), (19, 20)] {
            recorder.borrow_mut().note(at(due), at(done));
        }
        let (operations, latencies) = recorder.borrow_mut().take();
        assert_eq!(operations, 2);
        assert_eq!(latencies.max() / 1_000_000, 4);
    }
}
