//! The replicated state of Cairn's own features, which etcd lacks. None of it is in the core.

pub mod backups;
pub(crate) mod lineage;
pub(crate) mod promotion;
pub(crate) mod repair;
pub(crate) mod restore;
pub mod tenancy;
