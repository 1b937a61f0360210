//! The thread that reads the store and the WAL slowly and checks their checksums.
//!
//! Every read checks what it reads, but data that is not read can stay damaged until the other members' copies are damaged
//! too. Damage that the scrub finds has caused no wrong response, so it stops neither the member nor the cluster's writes:
//! it is logged, shown by `cairn status` and a metric, and repaired with `--auto-repair`. Without a repair the leader raises the
//! alarm `REPAIR_BLOCKED`.
//!
//! A file that was deleted, replaced or truncated is damage too: the member goes on with the open one, but would not start again.
//! That is cheap to find, so it is checked before each step, and once in each `--scrub-interval` between the passes.

use std::convert::Infallible;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use backend::ScrubCursor;
use wal::{LogReader, LogScrub, WalError};

use crate::background;
use crate::member::Member;

/// Bytes of the store per step: 64 pages, in any order.
const STORE_STEP: usize = 256 << 10;

/// Bytes of the WAL per step, which are read in order.
const LOG_STEP: u64 = 1 << 20;

/// The pause after a step, unless `--scrub-interval` is shorter.
const PAUSE: Duration = Duration::from_secs(1);

/// The time between two passes is this many times that of a pass, if `--scrub-interval` is not longer.
const REST_FACTOR: u32 = 10;
const MAX_REST: Duration = Duration::from_secs(24 * 3600);

/// What a pass checks next.
enum Next {
    Store(ScrubCursor),
    Log(Box<LogScrub>),
}

/// Why a pass ended early.
enum Failure {
    Damage(String),
    /// Such as a lack of file descriptors. The next pass retries.
    Other(String),
}

impl From<backend::Error> for Failure {
    fn from(error: backend::Error) -> Failure {
        match error {
            backend::Error::Corrupt(_) => Failure::Damage(error.to_string()),
            _ => Failure::Other(error.to_string()),
        }
    }
}

impl From<WalError> for Failure {
    fn from(error: WalError) -> Failure {
        if error.is_damage() { Failure::Damage(error.to_string()) } else { Failure::Other(error.to_string()) }
    }
}

/// Runs until the sender of `stop` is dropped.
pub(crate) fn run(member: &Member, log: &LogReader, stop: &Receiver<Infallible>) -> Result<(), Infallible> {
    background::give_way();
    let interval = member.config().scrub_interval;
    let pause = PAUSE.min(interval);
    let (mut wait, mut rest, mut next, mut steps) = (interval, Duration::ZERO, None, 0_u32);
    let mut logged = String::new();
    while stop.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
        rest = rest.saturating_sub(wait);
        let mut checked = check_files(member, log);
        if rest.is_zero() {
            steps = steps.saturating_add(1);
            let from = next.take().unwrap_or(Next::Store(ScrubCursor::default()));
            checked = checked.and_then(|()| step(member, log, from)).map(|more| next = more);
            if next.is_none() {
                rest = (pause * std::mem::take(&mut steps) * REST_FACTOR).min(MAX_REST).max(interval);
                if checked.is_ok() {
                    member.metrics().scrub_finished.set(backup::unix_time());
                }
            }
        }
        match checked {
            Err(Failure::Damage(damage)) if damage != logged => {
                tracing::error!(
                    damage,
                    advice = crate::damage_advice(member),
                    "the scrub found damaged data"
                );
                logged.clone_from(&damage);
                member.repairs.note_damage(damage);
            }
            Err(Failure::Other(error)) => tracing::warn!(error, "the scrub failed, and will be retried"),
            _ => {}
        }
        wait = if next.is_some() { pause } else { rest.min(interval) };
    }
    Ok(())
}

fn check_files(member: &Member, log: &LogReader) -> Result<(), Failure> {
    member.backend().file().check_name()?;
    Ok(log.check_files()?)
}

/// Checks the next part. Returns `None` at the end of the pass.
fn step(member: &Member, log: &LogReader, next: Next) -> Result<Option<Next>, Failure> {
    Ok(match next {
        Next::Store(cursor) => {
            let more = member.backend().file().scrub(&cursor, STORE_STEP)?;
            Some(more.map_or_else(|| Next::Log(log.scrub().into()), Next::Store))
        }
        Next::Log(mut scrub) => scrub.step(LOG_STEP)?.then_some(Next::Log(scrub)),
    })
}
