//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod against_models;
mod deferred_appends;
mod diverged_logs;
mod forged_messages;
mod golden;
mod heartbeats;
mod interface;
mod local_reads;
mod lost_entries;
mod mistakes;
mod paper;
mod shortcuts;
mod slow_disks;
mod store;
mod support;
mod testing;
