//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod against_model;
mod common;
mod compaction;
mod concurrent;
mod earlier_format;
mod etcd_hash;
mod golden;
mod long_deletions;
mod opening;
mod record_cache;
