//! The connections to the other members, which follow the member list.

mod copy_note;
pub(crate) mod directories;
pub(crate) mod outdated;
pub(crate) mod peer_events;
pub(crate) mod shared_secret;
pub(crate) mod voting;
