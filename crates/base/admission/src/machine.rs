//! Everything that depends on the number of cores: threads, and the files and buffers that come with them.
//!
//! A *shard* is a thread that serves client connections, with its own tokio runtime.

use std::num::NonZeroUsize;

use crate::limit::system_limit;

/// The most shards. This many already deliver more writes than the single thread that applies them can
/// handle.
const MAX_SHARDS: usize = 32;

/// This many shards are allowed however small the limits of memory and of open files are.
const BASE_SHARDS: usize = 2;

/// One shard is allowed for each this many bytes of the memory limit. mimalloc keeps pages of every block
/// size for each thread, and frees them only when that thread allocates again. So an idle shard can retain up
/// to 4 MiB after it has handled large values, which is 1/16 of this amount.
const MEMORY_PER_SHARD: usize = 64 << 20;

/// The file descriptors that are reserved for the WAL, the database, connections to other members and the
/// first [`BASE_SHARDS`] shards. etcd reserves the same number.
const BASE_FILES: usize = 150;

/// The file descriptors of one shard: four for its runtime, and two for the requests that it forwards to the
/// leader.
const FILES_PER_SHARD: usize = 6;

/// What a process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Machine {
    /// `GOMAXPROCS`, or else the cores within the affinity mask and the cgroup's CPU quota.
    pub cores: usize,
    /// The memory limit in bytes.
    pub memory: Option<usize>,
    /// The limit of open files.
    pub files: Option<usize>,
}

/// The number of cores to use. As in Go, a positive `GOMAXPROCS` applies even if it exceeds the `available`
/// cores, and any other value is ignored.
fn cores(gomaxprocs: Option<&str>, available: usize) -> usize {
    gomaxprocs.and_then(|text| text.parse().ok()).map_or(available, NonZeroUsize::get)
}

impl Machine {
    /// The cores of this process and its [`system_limit`], without a limit of files.
    pub fn detect() -> Machine {
        let available = std::thread::available_parallelism().map_or(1, usize::from);
        Machine {
            cores: cores(std::env::var("GOMAXPROCS").ok().as_deref(), available),
            memory: system_limit(|path| std::fs::read_to_string(path).ok()),
            files: None,
        }
    }

    /// The most threads that serve connections. They take at most 1/16 of the memory and of the files.
    pub fn shards(self) -> usize {
        let shards_within = |limit: Option<usize>, per_shard| {
            limit.map_or(usize::MAX, |all| BASE_SHARDS.max(all / per_shard))
        };
        let allowed_shards =
            shards_within(self.memory, MEMORY_PER_SHARD).min(shards_within(self.files, 16 * FILES_PER_SHARD));
        self.cores.min(allowed_shards).min(MAX_SHARDS)
    }

    /// The number of file descriptors that are kept for the member itself, and that client connections may
    /// not use.
    pub fn reserved_files(self) -> usize {
        BASE_FILES + FILES_PER_SHARD * self.shards().saturating_sub(BASE_SHARDS)
    }

    /// The most threads for long reads, for a process with `shards` shards.
    pub fn readers(shards: usize) -> usize {
        shards.clamp(2, 16)
    }

    /// The bytes that the watch streams of one shard may queue, if `events` bytes are planned for all shards.
    /// Under a light load all streams run on the first [`BASE_SHARDS`] shards, so these divide `events` among
    /// themselves. Each further shard gets `events / shards`, so the total stays below twice `events`.
    pub fn event_bytes(events: usize, shard: usize, shards: usize) -> usize {
        events / if shard < BASE_SHARDS { shards.min(BASE_SHARDS) } else { shards }
    }

    /// The most threads that hash passwords. One core is left to the other threads.
    pub fn password_threads(self) -> usize {
        self.cores.saturating_sub(1).clamp(1, 8)
    }

    /// The threads that read a database at the start. With a cold cache they mostly wait for the disk, so
    /// even a machine with two cores uses eight threads.
    pub fn startup_threads(self) -> usize {
        self.shards().max(4 * self.cores.min(BASE_SHARDS))
    }

    /// The size in bytes of the largest file that is read into the page cache before it is needed. The page
    /// cache counts against a cgroup's limit, and what does not fit is read twice.
    pub fn read_ahead_bytes(self) -> u64 {
        self.memory.map_or(u64::MAX, |memory| memory as u64 / 2).min(8 << 30)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gomaxprocs_is_read_as_in_go() {
        let given = [Some("1"), Some("64"), None, Some(""), Some("0"), Some("-1"), Some("1.5"), Some("500m")];
        assert_eq!(given.map(|text| cores(text, 8)), [1, 64, 8, 8, 8, 8, 8, 8]);
    }

    #[test]
    fn thread_counts_follow_the_scarcest_resource() {
        // Cores, MiB and files; then shards, reserved files, threads at the start, and MiB of read-ahead.
        for ((cores, memory, files), expected) in [
            ((1, 64, 151), (1, 150, 4, 32)),
            ((2, 65_536, 65_536), (2, 150, 8, 8_192)),
            ((192, 65_536, 65_536), (32, 330, 32, 8_192)),
            ((192, 128, 65_536), (2, 150, 8, 64)),
            ((192, 512, 65_536), (8, 186, 8, 256)),
            ((192, 65_536, 1_024), (10, 198, 10, 8_192)),
            ((192, 65_536, 151), (2, 150, 8, 8_192)),
        ] {
            let it = Machine { cores, memory: Some(memory << 20), files: Some(files) };
            let derived =
                (it.shards(), it.reserved_files(), it.startup_threads(), it.read_ahead_bytes() >> 20);
            assert_eq!(derived, expected, "{it:?}");
        }
    }
}
