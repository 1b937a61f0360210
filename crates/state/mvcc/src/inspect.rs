//! The queries of Cairn's Inspect API, which is behind commands such as `cairn du` and `cairn history`. They
//! only read, and no ordinary read or write depends on them.

pub(crate) mod differences;
pub(crate) mod scope;
pub(crate) mod search;
pub(crate) mod usage;
pub(crate) mod versions;
