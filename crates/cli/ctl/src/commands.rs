//! The commands, in the groups of `cairn --help`.

pub(crate) mod changes;
pub(crate) mod cluster;
pub(crate) mod data;
pub(crate) mod etcdctl;
pub(crate) mod keys;
