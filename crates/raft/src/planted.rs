//! Deliberate bugs, one at a time, so that a simulator can show that it finds them.
//!
//! Code that a guarantee depends on calls [`is`] to learn whether to break it. Without the feature `planted`
//! that is `false` at compile time. With it, the environment variable `PLANTED` names the bug.

/// Whether the bug called `name` is planted in this process.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub(crate) const fn is(_name: &str) -> bool {
    false
}

/// Whether the bug called `name` is planted in this process.
#[cfg(feature = "planted")]
pub(crate) fn is(name: &str) -> bool {
    static PLANTED: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    PLANTED.get_or_init(|| std::env::var("PLANTED").ok()).as_deref() == Some(name)
}
