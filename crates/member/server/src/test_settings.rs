//! Environment variables that shorten tests of real processes. They are not documented, and may change in any
//! release.
//!
//! They are not flags, since a test gives the same flags to members that run etcd or the last release.

use std::num::NonZeroU64;

fn number(variable: &str) -> Option<NonZeroU64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// The options of the WAL, with the segment size in `CAIRN_TEST_WAL_SEGMENT_BYTES` if that is set.
pub(crate) fn wal_options(dir: &datadir::DataDir) -> wal::Options {
    let bytes = number("CAIRN_TEST_WAL_SEGMENT_BYTES");
    bytes.map_or_else(|| dir.file_system().wal_options(), |bytes| wal::Options { segment_bytes: bytes.get() })
}

/// The ticks that Raft gets for each heartbeat interval until the member first has a leader. They shorten the
/// election timeout to the number of intervals in `CAIRN_TEST_FIRST_ELECTION_TICKS`. `None` if that is not
/// set.
pub(crate) fn first_election_pace(election_ticks: u64) -> Option<u64> {
    number("CAIRN_TEST_FIRST_ELECTION_TICKS").map(|ticks| election_ticks / ticks)
}

/// Whether `CAIRN_TEST_SHUFFLE` is set, so that connections use all shards without load, and keep moving
/// between them.
pub(crate) fn shuffles() -> bool {
    number("CAIRN_TEST_SHUFFLE").is_some()
}

/// Panics at the start of an optional controller, for as long as the file in `CAIRN_TEST_PANIC_FILE` exists.
/// The crate `failpoints` cannot do that: it imitates etcd's failpoints, whose panics stop the process.
pub(crate) fn failpoint(controller: &str) {
    let is_set =
        std::env::var_os("CAIRN_TEST_PANIC_FILE").is_some_and(|file| std::fs::metadata(file).is_ok());
    assert!(!is_set, "the failpoint of {controller}");
}
