//! Counts the work of a thread, so that a test can compare costs without a clock.
//!
//! A unit is a node or a key of the index, a row, a hundred bytes of a long value, a lease, a user or a
//! permission. Without the feature `counted`, which only tests turn on, counting costs nothing.

#[cfg(feature = "counted")]
thread_local! {
    static UNITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Adds units of work.
#[inline(always)]
pub fn count(_units: usize) {
    #[cfg(feature = "counted")]
    UNITS.set(UNITS.get().wrapping_add(_units));
}

/// The units of work that `job` does on this thread.
#[cfg(feature = "counted")]
pub fn of(job: impl FnOnce()) -> usize {
    let before = UNITS.get();
    job();
    UNITS.get().wrapping_sub(before)
}
