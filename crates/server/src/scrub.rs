//! The thread that reads the store and the WAL slowly and checks their checksums.
//!
//! Every read checks what it reads, but data that is not read can stay damaged until the other members' copies are damaged
//! too. Damage that the scrub finds has caused no wrong response, so it stops neither the member nor the cluster's writes:
//! it is logged, shown by `cairn status` and a metric, and repaired with `--auto-repair`. Without a repair the leader raises the
//! alarm `REPAIR_BLOCKED`.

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

/// Runs until the sender of `stop` is dropped.
pub(crate) fn run(member: &Member, log: &LogReader, stop: &Receiver<Infallible>) -> Result<(), Infallible> {
    background::give_way();
    let interval = member.config().scrub_interval;
    let pause = PAUSE.min(interval);
    let (mut wait, mut next, mut steps) = (interval, None, 0_u32);
    while stop.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
        steps = steps.saturating_add(1);
        match step(member, log, next.take().unwrap_or(Next::Store(ScrubCursor::default()))) {
            Ok(Some(more)) => next = Some(more),
            Ok(None) => member.metrics().scrub_finished.set(backup::unix_time()),
            Err(Failure::Damage(damage)) => {
                tracing::error!(
                    damage,
                    "the scrub found damaged data; replace this member, or use --auto-repair"
                );
                member.note_damage(damage);
            }
            Err(Failure::Other(error)) => tracing::warn!(error, "the scrub failed, and will be retried"),
        }
        wait = match next {
            Some(_) => pause,
            None => (pause * std::mem::take(&mut steps) * REST_FACTOR).min(MAX_REST).max(interval),
        };
    }
    Ok(())
}

/// Checks the next part. Returns `None` at the end of the pass.
fn step(member: &Member, log: &LogReader, next: Next) -> Result<Option<Next>, Failure> {
    match next {
        Next::Store(cursor) => match member.backend().scrub(&cursor, STORE_STEP) {
            Ok(more) => Ok(Some(more.map_or_else(|| Next::Log(log.scrub().into()), Next::Store))),
            Err(damage @ backend::Error::Corrupt(_)) => Err(Failure::Damage(damage.to_string())),
            Err(error) => Err(Failure::Other(error.to_string())),
        },
        Next::Log(mut scrub) => match scrub.step(LOG_STEP) {
            Ok(more) => Ok(more.then_some(Next::Log(scrub))),
            Err(damage @ WalError::Damaged { .. }) => Err(Failure::Damage(damage.to_string())),
            Err(error) => Err(Failure::Other(error.to_string())),
        },
    }
}
