//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod common;
mod etcd;
mod failures;
mod pair;
mod port;
mod secret;
mod tls;
