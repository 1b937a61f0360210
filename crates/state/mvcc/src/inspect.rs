//! The queries of the Inspect API. They only read, and none of them is in the core.

pub(crate) mod differences;
pub(crate) mod scope;
pub(crate) mod search;
pub(crate) mod usage;
pub(crate) mod versions;
