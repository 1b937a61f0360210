//! Throttles background work, so that it gives way to clients.
//!
//! A sync of the WAL waits for all earlier writes to its disk, and a request waits for a core. So a thread
//! that holds a [`GivingWay`] works in steps. After each step it rests for as long as the step occupied the
//! core or the disk that clients need, less the time that the step has spent waiting. The thread thus gets at
//! least about half of the core's time and of the disk's time, and finishes under any load.
//!
//! - Clients need the core for a moment after each request. A step processes [`STEP`] bytes.
//! - They need the [`Disk`] of the WAL for a second after each write. A step that writes to it ends with a
//!   sync, and the size of such a step adapts to the disk's speed (`sync_step.rs`).
//!
//! The pace belongs to the thread, so the same code runs at full speed for a request, in an offline command
//! and in the simulator. Reads and writes of any store are counted automatically. Other work calls [`worked`]
//! or uses a [`Disk`]. All of these may rest, so the caller must hold no lock that a request needs.
//!
//! Work that blocks other work can *hurry*, which means to run at full speed: see [`Pace::hurry_after`].

#![expect(clippy::disallowed_methods, reason = "rests as long as work took, and waits for nothing")]

use crate::sync_step::SyncStep;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use std::cell::RefCell;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::marker::PhantomData;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// The bytes that are read or processed in one step. On a fast disk, this is also the size of one sync.
pub const STEP: usize = 256 << 10;

/// The bytes per sync of a [`SteppedFile`] while its thread does not give way.
const UNPACED_STEP: usize = 8 << 20;

/// The bytes that are freed in one step, with and without giving way. A disk that discards freed blocks
/// (TRIM) is busy while it does so.
const FREE_STEP: u64 = 2 << 20;
const UNPACED_FREE_STEP: u64 = 64 << 20;

/// The bytes per second that freeing must reach, or else it hurries. On some disks a small step lasts as long
/// as a large one, so freeing a file in small steps would take too long.
const FREE_RATE: f64 = 100e6;

const MAX_REST: Duration = Duration::from_millis(200);

/// Clients count as active for this long after a request.
const ACTIVE_FOR: Duration = Duration::from_secs(1);

/// Clients count as needing the core for this long after a request. Rarer requests would hardly ever arrive
/// during a rest, and so would not gain from it.
const CORE_NEEDED_FOR: Duration = Duration::from_millis(10);

/// The recent activity of a store's clients. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clients(Arc<ClientActivity>);

/// How clients use a store: when they last made any request, when they last wrote, and the disk of their WAL.
#[derive(Debug, Default)]
struct ClientActivity {
    requests: Activity,
    writes: Activity,
    wal: OnceLock<Disk>,
}

#[derive(Debug, Default)]
struct Activity {
    /// Set by each request. The background thread turns it into a time, so that requests need not read the
    /// clock.
    is_new: AtomicBool,
    last_seen: Mutex<Option<Instant>>,
}

impl Activity {
    /// Records a use of the store, unless this thread does background work.
    fn record(&self) {
        // All requests read this, so it is written only if it changes.
        if !self.is_new.load(Ordering::Relaxed) && !is_background() {
            self.is_new.store(true, Ordering::Relaxed);
        }
    }

    fn is_within(&self, period: Duration, now: Instant) -> bool {
        let mut last_seen = self.last_seen.lock();
        if self.is_new.swap(false, Ordering::Relaxed) {
            *last_seen = Some(now);
        }
        last_seen.is_some_and(|last_seen| now < last_seen + period)
    }
}

impl Clients {
    pub(crate) fn record_read(&self) {
        self.0.requests.record();
    }

    pub(crate) fn record_write(&self) {
        self.0.requests.record();
        self.0.writes.record();
    }

    pub(crate) fn set_wal(&self, disk: Disk) {
        let _ = self.0.wal.set(disk);
    }

    pub(crate) fn pace(&self) -> Pace {
        Pace { clients: Some(self.clone()), ..Pace::default() }
    }
}

/// The clients to which a thread gives way, and the limits after which it stops doing so. The default is full
/// speed.
#[derive(Clone, Debug, Default)]
pub struct Pace {
    clients: Option<Clients>,
    deadline: Option<Instant>,
    /// A count of waiting bytes, and the number at which the work hurries.
    backlog: Option<(Arc<AtomicUsize>, usize)>,
}

