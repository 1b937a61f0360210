//! The parts of authentication that need threads or the apply path. The rules are in `service::access`.

pub(crate) mod auth_log;
pub(crate) mod passwords;
pub(crate) mod root;
mod verified;
