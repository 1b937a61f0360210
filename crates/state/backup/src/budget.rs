//! Limits the memory and the disk space of a replay.
//!
//! A drill shares memory and disk with the clients of its member. So it checks that enough is free before
//! each large allocation and after each [`STEP`] of its input, and is skipped at the first check that fails.

use std::ops::ControlFlow;

use api::mvccpb::KeyValue;
use backend::{Incoming, Table};
use mvcc::Revision;
use prost::Message as _;

use crate::error::Error;
use crate::manifest::Part;
use crate::timeline::Route;

/// The bytes of input between two checks. The page cache and the write buffer of a drill have this size, too.
const STEP: usize = 1 << 20;

/// The memory of the cache and of all buffers of a drill.
const BUFFERS: usize = 8 * STEP;

/// The memory of one version of a key while the index is built or hashed, without the key's bytes.
const VERSION_BYTES: usize = 96;

/// The memory of a lease, without its keys.
const LEASE_BYTES: usize = 768;

/// The copies of an increment that exist while it is decoded.
const INCREMENT_COPIES: usize = 2;

/// What a replay may use.
#[derive(Clone, Copy)]
pub enum Budget<'a> {
    /// A restore or a verification, which has the process to itself.
    Unlimited,
    /// A search of the history, as by `cairn log`. It has smaller buffers, so that with its list of results
    /// it needs no more memory than a restore.
    Search,
    /// A drill, which runs within a member. The function checks the member's free memory and disk space. It
    /// receives the number of bytes that are about to be allocated, and returns the reason if the replay must
    /// stop.
    Shared(&'a dyn Fn(usize) -> Result<(), String>),
}

/// The least memory that a drill of `route` needs for a state with these numbers of key versions and leases.
pub fn drill_memory(route: &Route, versions: usize, leases: usize) -> usize {
    BUFFERS + increment_memory(&route.log) + versions * VERSION_BYTES + leases * LEASE_BYTES
}

/// The memory for decoding the largest increment of `log`.
fn increment_memory(log: &[Part]) -> usize {
    let largest = log.iter().map(|part| part.size).max().map_or(0, |size| size.max(STEP as u64));
    INCREMENT_COPIES * largest.min(u32::MAX.into()) as usize
}

/// An estimate of the memory that loading a state needs. Long values are not read.
fn state_memory(state: &Incoming<'_>) -> Result<usize, backend::Error> {
    let mut bytes = 0;
    let first = Revision::default().to_row_key();
    let end = Revision::new(i64::MAX, 0).to_row_key();
    // A row's `head` is its encoded `KeyValue`, without the value if that is long.
    state.view().for_each_head(first, end, |_, _, head, _| {
        // A malformed row is ignored here, and reported when the state is loaded.
        let pair = KeyValue::decode(head).unwrap_or_default();
        // A key that is attached to a lease is in memory twice: in the index and in the lease.
        let copies = if pair.lease == 0 { 1 } else { 2 };
        bytes += copies * (VERSION_BYTES + pair.key.len());
        ControlFlow::Continue(())
    })?;
    state.scan_table(Table::Lease, |_, _| bytes += LEASE_BYTES)?;
    Ok(bytes)
}

impl<'a> Budget<'a> {
    /// The bytes of the increments that are downloaded together.
    pub(crate) fn buffer_bytes(self) -> usize {
        match self {
            Budget::Unlimited => 16 * STEP,
            Budget::Search => 4 * STEP,
            Budget::Shared(_) => STEP,
        }
    }

    /// The options of the replay's store.
    pub(crate) fn options(self) -> backend::Options {
        let options = backend::Options::sequential();
        // A restore compresses values, since the machine's disk may fit the data only in that form. A drill
        // has no memory to train a compression dictionary.
        match self {
            Budget::Unlimited => backend::Options { compresses: true, ..options },
            Budget::Search => backend::Options { cache_bytes: 2 * STEP, flush_bytes: 2 * STEP, ..options },
            Budget::Shared(_) => backend::Options { cache_bytes: STEP, flush_bytes: STEP, ..options },
        }
    }

    /// Checks in advance that there is memory to load a state, since loading cannot be interrupted.
    pub(crate) fn check_state(self, state: &Incoming<'_>) -> Result<(), Error> {
        match self {
            Budget::Unlimited | Budget::Search => Ok(()),
            Budget::Shared(_) => self.check(state_memory(state).map_err(Error::local)?),
        }
    }

    /// Checks that the largest of these increments can be read. Each reuses the memory of the previous one.
    pub(crate) fn check_increments(self, log: &[Part]) -> Result<(), Error> {
        self.check(increment_memory(log))
    }

    /// Returns a counter that checks this budget while input is processed.
    pub(crate) fn steps(self) -> Steps<'a> {
        Steps { budget: self, unchecked: 0 }
    }

    /// Fails if a drill cannot allocate `memory` bytes and one more step of input.
    fn check(self, memory: usize) -> Result<(), Error> {
        match self {
            Budget::Unlimited | Budget::Search => Ok(()),
            Budget::Shared(check) => check(memory + STEP).map_err(Error::Skipped),
        }
    }
}

/// Counts the bytes of input, and checks the budget after each [`STEP`].
pub(crate) struct Steps<'a> {
    budget: Budget<'a>,
    /// The bytes of input since the last check.
    unchecked: usize,
}

impl Steps<'_> {
    pub(crate) fn advance(&mut self, bytes: usize) -> Result<(), Error> {
        self.unchecked += bytes;
        if self.unchecked < STEP {
            return Ok(());
        }
        self.unchecked = 0;
        self.budget.check(0)
    }
}
