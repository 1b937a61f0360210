//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod against_model;
mod authentication;
mod cluster;
mod conversion;
mod golden;
mod growth;
mod limits;
mod own_entries;
mod promotion;
mod reads;
mod repairs;
mod replicas;
mod snapshots;
mod sums;
mod support;
mod tenancy;