impl Pace {
    /// The pace of this thread, to be passed to a helper thread.
    pub fn current() -> Pace {
        PACE.with_borrow(Pace::clone)
    }

    /// Returns this pace, changed to full speed once `patience` has passed.
    #[must_use]
    pub fn hurry_after(self, patience: Duration) -> Pace {
        let deadline = Instant::now().checked_add(patience).into_iter().chain(self.deadline).min();
        Pace { deadline, ..self }
    }

    /// Returns this pace, changed to full speed while `bytes` is at least `most`.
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

    /// The clients to which the work gives way, unless it hurries.
    fn clients_unless_hurrying(&self, now: Instant) -> Option<&ClientActivity> {
        let clients = self.clients.as_ref()?;
        let is_late = self.deadline.is_some_and(|deadline| now >= deadline);
        let is_behind =
            self.backlog.as_ref().is_some_and(|(bytes, most)| bytes.load(Ordering::Relaxed) >= *most);
        (!is_late && !is_behind).then_some(&*clients.0)
    }

    /// How long to rest after a step. Time in which the step occupied nothing that clients need counts as
    /// rest already.
    fn rest(&self, spent: Spent, now: Instant) -> Duration {
        let Some(clients) = self.clients_unless_hurrying(now) else { return Duration::ZERO };
        // A read from the page cache occupies no disk, however long it is preempted. So reads count as disk
        // time only up to the time for which the thread was asleep.
        let asleep = spent.elapsed.saturating_sub(spent.cpu + spent.preempted);
        let disk = spent.writing + spent.reading.min(asleep);
        // Disk time counts only if clients have written recently, and CPU time only if they have just made a
        // request.
        let disk = disk * u32::from(clients.writes.is_within(ACTIVE_FOR, now));
        let cpu = spent.cpu * u32::from(clients.requests.is_within(CORE_NEEDED_FOR, now));
        let waited = spent.elapsed.saturating_sub(cpu + disk);
        cpu.max(disk).saturating_sub(waited).min(MAX_REST)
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
    preempted_before: Duration,
    spent: Spent,
}

/// The times of a step.
#[derive(Clone, Copy, Default)]
struct Spent {
    elapsed: Duration,
    cpu: Duration,
    preempted: Duration,
    /// The time in reads from the disk of the WAL.
    reading: Duration,
    /// The time in writes to the disk of the WAL.
    writing: Duration,
}

impl Step {
    fn begin() -> Step {
        let cpu_before = cpu_time();
        let preempted_before = platform::preempted_time();
        Step { bytes: 0, began: Instant::now(), cpu_before, preempted_before, spent: Spent::default() }
    }

