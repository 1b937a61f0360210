//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod against_model;
mod golden;
mod leaders;
mod scale;
