//! The steps of a forced start, and of a replica's promotion, before they begin a new history.
//! [`apply::recovery`] decides which steps run. A *survivor* is a backup, member or replica that may have
//! entries that this log lacks.
//!
//! ```text
//!  compare with the survivors ──▶ take their entries ──▶ become the only member ──▶ raise the revision
//!        `survivors`                    `keep`                   `alone`                 `forced`
//! ```
//!
//! Below each step is the module or function that performs it. A promotion runs the first two steps here, and
//! the others in [`apply::Machine::promote`].

mod alone;
pub mod forced;
mod members;
pub mod survivors;

use std::time::Duration;

use apply::Machine;
use backend::Backend;
use raft::{Entry, HardState, Index};

pub use self::members::Members;
use crate::startup::{StartupError, StoredMember};

/// The store is flushed after so many bytes of changes.
const FLUSH_BYTES: usize = 8 << 20;

/// Applies those of `entries` that the state machine has not applied yet.
pub fn apply_all(backend: &Backend, machine: &mut Machine, entries: &[Entry]) -> Result<(), StartupError> {
    let applied = machine.applied().0;
    for entry in entries.iter().filter(|entry| entry.index > applied) {
        machine.apply(entry, Duration::ZERO).map_err(StartupError::Machine)?;
        if backend.buffered_bytes() > FLUSH_BYTES {
            machine.seal();
            flush(backend)?;
        }
    }
    machine.seal();
    Ok(())
}

/// Makes all sealed changes durable. The state machine *seals* a batch of changes to mark it as complete.
fn flush(backend: &Backend) -> Result<(), StartupError> {
    backend.flush_all().map(drop).map_err(|error| StartupError::Machine(error.into()))
}

/// Applies the entries that are known to be committed. The others stay in `stored.log`, since a survivor may
/// yet replace them.
fn apply_committed(backend: &Backend, stored: &mut StoredMember) -> Result<(), StartupError> {
    let log = &mut stored.log;
    let committed = log.entries.partition_point(|entry| entry.index <= log.hard_state.commit);
    apply_all(backend, &mut stored.machine, &log.entries[..committed])
}

/// Keeps a survivor's entries: durably appends them to the log of a stopped member or replica, where they
/// replace any entries at the same indexes. Then applies the committed entries. `committed` is an index that
/// is known to be committed.
pub fn keep(
    backend: &Backend,
    stored: &mut StoredMember,
    entries: &[Entry],
    committed: Index,
) -> Result<(), StartupError> {
    let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
    let before = stored.log.hard_state;
    let state = HardState {
        term: before.term.max(last.term),
        // A vote holds only for its term.
        vote: before.vote.filter(|_| before.term >= last.term),
        commit: before.commit.max(committed),
    };
    stored.wal.append(Some(&state), entries).and_then(|()| stored.wal.sync())?;
    // Applied entries are dropped from memory, since the entries that were missed during a long outage may
    // not all fit into memory.
    let applied = stored.machine.applied().0;
    stored.log.entries.retain(|entry| applied < entry.index && entry.index < first.index);
    stored.log.entries.extend_from_slice(entries);
    stored.log.hard_state = state;
    apply_committed(backend, stored)
}