    fn spent_until(&self, next: &Step) -> Spent {
        Spent {
            elapsed: next.began - self.began,
            cpu: next.cpu_before.saturating_sub(self.cpu_before),
            preempted: next.preempted_before.saturating_sub(self.preempted_before),
            ..self.spent
        }
    }
}

thread_local! {
    static PACE: RefCell<Pace> = RefCell::default();
    static CURRENT_STEP: RefCell<Step> = RefCell::new(Step::begin());
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Whether this thread would give way if clients were active.
pub fn is_background() -> bool {
    PACE.with_borrow(|pace| pace.clients.is_some())
}

/// Whether this thread gives way right now.
pub fn is_giving_way() -> bool {
    gives_way_to(|clients| &clients.requests)
}

fn gives_way_to(activity: fn(&ClientActivity) -> &Activity) -> bool {
    let now = Instant::now();
    PACE.with_borrow(|pace| {
        pace.clients_unless_hurrying(now).is_some_and(|clients| activity(clients).is_within(ACTIVE_FOR, now))
    })
}

/// Counts processed bytes, and rests if they complete a step.
pub fn worked(bytes: usize) {
    if !is_background() {
        return;
    }
    CURRENT_STEP.with_borrow_mut(|step| {
        step.bytes += bytes;
        if step.bytes >= STEP {
            let ended = std::mem::replace(step, Step::begin());
            let rest = PACE.with_borrow(|pace| pace.rest(ended.spent_until(step), step.began));
            if !rest.is_zero() {
                std::thread::sleep(rest);
                *step = Step::begin();
            }
        }
    });
}

/// The devices that store a file. The default is an unknown disk, which counts as that of the WAL.
#[derive(Clone, Debug, Default)]
pub struct Disk(Vec<OsString>);

impl Disk {
    /// The disk of an open file.
    pub fn of(file: &File) -> Disk {
        Disk(platform::devices_of(file))
    }

    /// The disk of a file or a directory.
    pub fn at(path: &Path) -> Disk {
        File::open(path).map(|file| Disk::of(&file)).unwrap_or_default()
    }

    /// As [`worked`], for a call that reads from this disk or from the page cache.
    pub fn read<T>(&self, bytes: usize, call: impl FnOnce() -> T) -> T {
        self.count(bytes, call, |spent| &mut spent.reading)
    }

    /// As [`worked`], for a call that syncs or frees bytes.
    pub fn write<T>(&self, bytes: usize, call: impl FnOnce() -> T) -> T {
        self.count(bytes, call, |spent| &mut spent.writing)
    }

    fn count<T>(&self, bytes: usize, call: impl FnOnce() -> T, sum: fn(&mut Spent) -> &mut Duration) -> T {
        if !is_background() {
            return call();
        }
        let (done, took) = timed(call);
        // Only time on the WAL's disk delays clients.
        if self.has_wal() {
            CURRENT_STEP.with_borrow_mut(|step| *sum(&mut step.spent) += took);
        }
        worked(bytes);
        done
    }

    /// Runs a sync of `bytes`, and adapts `step` to it if this thread gives way.
    pub(crate) fn sync<T>(&self, bytes: usize, step: &Mutex<SyncStep>, sync: impl FnOnce() -> T) -> T {
        if !self.is_needed() {
            return self.write(bytes, sync);
        }
        // A rest follows only once `STEP` bytes are counted. A sync of whole pages may fall a little short of
        // `STEP`, so its bytes are counted twice.
        let (done, took) = self.write(2 * bytes, || timed(sync));
        step.lock().record(bytes, took);
        done
    }

    /// Whether this disk has the WAL, clients are writing, and this thread gives way to them right now.
    pub(crate) fn is_needed(&self) -> bool {
        self.has_wal() && gives_way_to(|clients| &clients.writes)
    }

    /// Whether this thread does background work, and this disk shares a device with the WAL's or either is
    /// unknown.
    fn has_wal(&self) -> bool {
        let overlaps = |wal: &Disk| {
            self.0.is_empty() || wal.0.is_empty() || self.0.iter().any(|device| wal.0.contains(device))
        };
        PACE.with_borrow(|pace| pace.clients.as_ref().is_some_and(|of| of.0.wal.get().is_none_or(overlaps)))
    }
}

/// Returns the result of `work` and its duration.
pub(crate) fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let began = Instant::now();
    let done = work();
    (done, began.elapsed())
}

/// Writes to a file, and syncs after each step while clients need its disk, otherwise after 8 MiB. The caller
/// syncs the rest if it has to be durable.
#[derive(Debug)]
pub struct SteppedFile<'a> {
    file: &'a File,
    disk: Disk,
    step: Mutex<SyncStep>,
    unsynced: usize,
}

impl<'a> SteppedFile<'a> {
    /// Writes at the position of `file`.
    pub fn new(file: &'a File) -> Self {
        SteppedFile { file, disk: Disk::of(file), step: Mutex::default(), unsynced: 0 }
    }
}

impl Write for SteppedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_needed = self.disk.is_needed();
        let step = || if is_needed { self.step.lock().bytes() } else { UNPACED_STEP };
        if self.unsynced >= step() {
            self.disk.sync(self.unsynced, &self.step, || platform::sync_data(|| self.file.sync_data()))?;
            self.unsynced = 0;
        }
        let written = self.file.write(&bytes[..bytes.len().min(step() - self.unsynced)])?;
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
    // A file that still has a hard link must keep its contents, so nothing of it is freed.
    let mut length = if metadata.nlink() == 0 { metadata.len() } else { 0 };
    let _pace_guard = Pace::current().hurry_after(Duration::from_secs_f64(length as f64 / FREE_RATE)).enter();
    let disk = Disk::of(file);
    while length > 0 {
        length = length.saturating_sub(if disk.is_needed() { FREE_STEP } else { UNPACED_FREE_STEP });
        // Each truncation counts as one whole step.
        disk.write(STEP, || file.set_len(length))?;
    }
    Ok(())
}

