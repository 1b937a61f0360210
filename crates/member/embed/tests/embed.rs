//! A member inside this process, from start to stop.
#![allow(clippy::unwrap_used)]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use embed::{Config, Error, Handle, StartError};

fn ready(data_dir: &Path) -> Handle {
    let mut config = Config::local(data_dir).unwrap();
    config.member.no_fsync = true;
    let handle = embed::start(config).unwrap();
    handle.wait_until_ready().unwrap();
    handle
}

fn post(handle: &Handle, path: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(handle.client_urls()[0].trim_start_matches("http://")).unwrap();
    let head =
        format!("POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// One test, because it counts the file descriptors of the process.
#[test]
fn a_stopped_member_releases_its_files_and_ports_and_keeps_its_data() {
    let directory = tempfile::tempdir().unwrap();
    let open_files = || std::fs::read_dir("/dev/fd").unwrap().count();
    let remains = directory.path().join(".restoring");
    std::fs::create_dir(&remains).unwrap();
    let refused = embed::start(Config::local(directory.path()).unwrap()).err().unwrap();
    assert!(refused.to_string().contains("was interrupted"), "{refused}");
    std::fs::remove_dir(remains).unwrap();

    let first = ready(directory.path());
    assert!(post(&first, "/v3/kv/put", r#"{"key":"aw==","value":"dg=="}"#).starts_with("HTTP/1.1 200"));
    let refused = embed::start(Config::local(directory.path()).unwrap()).err().unwrap();
    assert!(matches!(refused, Error::Start(StartError::InUse(_))), "{refused}");
    first.stop().unwrap();

    // Tokio keeps a pair of sockets for the whole process from its first runtime on.
    let before = open_files();
    for _ in 0..3 {
        let again = ready(directory.path());
        assert!(post(&again, "/v3/kv/range", r#"{"key":"aw=="}"#).contains(r#""value":"dg==""#));
        again.stop().unwrap();
    }
    drop(ready(directory.path()));
    testkit::wait_until("no file of these members is open", || open_files() <= before);
}
