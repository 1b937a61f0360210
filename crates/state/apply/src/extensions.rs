//! The replicated state of Cairn's own features, which etcd lacks. A cluster with default settings does not
//! depend on it for durability or linearizability.

pub mod backups;
pub(crate) mod lineage;
pub(crate) mod promotion;
pub(crate) mod repair;
pub(crate) mod restore;
pub mod tenancy;
