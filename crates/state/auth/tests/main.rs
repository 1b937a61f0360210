//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod access;
mod golden;
mod jwt;
mod tokens;
