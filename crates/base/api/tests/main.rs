//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod descriptors;
mod errors;
mod generated;
mod transactions;
