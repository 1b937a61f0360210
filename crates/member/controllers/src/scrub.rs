//! The scrub reads the store and the WAL slowly and checks their checksums.
//!
//! Every read checks what it reads, but data that is not read can stay damaged until the other members'
//! copies are damaged too. Damage that the scrub finds has caused no wrong response, so it stops neither the
//! member nor the cluster's writes: it is logged, shown by `cairn status` and a metric, and repaired with
//! `--auto-repair`. Without a repair the leader raises the alarm `REPAIR_BLOCKED`.
//!
//! A file that was deleted, replaced or truncated is damage too: the member continues with the open file, but
//! would not start again. That is cheap to find, so it is checked before each step, and once in each
//! `--scrub-interval` between the passes. A *pass* reads all data once, in many small steps.

use std::time::Duration;

use backend::ScrubCursor;
use wal::{LogReader, LogScrub, WalError};

use crate::waits::{self, Work};
use crate::{Measurement, RepairHost};

/// The fewest bytes of the store that a step reads: 64 pages, in any order.
const STORE_STEP: usize = 256 << 10;

/// The time in which a large store is read once.
const STORE_TIME: Duration = Duration::from_secs(4 * 3600);

/// A step reads in proportion to the time since the previous step, so a late step catches up. That time
/// counts only up to this limit. A step must stay short, since it keeps a read transaction open, and a
/// stopping member waits for the step.
const MAX_DELAY: Duration = Duration::from_secs(8);

/// A step reads this many times more bytes of the WAL than of the store, since the WAL is read sequentially.
const LOG_FACTOR: u64 = 4;

/// The pause after a step, unless `--scrub-interval` is shorter.
const PAUSE: Duration = Duration::from_secs(1);

/// The pause between two passes is this many times the duration of a pass, unless `--scrub-interval` is
/// longer.
const REST_FACTOR: u32 = 10;

/// The longest time from the start of a pass to that of the next one.
const MAX_CYCLE: Duration = Duration::from_secs(24 * 3600);

/// What a pass checks next.
enum Next {
    Store(ScrubCursor),
    Log(Box<LogScrub>),
}

