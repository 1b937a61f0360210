//! The connections to the other members, which follow the member list.

pub(crate) mod peer_events;
pub(crate) mod shared_secret;
pub(crate) mod voting;
