//! Reads entries from the WAL for followers that need entries which are no longer in memory.
//!
//! The reads have a thread of their own, so that a slow follower delays no other work.

use raft::LogRead;
use wal::{LogReader, WalError};

use crate::drive::drive;
use crate::host::Host;

/// Performs a read that Raft has requested, and passes the entries to Raft.
///
/// # Errors
/// The log is damaged: the member must stop.
pub fn read_log<H: Host>(host: &H, reader: &LogReader, read: LogRead) -> Result<(), WalError> {
    let found = match reader.read(read.after, read.upto, read.bytes) {
        // If the file cannot be opened, raft sends a snapshot, or asks again.
        Err(error) if error.is_temporary() => {
            tracing::warn!(
                %error,
                "cannot read the WAL for a member that is behind; Raft will retry, or send that member a \
                 snapshot"
            );
            None
        }
        found => found?,
    };
    // `after_term` is the term of the entry at `read.after`. An empty result tells Raft that the WAL could
    // not supply the entries.
    let (after_term, entries) = found.unwrap_or_default();
    host.engine().inbox.call(move |raft| raft.provide_log(read.to, read.after, after_term, entries));
    drive(host);
    Ok(())
}
