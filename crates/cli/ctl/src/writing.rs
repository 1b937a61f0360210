//! Plans changes to keys, checks their size, obtains the user's consent, and writes them.

pub(crate) mod consent;
pub(crate) mod plan;
pub(crate) mod quota;
pub(crate) mod rates;
pub(crate) mod revisions;
pub(crate) mod write;
