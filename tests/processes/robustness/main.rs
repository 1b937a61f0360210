//! The server as a process: under `kill -9`, with slow, many and hostile clients, full quotas, damaged
//! directories, and all ways to start and stop it.
#![allow(clippy::unwrap_used)]

mod access_log;
mod bad_input;
mod catching_up;
mod connections;
mod data_directory;
mod discovery;
mod disk;
mod expiry;
mod extremes;
mod floods;
mod forgers;
mod frames;
mod http;
mod idle_streams;
mod kill;
mod limits;
mod mass_expiry;
mod memory_limit;
mod other_client;
mod overload;
mod peer_port;
mod quota;
mod requests;
mod settings;
mod shutdown;
mod slow;
mod slow_watcher;
mod streams;
mod support;
mod watch_client;
mod watch_responses;

/// Fails if anything in the server has panicked.
fn no_panics(server: &tests::Server) {
    let panics: Vec<String> = server.log().into_iter().filter(|line| line.contains("panic")).collect();
    assert!(panics.is_empty(), "{panics:#?}");
}
