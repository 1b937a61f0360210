//! Throttles large background work, so that it does not delay the log's syncs.
//!
//! While a disk writes a gibibyte, or reads it page by page, small syncs have to wait; some file systems even
//! write all pending data before a sync of another file returns. So background work is done in steps. A step
//! during which others used the store is followed by a pause as long as itself; while nobody does, there are
//! no pauses.

#![expect(clippy::disallowed_methods, reason = "rests as long as work took, and waits for nothing")]

use crate::advice::advise;
use crate::error::is_lost;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use platform::read_cached;

/// Bytes written per step.
pub(crate) const STEP: usize = 256 << 10;

/// Maximum pause after a step.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Returns the result of `work` and its duration.
pub(crate) fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let began = Instant::now();
    let done = work();
    (done, began.elapsed())
}

/// Whether others use the store while background work does. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Throttle {
    used: Arc<AtomicBool>,
}

impl Throttle {
    /// Notes that a request uses the store.
    pub(crate) fn note_use(&self) {
        // All requests read this, so it is written only if it changes.
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
    }

    /// Pauses for this long, if a request has used the store since the last call.
    pub(crate) fn pause(&self, time: Duration) {
        if self.used.swap(false, Ordering::Relaxed) {
            pause(time);
        }
    }

    /// Executes a step, and pauses as long as it took.
    pub(crate) fn step<T>(&self, step: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let (done, took) = timed(step);
        let done = done?;
        self.pause(took);
        Ok(done)
    }
}

/// Pauses after a step that took this long.
pub fn pause(took: Duration) {
    std::thread::sleep(took.min(MAX_PAUSE));
}

/// Bytes read per step. If they are partly cached, the kernel reads the missing pages at the same time, so
/// they must be few.
const READ_STEP: usize = 64 << 10;

/// Reads a file sequentially into the page cache, before its pages are read in another order.
///
/// # Errors
/// Those of the file.
pub(crate) fn read_ahead(mut file: File, throttle: &Throttle) -> io::Result<()> {
    // The kernel would cache many pages as one. To change one of them later would then count as writing all.
    advise(&file, true);
    let mut buffer = vec![0; READ_STEP];
    loop {
        let read = match read_cached(&file, &mut buffer) {
            Some(read) => read,
            None => {
                let (read, took) = timed(|| file.read(&mut buffer));
                throttle.pause(2 * took);
                match read {
                    // The sector may be a free one. If it is not, the read that needs it reports the damage.
                    Err(error) if is_lost(&error) => return Ok(()),
                    read => read?,
                }
            }
        };
        if read == 0 {
            return Ok(());
        }
    }
}

/// Bytes freed per step. Freeing blocks the disk, and takes far longer in small steps.
const FREE_STEP: u64 = 64 << 20;

/// Frees the space of a large deleted file that is not in use.
///
/// # Errors
/// Those of the file, which must be open for writing.
pub fn free_space(file: &File) -> io::Result<()> {
    free_in_steps(file, pause)
}

/// As [`free_space`], with these pauses.
pub(crate) fn free_in_steps(file: &File, pause: impl Fn(Duration)) -> io::Result<()> {
    let metadata = file.metadata()?;
    // A file with another hard link is kept.
    let mut length = if metadata.nlink() == 0 { metadata.len() } else { 0 };
    while length > 0 {
        length = length.saturating_sub(FREE_STEP);
        let began = Instant::now();
        file.set_len(length)?;
        pause(4 * began.elapsed());
    }
    Ok(())
}

/// Bytes after which CPU-bound work pauses, every one or two milliseconds.
const CPU_STEP: usize = 256 << 10;

/// Throttles CPU-bound work: pauses regularly for as long as the work took. A low priority alone does not
/// suffice, since the scheduler preempts a thread only at its next tick.
#[derive(Debug)]
pub(crate) struct Pace {
    pub(crate) throttle: Throttle,
    since: Instant,
    bytes: usize,
}

impl Pace {
    pub(crate) fn new(throttle: Throttle) -> Pace {
        Pace { throttle, since: Instant::now(), bytes: 0 }
    }

    /// Counts processed bytes, and pauses if a step is complete.
    pub(crate) fn count(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= CPU_STEP {
            self.throttle.pause(self.since.elapsed());
            (self.since, self.bytes) = (Instant::now(), 0);
        }
    }
}

/// A writer throttled by [`Pace`].
#[derive(Debug)]
pub(crate) struct ThrottledWriter<W> {
    inner: W,
    pace: Pace,
}

impl<W> ThrottledWriter<W> {
    pub(crate) fn new(inner: W, throttle: Throttle) -> ThrottledWriter<W> {
        ThrottledWriter { inner, pace: Pace::new(throttle) }
    }
}

impl<W: Write> Write for ThrottledWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.pace.count(written);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_failed_step_returns_its_error() {
        let failed = Throttle::default().step(|| Err::<(), _>(io::Error::other("no space")));
        assert_eq!(failed.unwrap_err().to_string(), "no space");
    }

    #[test]
    fn only_work_beside_requests_pauses() {
        let throttle = Throttle::default();
        let paused = || timed(|| throttle.pause(Duration::from_millis(20))).1 >= Duration::from_millis(20);
        assert!(!paused(), "nobody uses the store");
        throttle.clone().note_use();
        assert!(paused());
        assert!(!paused(), "the request before the last step is over");
    }
}
