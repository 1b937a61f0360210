//! `--memory-mlock`: keeps the member from being swapped out.
//!
//! etcd locks its database, which it maps into memory. Cairn reads its store into ordinary memory, so it
//! locks all pages in use, now and later. Pages that are reserved but never touched stay unlocked, since
//! allocators reserve far more than they use.
//!
//! The allocator, mimalloc, returns freed memory to the system with `MADV_DONTNEED`, which fails for locked
//! pages. Freed pages would count as used for ever, so one burst of requests would leave memory short until a
//! restart. [`monitor`] therefore suspends the lock while the allocator returns the freed pages.

use std::hint::black_box;
use std::sync::Arc;
use std::thread::{self, sleep};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use server::{Member, anonymous_bytes};

/// The interval at which [`monitor`] checks whether the member is short of memory.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// One block size for each size class of mimalloc's pages, which it keeps in separate regions.
const BLOCK_SIZES: [usize; 4] = [8 << 10, 64 << 10, 256 << 10, OWN_PAGE];
/// A block size for which mimalloc uses a separate page.
const OWN_PAGE: usize = 1 << 20;

/// The bytes that [`free_again`] allocates between two measurements of the process. Once the process has
/// grown by this much, all freed memory has been reused.
const STEP: usize = 1 << 20;

/// mimalloc returns memory to the system a second after it was freed, and only a part each time that it frees
/// a page. So [`return_freed_memory`] allocates and frees a block of [`OWN_PAGE`] bytes [`PURGES`] times, at
/// this interval.
const PURGE_INTERVAL: Duration = Duration::from_millis(100);
const PURGES: usize = 20;

/// Locks the memory of this process, now and later.
///
/// # Errors
/// The process may not lock enough memory. Later allocations would fail then.
pub(crate) fn lock() -> Result<(), String> {
    let is_privileged = platform::may_lock_any_memory() && !is_in_user_namespace();
    // The process may raise its limit up to the maximum.
    let Rlimit { maximum, .. } = getrlimit(Resource::Memlock);
    let _ = setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum });
    check_lock_limit(is_privileged, maximum)?;
    let error = match platform::lock_memory() {
        Ok(()) => return Ok(()),
        Err(error) => error,
    };
    let why = match error {
        // Linux before 4.4 does not support MCL_ONFAULT.
        Errno::INVAL => {
            "the kernel does not support MCL_ONFAULT; use Linux 4.4 or later, or remove the flag".to_owned()
        }
        error => go_compat::system_words(&error.into()),
    };
    Err(format!("cannot lock memory (--memory-mlock): {why}"))
}

/// Starts a thread that returns freed memory whenever memory is short or requests were refused. The thread
/// exits after the member is dropped.
///
/// # Errors
/// The thread cannot be started.
pub(crate) fn monitor(member: &Arc<Member>) -> Result<(), String> {
    let member = Arc::downgrade(member);
    let check = move || {
        sleep(CHECK_INTERVAL);
        let member = member.upgrade()?;
        // Whether memory is short, and how many requests were refused for lack of memory so far.
        Some((member.memory().budget().is_short(), member.memory().refused()))
    };
    let run = move || {
        let mut refused_before = 0;
        while let Some((is_short, refused)) = check() {
            if (is_short || refused > refused_before)
                && let Err(error) = return_freed_memory()
            {
                tracing::error!(%error, "cannot lock memory again after releasing free memory \
                    (--memory-mlock); the member may be swapped out");
            }
            refused_before = refused;
        }
    };
    let started = thread::Builder::new().name("memory-lock".to_owned()).spawn(run);
    started.map(drop).map_err(|error| format!("cannot start a thread for --memory-mlock: {error}"))
}

/// Unlocks the memory for two seconds, in which the allocator returns what is free.
fn return_freed_memory() -> Result<(), Errno> {
    platform::unlock_memory()?;
    BLOCK_SIZES.into_iter().for_each(free_again);
    for _ in 0..PURGES {
        sleep(PURGE_INTERVAL);
        drop(untouched(OWN_PAGE));
    }
    platform::lock_memory()
}

/// Reuses all freed memory for blocks of `size` bytes, and frees the blocks again. The allocator attempts to
/// return a page only once after it was freed, and the earlier attempt has failed because of the lock.
fn free_again(size: usize) {
    // The resident memory of the process, without mapped files. Blocks that reuse freed memory do not
    // increase it. The loop allocates until that memory has grown by `STEP` plus the size of the list
    // `blocks`, and allocates no more than about `before` bytes in total.
    let Some(before) = anonymous_bytes() else { return };
    let mut blocks = Vec::new();
    while blocks.len() * size < before
        && anonymous_bytes().is_some_and(|now| now < before + STEP + size_of_val(&blocks[..]))
    {
        blocks.extend((0..STEP / size).map(|_| untouched(size)));
    }
}

/// Allocates `size` bytes without writing to them.
fn untouched(size: usize) -> Vec<u8> {
    black_box(Vec::with_capacity(size))
}

/// True if the capabilities of this process are limited to a user namespace, as in a rootless container.
/// `RLIMIT_MEMLOCK` then applies despite `CAP_IPC_LOCK`.
fn is_in_user_namespace() -> bool {
    // The map of the initial namespace, in which all user IDs map to themselves.
    const WHOLE: [&str; 3] = ["0", "0", "4294967295"];
    std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| !map.split_whitespace().eq(WHOLE))
}

/// Checks that the process may lock any amount of memory. `limit` is in bytes.
fn check_lock_limit(is_privileged: bool, limit: Option<u64>) -> Result<(), String> {
    match limit {
        Some(bytes) if !is_privileged => Err(format!(
            "cannot lock memory (--memory-mlock): RLIMIT_MEMLOCK is {bytes} bytes, and allocations beyond \
             that would fail; make the limit unlimited (LimitMEMLOCK=infinity, ulimit -l unlimited), or \
             grant CAP_IPC_LOCK"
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
        check_lock_limit(true, Some(65_536)).unwrap();
        check_lock_limit(true, None).unwrap();
        check_lock_limit(false, None).unwrap();
        let message = check_lock_limit(false, Some(65_536)).unwrap_err();
        assert!(message.contains("RLIMIT_MEMLOCK is 65536 bytes"), "{message}");
    }
}
