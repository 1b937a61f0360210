//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod cached;
mod common;
mod compression;
mod crash;
mod damage;
mod golden;
mod install;
mod long_values;
mod model;
mod opening;
mod pairs;
mod readers;
mod upkeep;
