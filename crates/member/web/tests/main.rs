//! All integration tests of this crate in one binary, which links faster than several.
#![allow(clippy::unwrap_used)]

mod access;
mod activity;
mod browse;
mod common;
mod console;
mod disk_reads;
mod encodings;
mod fairness;
mod gate;
mod inspect;
mod json;
mod known_faults;
mod large_transactions;
mod locks;
mod log;
mod metrics;
mod origins;
mod revoked;
mod scrape;
mod shards;
mod sockets;
mod stop;
mod stream_buffers;
mod tls;
mod traces;
mod wire;
