//! Transfers of databases between members: a POST whose body is a framed [`raft::Body::Snapshot`], followed
//! by the database.

mod arriving;
mod confirm;
mod receive;
mod send;

pub use arriving::{Arriving, Delivery};
pub(crate) use confirm::Sending;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use receive::head;
pub(crate) use receive::{check_parties, receive, remove_partial};
pub use send::Database;
pub(crate) use send::{Sent, send};

/// The time that is added to the timeouts of a transfer of `bytes`: a second for each 32 MiB, up to a minute.
/// Both sides use their disks meanwhile, and one slow sync must not repeat the work of minutes.
fn extra_timeout(bytes: u64) -> std::time::Duration {
    std::time::Duration::from_secs((bytes >> 25).min(60))
}
