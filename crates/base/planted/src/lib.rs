//! Deliberate bugs, enabled one at a time, to check that the simulator finds them.
//!
//! Product code that keeps a correctness guarantee calls [`is`], and breaks the guarantee if it returns true.
//! Without the feature `armed`, which only the simulator enables, [`is`] is a constant `false` and costs
//! nothing. With that feature, the environment variable `PLANTED` names the bug.
#![forbid(unsafe_code)]

pub mod work;

/// Whether the bug called `name` is planted in this process.
#[cfg(not(feature = "armed"))]
#[inline(always)]
pub const fn is(_name: &str) -> bool {
    false
}

/// Whether the bug called `name` is planted in this process.
#[cfg(feature = "armed")]
pub fn is(name: &str) -> bool {
    static PLANTED: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    PLANTED.get_or_init(|| std::env::var("PLANTED").ok()).as_deref() == Some(name)
}
