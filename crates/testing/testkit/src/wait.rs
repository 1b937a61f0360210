//! Waiting for what happens on other threads.

use std::time::{Duration, Instant};

/// The longest wait, far more than needed on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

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
