//! Leases: the stored record, and the state in memory.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

/// The id of a lease, chosen by the client or by the server before the grant enters the log.
///
/// Negative ids are valid. Zero means "no lease" and is never granted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

impl LeaseId {
    /// No lease.
    pub const NONE: LeaseId = LeaseId(0);
}

impl fmt::Display for LeaseId {
    /// Sixteen hexadecimal digits, as etcd's tools print a lease.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The stored record of a lease, with etcd's fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The lease.
    pub id: LeaseId,
    /// The granted time to live in seconds.
    pub ttl: i64,
    /// Seconds left at the last checkpoint; zero if there was none since the last renewal.
    pub remaining_ttl: i64,
}

/// The remaining and the granted time of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeToLive {
    /// Whole seconds left, rounded down; zero while an expired lease waits for its revocation.
    pub remaining: i64,
    /// The granted time to live in seconds.
    pub granted: i64,
}

/// Why a request about a lease is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// There is no lease with that id, or the id is zero.
    NotFound,
    /// The id is taken.
    Exists,
    /// The wanted time to live is above [`crate::MAX_TTL`].
    TtlTooLarge,
    /// This member is not the primary, which measures time.
    NotPrimary,
    /// The lease has expired and its revocation is not applied yet. Respond to the client only after the
    /// lease is removed or this member is no longer the primary.
    Expired,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Error::NotFound => "lease not found",
            Error::Exists => "lease already exists",
            Error::TtlTooLarge => "too large lease TTL",
            Error::NotPrimary => "not a primary lessor",
            Error::Expired => "lease has expired and is being revoked",
        })
    }
}

impl std::error::Error for Error {}

/// One lease.
#[derive(Debug)]
pub(crate) struct Lease {
    /// The granted time to live in seconds, never below the lessor's minimum time to live.
    pub(crate) ttl: i64,
    /// Seconds left at the last checkpoint, or zero.
    pub(crate) checkpoint: i64,
    /// When the lease expires. Valid only while this member is the primary.
    pub(crate) deadline: Duration,
    /// Distinguishes this lease from an earlier one with the same id whose slots are still queued.
    pub(crate) generation: u64,
    /// The number of checkpoints that this primary has proposed and that are not applied yet.
    pub(crate) checkpoints_sent: u32,
    /// The number of requests to clear the checkpoint that are not applied yet.
    pub(crate) clearings_sent: u32,
    /// Whether this lease has a slot in the primary's queue of due checkpoints, which is separate from the
    /// heap of deadlines.
    pub(crate) checkpoint_queued: bool,
    /// When the next checkpoint is due.
    pub(crate) next_checkpoint: Duration,
    /// The interval that ends at `next_checkpoint`. It began with the last renewal or checkpoint, or when
    /// this member became the primary.
    pub(crate) pace: Duration,
    /// The attached keys in the order in which they are deleted and listed.
    pub(crate) keys: BTreeSet<Box<[u8]>>,
}

impl Lease {
    /// The time in seconds that a new primary gives the lease: the remaining time of the last checkpoint, or
    /// else the full time to live.
    pub(crate) fn seconds(&self) -> i64 {
        // Planted: a leader change gives every lease its full time again.
        if self.checkpoint > 0 && !planted::is("drop-checkpoint") { self.checkpoint } else { self.ttl }
    }

    /// [`Lease::seconds`] as a duration; zero if a negative value was stored.
    pub(crate) fn span(&self) -> Duration {
        span(self.seconds())
    }

    /// The full time to live, which a renewal restores.
    pub(crate) fn full_span(&self) -> Duration {
        span(self.ttl)
    }
}

fn span(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}
