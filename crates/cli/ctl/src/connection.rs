//! Connects to the named cluster, checks its identity, and finds its members.

pub(crate) mod broadcast;
pub(crate) mod cluster;
pub(crate) mod comparison;
pub(crate) mod connected;
pub(crate) mod differences;
pub(crate) mod fingerprint;
pub(crate) mod link;
mod lost_quorum;
pub(crate) mod scan;
pub(crate) mod twins;
pub(crate) mod waiting;
