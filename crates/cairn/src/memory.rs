//! `--memory-mlock`: keeps the member from being swapped out.
//!
//! etcd locks its database, which it maps into memory. Cairn reads its store into ordinary memory, so it locks all
//! pages in use, now and later. Pages that are reserved but never touched stay unlocked, since allocators reserve far
//! more than they use.

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Locks the memory of this process, now and later.
///
/// # Errors
/// The process may not lock enough memory. Later allocations would fail then.
pub(crate) fn lock() -> Result<(), String> {
    let is_privileged = platform::may_lock_any_memory() && !is_in_user_namespace();
    // The process may raise its limit up to the maximum.
    let Rlimit { maximum, .. } = getrlimit(Resource::Memlock);
    let _ = setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum });
    allow(is_privileged, maximum)?;
    let error = match platform::lock_memory() {
        Ok(()) => return Ok(()),
        Err(error) => error,
    };
    let why = match error {
        // Linux before 4.4 does not support MLOCK_ONFAULT.
        Errno::INVAL => "this kernel cannot lock pages as they come into use".to_owned(),
        error => go::system_words(&error.into()),
    };
    Err(format!("cannot lock memory (--memory-mlock): {why}"))
}

/// True if the capabilities of this process are limited to a user namespace, as in a rootless container. The limit of
/// the system applies then.
fn is_in_user_namespace() -> bool {
    const WHOLE: [&str; 3] = ["0", "0", "4294967295"];
    std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| !map.split_whitespace().eq(WHOLE))
}

/// Checks that the process may lock any amount of memory. `limit` is in bytes.
fn allow(is_privileged: bool, limit: Option<u64>) -> Result<(), String> {
    match limit {
        Some(bytes) if !is_privileged => Err(format!(
            "cannot lock memory (--memory-mlock): RLIMIT_MEMLOCK is {bytes} bytes, and memory beyond it could not be \
             had at all; make it unlimited (LimitMEMLOCK=infinity, ulimit -l unlimited), or give CAP_IPC_LOCK"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_limit_of_locked_memory_applies_without_privileges() {
        allow(true, Some(65_536)).unwrap();
        allow(true, None).unwrap();
        allow(false, None).unwrap();
        let message = allow(false, Some(65_536)).unwrap_err();
        assert!(message.contains("RLIMIT_MEMLOCK is 65536 bytes"), "{message}");
    }
}
