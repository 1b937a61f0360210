//! The one way in which background work gives way to clients.
//!
//! A sync of the WAL waits for whatever the disk was given before it, and a request waits for a core. So a
//! thread that holds a [`GivingWay`] works in steps of [`STEP`] bytes. While clients are active, it syncs what it
//! has written in a step, and then rests for as long as the step occupied the core or the disk, less the time that
//! it has waited already. It thus gets about half of either, and finishes under any load. Without clients it does
//! not rest.
//!
//! The pace belongs to the thread, so the same code runs at full speed for a request, in an offline command and in
//! the simulator. Reads and writes of any store count by themselves. Other work calls [`worked`] or [`on_disk`].
//! All of these may rest, so the caller must hold no lock that a request needs.
//!
//! Work for which something waits stops giving way after a while: see [`Pace::hurry_after`].

#![expect(clippy::disallowed_methods, reason = "rests as long as work took, and waits for nothing")]

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Write};
use std::marker::PhantomData;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The bytes that are read, processed or synced in one step.
pub const STEP: usize = 256 << 10;

/// The bytes per sync of a [`SteppedFile`] while its thread does not give way.
const UNPACED_STEP: usize = 8 << 20;

/// The bytes that are freed in one step, with and without giving way. Freeing blocks a disk that discards.
const FREE_STEP: u64 = 2 << 20;
const UNPACED_FREE_STEP: u64 = 64 << 20;

/// The bytes per second that freeing must reach. On some disks a small step takes as long as a large one.
const FREE_RATE: f64 = 100e6;

const MAX_REST: Duration = Duration::from_millis(200);

/// Clients count as active for this long after a request.
const ACTIVE_FOR: Duration = Duration::from_secs(1);

/// Whether clients use a store. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clients(Arc<Activity>);

#[derive(Debug, Default)]
struct Activity {
    /// Set by requests, which read no clock for it.
    is_new: AtomicBool,
    noticed: Mutex<Option<Instant>>,
}

impl Clients {
    /// Notes a use of the store, unless this thread does background work.
    pub(crate) fn note_use(&self) {
        // All requests read this, so it is written only if it changes.
        if !self.0.is_new.load(Ordering::Relaxed) && !is_background() {
            self.0.is_new.store(true, Ordering::Relaxed);
        }
    }

    fn are_active(&self, now: Instant) -> bool {
        let mut noticed = self.0.noticed.lock();
        if self.0.is_new.swap(false, Ordering::Relaxed) {
            *noticed = Some(now);
        }
        noticed.is_some_and(|noticed| now < noticed + ACTIVE_FOR)
    }

    pub(crate) fn pace(&self) -> Pace {
        Pace { clients: Some(self.clone()), ..Pace::default() }
    }
}

/// To whom a thread gives way, and until when. The default is full speed.
#[derive(Clone, Debug, Default)]
pub struct Pace {
    clients: Option<Clients>,
    deadline: Option<Instant>,
    /// A count of waiting bytes, and the number at which the work hurries.
    backlog: Option<(Arc<AtomicUsize>, usize)>,
}

impl Pace {
    /// The pace of this thread, for another one that takes over a part of its work.
    pub fn current() -> Pace {
        PACE.with_borrow(Pace::clone)
    }

    /// The same, with full speed once `patience` has passed.
    #[must_use]
    pub fn hurry_after(self, patience: Duration) -> Pace {
        let deadline = Instant::now().checked_add(patience).into_iter().chain(self.deadline).min();
        Pace { deadline, ..self }
    }

    /// The same, with full speed while `bytes` is at least `most`.
    pub(crate) fn hurry_at(self, bytes: &Arc<AtomicUsize>, most: usize) -> Pace {
        Pace { backlog: Some((bytes.clone(), most)), ..self }
    }

    /// Makes this the pace of the calling thread until the result is dropped.
    pub fn enter(self) -> GivingWay {
        if self.clients.is_some() {
            CURRENT_STEP.set(Step::begin());
        }
        GivingWay { before: PACE.replace(self), _on_one_thread: PhantomData }
    }

    fn gives_way(&self) -> bool {
        let Some(clients) = &self.clients else { return false };
        let now = Instant::now();
        let is_late = self.deadline.is_some_and(|deadline| now >= deadline);
        let is_behind =
            self.backlog.as_ref().is_some_and(|(bytes, most)| bytes.load(Ordering::Relaxed) >= *most);
        !is_late && !is_behind && clients.are_active(now)
    }
}

/// Restores the thread's earlier pace when it is dropped.
#[must_use]
pub struct GivingWay {
    before: Pace,
    _on_one_thread: PhantomData<*const ()>,
}

impl Drop for GivingWay {
    fn drop(&mut self) {
        PACE.set(std::mem::take(&mut self.before));
    }
}

/// The work since the last rest.
struct Step {
    bytes: usize,
    began: Instant,
    cpu_before: Duration,
    disk: Duration,
}

impl Step {
    fn begin() -> Step {
        Step { bytes: 0, began: Instant::now(), cpu_before: cpu_time(), disk: Duration::ZERO }
    }

