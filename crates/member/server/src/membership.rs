//! The connections to the other members, which follow the member list.

pub(crate) mod directories;
pub(crate) mod identity;
pub(crate) mod outdated;
pub(crate) mod peer_events;
pub(crate) mod shared_secret;
pub(crate) mod voting;
