//! Leases: keys with a time to live.
//!
//! A client is granted a lease with a time to live in seconds, attaches keys to it by putting them with its
//! id, and renews it regularly. When it stops renewing, the lease expires, a revocation goes through the log,
//! and all its keys are deleted in one revision.
//!
//! # Time
//!
//! Every member has every lease, because grants, revocations and checkpoints are log entries. Only one member
//! measures time: the *primary*, which is the raft leader once it has applied all entries of earlier terms.
//! Its clock decides when a lease has expired. It then proposes a revocation, and the lease is deleted when
//! that is applied, on all members at the same log index.
//!
//! A renewal is not in the log. It moves a deadline in the primary's memory and is valid only in the
//! [`PrimaryTerm`] in which leadership was confirmed. So renewals are cheap, but a new primary does not know
//! when a lease was last renewed, and starts with its full time to live.
//!
//! With frequent leader changes, a lease would then never expire. So the primary writes the remaining times
//! of leases to the log as *checkpoints*, and a new primary continues from the last one:
//!
//! - of all leases, just before it transfers its leadership or stops ([`Lessor::last_checkpoints`]);
//! - of a lease that was not renewed for half of its time to live, and again whenever half of the remaining
//!   time has passed. These intervals are capped at five minutes, or at a hundredth of the time to live if
//!   that is longer;
//! - of all leases in the first seconds of a primary term, after 1 s, 2 s more, 4 s more and so on until they
//!   are renewed, because the next leader change may follow soon. For a lease of over seven hours, the first
//!   of these checkpoints comes later, in proportion to its time to live. It also comes later for all leases
//!   after the first 256, so that the cost of a new term does not grow with the number of leases.
//!
//! The first renewal after a checkpoint clears the checkpoint through the log before the response is sent.
//! Otherwise a later primary would expire the renewed lease too early. Concurrent renewals share one entry.
//!
//! A primary can be paused: its process is stopped, or its machine is suspended or migrated. The pause does
//! not count against leases, because no client could renew one ([`Config::longest_gap`]). If another member
//! has become the leader meanwhile, that member's deadlines apply. A lease also does not expire while its
//! renewal may be waiting for a long entry to be applied ([`Lessor::record_backlog`]). A primary whose
//! threads are blocked misses its periodic calls of the lessor, and so counts as paused.
//!
//! ```text
//!   ttl 900 s                       state in the log         a new primary gives it
//!   t=0    grant                    ttl 900                  900 s
//!   t=300  checkpoint 600           ttl 900, left 600        600 s
//!   t=350  renew: clear, then done  ttl 900                  900 s
//!   t=370  leader transfer          ttl 900, left 880        880 s
//! ```
//!
//! # Deadlines
//!
//! Each lease has exactly one slot in a heap, whose time is a lower bound for the deadline. A renewal only
//! extends the deadline and does not change the heap, so it costs one lookup. When a slot is due and the
//! deadline is later, the slot is queued again. Slots of revoked leases stay until they are due or outnumber
//! the valid ones.
//!
//! # Left out
//!
//! This crate has no clock (`now` is an argument: the time since a fixed origin), no log, no storage and no
//! thread. [`Lessor`] returns what must be proposed or stored; `apply`, `engine` and `server` do it.
//!
//! `planted::is` enables a deliberate bug, in test builds only, to prove that the tests detect it.
//!
//! Start reading at [`Lessor`].
#![forbid(unsafe_code)]

mod backlog;
mod clock;
mod key_lists;
mod lease;
mod lessor;
mod schedule;
mod spread;

pub use key_lists::KeyList;
pub use lease::{Error, LeaseId, Stored, TimeToLive};
pub use lessor::{Config, Keys, Lessor, MAX_TTL, PrimaryTerm, Renewal};
