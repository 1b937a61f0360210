//! Selects and reads keys, revisions and backups.

pub(crate) mod moment;
pub(crate) mod pages;
pub(crate) mod relatives;
pub(crate) mod roots;
pub(crate) mod scope;
pub(crate) mod tenants;
pub(crate) mod usage;
