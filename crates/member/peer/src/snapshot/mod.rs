//! Transfers of databases between members: a POST whose body is a framed [`raft::Body::Snapshot`], followed by the
//! database.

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