/// Removes a file that other processes may be reading, and frees its space in steps if none is. `scratch` is
/// a temporary name for the file while [`platform::remove_and_take`] checks for readers.
///
/// # Errors
/// It cannot be determined whether the file has readers, or the file system fails. The file may still exist
/// then.
pub fn remove_shared(path: &Path, scratch: &Path) -> io::Result<()> {
    if let Some(file) = platform::remove_and_take(path, scratch)? {
        // If this fails, the space is freed when the file is closed.
        let _ = free_space(&file);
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
        let are_active = |now| clients.0.requests.is_within(ACTIVE_FOR, now);
        let giving_way = clients.pace().enter();
        clients.record_read();
        assert!(!are_active(now));
        drop(giving_way);
        clients.record_read();
        assert!(are_active(now));
        assert!(are_active(now + ACTIVE_FOR / 2), "a second job sees the same request");
        assert!(!are_active(now + ACTIVE_FOR));
    }

    #[test]
    fn a_step_rests_as_long_as_it_has_worked_and_waiting_counts_as_rest() {
        let clients = Clients::default();
        let now = Instant::now();
        clients.record_write();
        let rest = |times| rest(&clients, times, now);
        assert_eq!(rest([4, 4, 0, 0, 0]), 4);
        assert_eq!(rest([10, 2, 0, 0, 8]), 8, "waiting for the disk is work");
        assert_eq!(rest([10, 2, 0, 9, 0]), 8);
        assert_eq!(rest([10, 2, 8, 9, 0]), 0, "a preempted read has not waited for the disk");
        assert_eq!(rest([7, 4, 0, 0, 0]), 1);
        assert_eq!(rest([50, 4, 0, 0, 4]), 0);
        assert_eq!(rest([900, 0, 0, 0, 900]), MAX_REST.as_millis());
    }

    fn rest(clients: &Clients, milliseconds: [u64; 5], now: Instant) -> u128 {
        let [elapsed, cpu, preempted, reading, writing] = milliseconds.map(Duration::from_millis);
        clients.pace().rest(Spent { elapsed, cpu, preempted, reading, writing }, now).as_millis()
    }

    #[test]
    fn a_step_rests_only_for_what_clients_need() {
        let clients = Clients::default();
        let now = Instant::now();
        let core_and_disk = |now| [[4, 4, 0, 0, 0], [8, 0, 0, 0, 8]].map(|times| rest(&clients, times, now));
        clients.record_read();
        assert_eq!(core_and_disk(now), [4, 0]);
        clients.record_write();
        assert_eq!(core_and_disk(now), [4, 8]);
        assert_eq!(core_and_disk(now + CORE_NEEDED_FOR), [0, 8]);
        assert_eq!(core_and_disk(now + ACTIVE_FOR), [0, 0]);
    }

    #[test]
    fn only_the_disk_of_a_wal_that_is_written_is_needed() {
        let disk = |devices: &[&str]| Disk(devices.iter().map(Into::into).collect());
        let clients = Clients::default();
        clients.set_wal(disk(&["sda", "sdb"]));
        let is_needed = |note: fn(&Clients), devices| {
            note(&clients);
            let _giving_way = clients.pace().enter();
            disk(devices).is_needed()
        };
        assert!(!is_needed(Clients::record_read, &["sda"]));
        assert!(is_needed(Clients::record_write, &["sdb", "sdc"]));
        assert!(!is_needed(Clients::record_write, &["sdc"]));
        assert!(is_needed(Clients::record_write, &[]), "an unknown disk may be the same");
    }

    #[test]
    fn work_hurries_only_while_it_is_late_or_behind() {
        let clients = Clients::default();
        let gives_way = || {
            clients.0.requests.is_new.store(true, Ordering::Relaxed);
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
