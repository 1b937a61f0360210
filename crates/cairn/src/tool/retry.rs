//! `--timeout`: how long a subcommand waits for a member to stop.

use std::time::{Duration, Instant};

use ctl::Call;

use crate::offline;

/// An error that can mean that a member is still running.
pub(super) trait InUse {
    /// True if another process uses the data directory.
    fn is_in_use(&self) -> bool;
}

impl InUse for offline::Error {
    fn is_in_use(&self) -> bool {
        matches!(self, offline::Error::InUse(_))
    }
}

impl InUse for migrate::Error {
    fn is_in_use(&self) -> bool {
        matches!(self, migrate::Error::InUse(_))
    }
}

/// Calls `work` until no other process uses the data directory, or until `--timeout` has passed.
pub(super) fn retry_while_in_use<T, E: InUse>(call: &Call, work: impl Fn() -> Result<T, E>) -> Result<T, E> {
    let deadline = Instant::now() + call.flags.duration("timeout");
    loop {
        match work() {
            Err(error) if error.is_in_use() && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(100));
            }
            result => return result,
        }
    }
}
