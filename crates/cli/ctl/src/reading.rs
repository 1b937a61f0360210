//! Selects and reads keys and revisions.

pub(crate) mod authors;
pub(crate) mod backups;
pub(crate) mod pages;
pub(crate) mod point_in_time;
pub(crate) mod roots;
pub(crate) mod scope;
pub(crate) mod tenants;
pub(crate) mod usage;