    fn rest(&self) -> Duration {
        rest(self.began.elapsed(), cpu_time().saturating_sub(self.cpu_before), self.disk)
    }
}

/// The rest after a step. Waiting for a core, another thread or the network has left both resources to the clients.
fn rest(elapsed: Duration, cpu: Duration, disk: Duration) -> Duration {
    let waited = elapsed.saturating_sub(cpu + disk);
    cpu.max(disk).saturating_sub(waited).min(MAX_REST)
}

thread_local! {
    static PACE: RefCell<Pace> = RefCell::default();
    static CURRENT_STEP: RefCell<Step> = RefCell::new(Step::begin());
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Whether this thread would give way if clients were active.
pub(crate) fn is_background() -> bool {
    PACE.with_borrow(|pace| pace.clients.is_some())
}

/// Whether this thread gives way at this moment.
pub fn is_giving_way() -> bool {
    PACE.with_borrow(Pace::gives_way)
}

/// Counts processed bytes, and rests if they complete a step.
pub fn worked(bytes: usize) {
    if !is_background() {
        return;
    }
    CURRENT_STEP.with_borrow_mut(|step| {
        step.bytes += bytes;
        if step.bytes >= STEP {
            if is_giving_way() {
                std::thread::sleep(step.rest());
            }
            *step = Step::begin();
        }
    });
}

/// As [`worked`], for a call that waits for the disk.
pub fn on_disk<T>(bytes: usize, call: impl FnOnce() -> T) -> T {
    if !is_background() {
        return call();
    }
    let (done, took) = timed(call);
    CURRENT_STEP.with_borrow_mut(|step| step.disk += took);
    worked(bytes);
    done
}

/// Returns the result of `work` and its duration.
pub(crate) fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let began = Instant::now();
    let done = work();
    (done, began.elapsed())
}

/// Writes to a file, and syncs after each [`STEP`] while its thread gives way, otherwise after 8 MiB. The caller
/// syncs the rest if it has to be durable.
#[derive(Debug)]
pub struct SteppedFile<'a> {
    file: &'a File,
    unsynced: usize,
}

impl<'a> SteppedFile<'a> {
    /// Writes at the position of `file`.
    pub fn new(file: &'a File) -> Self {
        SteppedFile { file, unsynced: 0 }
    }
}

impl Write for SteppedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let step = if is_giving_way() { STEP } else { UNPACED_STEP };
        if self.unsynced >= step {
            on_disk(self.unsynced, || platform::sync_data(|| self.file.sync_data()))?;
            self.unsynced = 0;
        }
        let written = self.file.write(&bytes[..bytes.len().min(step - self.unsynced)])?;
        self.unsynced += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Frees the space of a large deleted file that is not in use.
///
/// # Errors
/// Those of the file, which must be open for writing.
pub fn free_space(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    // A file with another hard link is kept.
    let mut length = if metadata.nlink() == 0 { metadata.len() } else { 0 };
    let _hurry = Pace::current().hurry_after(Duration::from_secs_f64(length as f64 / FREE_RATE)).enter();
    while length > 0 {
        length = length.saturating_sub(if is_giving_way() { FREE_STEP } else { UNPACED_FREE_STEP });
        on_disk(STEP, || file.set_len(length))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_active_for_a_while_and_background_work_is_no_client() {
        let clients = Clients::default();
        let now = Instant::now();
        let giving_way = clients.pace().enter();
        clients.note_use();
        assert!(!clients.are_active(now));
        drop(giving_way);
        clients.note_use();
        assert!(clients.are_active(now));
        assert!(clients.are_active(now + ACTIVE_FOR / 2), "a second job sees the same request");
        assert!(!clients.are_active(now + ACTIVE_FOR));
    }

    #[test]
    fn a_step_rests_as_long_as_it_has_worked_and_waiting_counts_as_rest() {
        let ms = Duration::from_millis;
        assert_eq!(rest(ms(4), ms(4), ms(0)), ms(4));
        assert_eq!(rest(ms(10), ms(2), ms(8)), ms(8), "waiting for the disk is work");
        assert_eq!(rest(ms(7), ms(4), ms(0)), ms(1));
        assert_eq!(rest(ms(50), ms(4), ms(4)), ms(0));
        assert_eq!(rest(ms(900), ms(0), ms(900)), MAX_REST);
    }

    #[test]
    fn work_hurries_only_while_it_is_late_or_behind() {
        let clients = Clients::default();
        let gives_way = || {
            clients.0.is_new.store(true, Ordering::Relaxed);
            is_giving_way()
        };
        assert!(!gives_way(), "this thread serves requests");
        let _giving_way = clients.pace().enter();
        {
            let _late = Pace::current().hurry_after(Duration::ZERO).hurry_after(Duration::MAX).enter();
            assert!(!gives_way(), "the earlier deadline counts");
        }
        let backlog = Arc::new(AtomicUsize::new(9));
        let _until_full = Pace::current().hurry_at(&backlog, 10).enter();
        assert!(gives_way());
        backlog.store(10, Ordering::Relaxed);
        assert!(!gives_way());
    }
}
