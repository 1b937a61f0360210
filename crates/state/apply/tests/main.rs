//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod against_model;
mod authentication;
mod golden;
mod growth;
mod limits;
mod own_entries;
mod repairs;
mod replicas;
mod support;
mod takeover;
mod tenancy;