/// Why a pass ended early.
#[derive(Debug, thiserror::Error)]
pub enum ScrubError {
    /// The store is damaged, or cannot be read.
    #[error("{0}")]
    Store(#[from] backend::Error),
    /// The WAL is damaged, or cannot be read.
    #[error("{0}")]
    Log(#[from] WalError),
}

impl ScrubError {
    /// False for other failures, such as a lack of file descriptors.
    pub fn is_damage(&self) -> bool {
        match self {
            ScrubError::Store(error) => matches!(error, backend::Error::Corrupt(_)),
            ScrubError::Log(error) => error.is_damage(),
        }
    }
}

/// What the scrub needs. The calls block.
pub trait ScrubHost: RepairHost {
    /// Checks about `bytes` of the store's pages, as [`backend::StoreFile::scrub`] does.
    fn scrub_store(&self, from: &ScrubCursor, bytes: usize) -> Result<Option<ScrubCursor>, backend::Error>;
}

/// The schedule and the position of the scrub.
pub struct Scrubber {
    log: LogReader,
    interval: Duration,
    /// The remaining pause before the next pass. It is zero during a pass.
    rest: Duration,
    /// Where the current pass continues. `None` between two passes.
    next: Option<Next>,
    /// The steps of this pass.
    steps: u32,
    /// When this pass began. `step_began` is when its last step began.
    pass_began: Duration,
    step_began: Duration,
    /// The damage that was logged last.
    logged: String,
}

impl Scrubber {
    /// A scrub with this `--scrub-interval`, which must not be zero. Its first step is due after that
    /// interval.
    pub fn new(log: LogReader, interval: Duration) -> Scrubber {
        assert!(!interval.is_zero(), "an interval of zero disables the scrub");
        Scrubber {
            log,
            interval,
            rest: Duration::ZERO,
            next: None,
            steps: 0,
            pass_began: Duration::ZERO,
            step_began: Duration::ZERO,
            logged: String::new(),
        }
    }

    /// Checks the next part if that is due, and reports damage. Returns the time until the next call.
    pub fn step(&mut self, host: &impl ScrubHost) -> Duration {
        let pause = PAUSE.min(self.interval);
        let mut checked = self.check_files_exist(host);
        if self.rest.is_zero() {
            self.steps = self.steps.saturating_add(1);
            let from = self.next.take();
            let now = host.now();
            if from.is_none() {
                self.pass_began = now;
            }
            let elapsed = now.saturating_sub(std::mem::replace(&mut self.step_began, now));
            let bytes = step_bytes(host.engine().backend().file().disk_bytes(), elapsed);
            checked = checked.and_then(|()| self.check_part(host, from, bytes)).map(|more| self.next = more);
            if self.next.is_none() {
                // The duration of the pass that has just ended, counting only the pauses after its steps.
                let pass = pause * std::mem::take(&mut self.steps);
                let until_due = (self.pass_began + MAX_CYCLE).saturating_sub(now);
                self.rest = (pass * REST_FACTOR).min(until_due).max(self.interval);
                if checked.is_ok() {
                    host.measure(Measurement::ScrubFinished);
                    waits::report(host, Work::Scrub, None);
                }
            }
        }
        match checked {
            Err(error) if !error.is_damage() => {
                waits::report(host, Work::Scrub, Some(&error));
                tracing::warn!(%error, "the scrub (a background check of the files) failed, and will be retried")
            }
            Err(error) if error.to_string() != self.logged => {
                self.logged = error.to_string();
                let advice = crate::repair::damage_advice(host);
                tracing::error!(damage = self.logged, advice, "the scrub found damaged data");
                host.repairs().note_damage(self.logged.clone());
            }
            _ => {}
        }
        let wait = if self.next.is_some() { pause } else { self.rest.min(self.interval) };
        self.rest = self.rest.saturating_sub(wait);
        wait
    }

    /// Runs a whole pass without pauses, and reports nothing.
    pub fn check_all(&self, host: &impl ScrubHost) -> Result<(), ScrubError> {
        self.check_files_exist(host)?;
        let mut next = self.check_part(host, None, STORE_STEP)?;
        while next.is_some() {
            next = self.check_part(host, next, STORE_STEP)?;
        }
        Ok(())
    }

    /// Checks that the open database and WAL files still exist under their names, and were not truncated.
    fn check_files_exist(&self, host: &impl ScrubHost) -> Result<(), ScrubError> {
        host.engine().backend().file().check_name()?;
        Ok(self.log.check_files()?)
    }

    /// Checks the first part of a pass, or the one at `from`. Returns `None` at the end of the pass.
    fn check_part(
        &self,
        host: &impl ScrubHost,
        from: Option<Next>,
        bytes: usize,
    ) -> Result<Option<Next>, ScrubError> {
        Ok(match from.unwrap_or(Next::Store(ScrubCursor::default())) {
            Next::Store(cursor) => {
                let more = host.scrub_store(&cursor, bytes)?;
                Some(more.map_or_else(|| Next::Log(self.log.scrub().into()), Next::Store))
            }
            // Planted: scrub-skips-the-wal.
            Next::Log(_) if planted::is("scrub-skips-the-wal") => None,
            Next::Log(mut scrub) => scrub.step(LOG_FACTOR * bytes as u64)?.then_some(Next::Log(scrub)),
        })
    }
}

/// The bytes to check in a store of `size` bytes, if the last step began `elapsed` ago.
fn step_bytes(size: u64, elapsed: Duration) -> usize {
    let share = elapsed.min(MAX_DELAY).div_duration_f64(STORE_TIME);
    STORE_STEP.max((size as f64 * share).ceil() as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_of_any_size_is_read_in_time_although_steps_are_slow() {
        for size in [1 << 20, 4 << 30, 30 << 30, 1 << 40] {
            for elapsed in [PAUSE, 5 * PAUSE] {
                let steps = u64::div_ceil(size, step_bytes(size, elapsed) as u64);
                assert!(elapsed * steps as u32 <= STORE_TIME, "{steps} steps for {size} bytes");
            }
        }
        assert_eq!(step_bytes(2 << 30, PAUSE), STORE_STEP);
        assert!(step_bytes(30 << 30, MAX_CYCLE) < 20 << 20);
    }
}
