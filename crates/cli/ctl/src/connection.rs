//! Connects to the named cluster, checks its identity, and finds its members.

pub(crate) mod cluster;
pub(crate) mod comparison;
pub(crate) mod connected;
pub(crate) mod differences;
pub(crate) mod everyone;
pub(crate) mod landmark;
pub(crate) mod link;
mod lost_quorum;
pub(crate) mod survey;
pub(crate) mod twins;
pub(crate) mod waiting;
