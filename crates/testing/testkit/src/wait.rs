//! Waiting for what happens on other threads.

use std::time::{Duration, Instant};

use crate::TIMEOUT;

/// Waits for a condition that has no event.
///
/// # Panics
/// If it does not hold within [`TIMEOUT`].
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "waited in vain until {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
