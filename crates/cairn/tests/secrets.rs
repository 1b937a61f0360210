//! Secrets stay out of the server log and the debug pages.
#![allow(clippy::unwrap_used)]

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use crate::hosts::{member, refusal, serving};

const SOCKET: &str = "--listen-client-urls=unix://client:1";

fn page(directory: &Path, path: &str) -> String {
    let mut connection = UnixStream::connect(directory.join("client:1")).unwrap();
    write!(connection, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn the_debug_pages_hide_what_the_log_hides() {
    let directory = tempfile::tempdir().unwrap();
    let mut start = member(directory.path(), &[]);
    start.args([SOCKET, "--enable-pprof", "--discovery-password", "hunter2"]);
    // The last one counts, so nothing connects to the first.
    start.args(["--backup-url=s3://b?proxy_url=http%3A%2F%2Fann%3Ahunter2%40127.0.0.1%3A1", "--backup-url="]);
    let _running = serving(&mut start);
    for path in ["/debug/vars", "/debug/pprof/cmdline"] {
        let page = page(directory.path(), path);
        assert!(page.contains("--backup-url=***") && page.contains(SOCKET), "{page}");
        assert!(!page.contains("hunter2"), "{page}");
    }
}

#[test]
fn a_failed_start_logs_no_password() {
    let directory = tempfile::tempdir().unwrap();
    let log = refusal(
        member(directory.path(), &[]).arg("--initial-cluster=default=http://ann:hunter2@127.0.0.1:1"),
    );
    assert!(log.contains("host:port") && !log.contains("hunter2"), "{log}");
}
