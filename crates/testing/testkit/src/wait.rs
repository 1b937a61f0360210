//! Lets a test wait for a change that another thread or process makes.

use std::time::{Duration, Instant};

use crate::TIMEOUT;

/// Polls `condition` until it returns true. `what` describes the condition in the panic message.
///
/// # Panics
/// If the condition does not hold within [`TIMEOUT`].
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "waited in vain until {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
