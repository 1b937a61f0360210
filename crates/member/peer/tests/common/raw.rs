//! A plain HTTP client, for requests that no member sends.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use super::{CLUSTER, Member, TIMEOUT};

pub struct RawResponse {
    pub status: u16,
    pub head: String,
    pub body: Vec<u8>,
}

impl RawResponse {
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }
}

pub fn connect(member: &Member) -> TcpStream {
    let stream = TcpStream::connect(member.url.trim_start_matches("http://")).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Headers as a member of the cluster sends them.
pub fn headers(from: u64, to: u64) -> Vec<(&'static str, String)> {
    vec![
        ("X-Server-From", format!("{from:x}")),
        ("X-Server-Version", "3.5.1".into()),
        ("X-Min-Cluster-Version", "3.0.0".into()),
        ("X-Etcd-Cluster-ID", format!("{CLUSTER:x}")),
        ("X-Raft-To", format!("{to:x}")),
        ("X-PeerURLs", "http://127.0.0.1:1".into()),
    ]
}

pub fn head(method: &str, path: &str, headers: &[(&str, String)], length: usize) -> String {
    let lines: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    format!("{method} {path} HTTP/1.1\r\nHost: it\r\n{lines}Content-Length: {length}\r\n\r\n")
}

/// Sends a request, and reads the whole answer.
pub fn ask(
    member: &Member,
    method: &str,
    path: &str,
    headers: &[(&str, String)],
    body: &[u8],
) -> RawResponse {
    let mut stream = connect(member);
    let mut headers = headers.to_vec();
    headers.push(("Connection", "close".into()));
    stream.write_all(head(method, path, &headers, body.len()).as_bytes()).unwrap();
    stream.write_all(body).unwrap();
    let mut all = Vec::new();
    stream.read_to_end(&mut all).unwrap();
    let end = all.windows(4).position(|four| four == b"\r\n\r\n").expect("a head") + 4;
    let head = String::from_utf8(all[..end].to_vec()).unwrap().to_lowercase();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    RawResponse { status, head, body: all.split_off(end) }
}

/// Opens a stream from a member, and reads the head of the answer.
pub fn listen_to(member: &Member, kind: &str, from: u64) -> TcpStream {
    let mut stream = connect(member);
    let path = format!("/raft/stream/{kind}/{from:x}");
    stream.write_all(head("GET", &path, &headers(from, member.id), 0).as_bytes()).unwrap();
    let mut seen = Vec::new();
    while !seen.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        seen.push(byte[0]);
    }
    assert!(seen.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&seen));
    stream
}

/// A peer that handles each connection with a function, on a thread of its own.
pub struct FakePeer {
    pub url: String,
    taken: Arc<Mutex<Vec<TcpStream>>>,
}

impl FakePeer {
    pub fn start(serve: impl Fn(TcpStream) + Send + Sync + 'static) -> FakePeer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let taken = Arc::new(Mutex::new(Vec::new()));
        let list = Arc::clone(&taken);
        let serve = Arc::new(serve);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(stream) = stream else { return };
                list.lock().unwrap().push(stream.try_clone().unwrap());
                let serve = Arc::clone(&serve);
                std::thread::spawn(move || serve(stream));
            }
        });
        FakePeer { url, taken }
    }

    /// Reads the head of each request, and answers with a stream that sends `bytes` and then nothing.
    pub fn streaming(bytes: Vec<u8>) -> FakePeer {
        FakePeer::start(move |mut stream| {
            let mut seen = Vec::new();
            let mut byte = [0];
            while !seen.ends_with(b"\r\n\r\n") {
                match stream.read(&mut byte) {
                    Ok(1) => seen.push(byte[0]),
                    _ => return,
                }
            }
            let answer = "HTTP/1.1 200 OK\r\nX-Server-Version: 3.5.1\r\nTransfer-Encoding: chunked\r\n\r\n";
            let _ = stream.write_all(answer.as_bytes());
            if !bytes.is_empty() {
                let _ = stream.write_all(format!("{:x}\r\n", bytes.len()).as_bytes());
                let _ = stream.write_all(&bytes);
                let _ = stream.write_all(b"\r\n");
            }
            // The other side closes it.
            let _ = stream.read(&mut byte);
        })
    }

    /// The number of connections.
    pub fn taken(&self) -> usize {
        self.taken.lock().unwrap().len()
    }

    /// Cuts all connections.
    pub fn cut(&self) {
        for stream in self.taken.lock().unwrap().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

/// A TCP proxy to a member, whose connections break after a number of bytes.
pub struct BreakableConnection {
    pub fake_peer: FakePeer,
    budget: Arc<Mutex<u64>>,
    /// Connections pass bytes while the value lives that was here when they were opened.
    table: Arc<Mutex<Arc<()>>>,
}

impl BreakableConnection {
    pub fn to(member: &Member) -> BreakableConnection {
        let target = member.url.trim_start_matches("http://").to_owned();
        let budget = Arc::new(Mutex::new(u64::MAX));
        let table = Arc::new(Mutex::new(Arc::new(())));
        let left = Arc::clone(&budget);
        let current = Arc::clone(&table);
        let fake_peer = FakePeer::start(move |near| {
            let Ok(far) = TcpStream::connect(&target) else { return };
            let near_too = near.try_clone().unwrap();
            let far_too = far.try_clone().unwrap();
            let entry = Arc::downgrade(&*current.lock().unwrap());
            let budget = Arc::clone(&left);
            let entry_too = entry.clone();
            let back = std::thread::spawn(move || pass(far_too, near_too, &budget, &entry_too));
            pass(near, far, &left, &entry);
            let _ = back.join();
        });
        BreakableConnection { fake_peer, budget, table }
    }

    /// Silently drops all that the open connections carry from now on.
    pub fn forget(&self) {
        *self.table.lock().unwrap() = Arc::new(());
    }

    /// Breaks the connections after so many further bytes.
    pub fn break_after(&self, bytes: u64) {
        *self.budget.lock().unwrap() = bytes;
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, budget: &Mutex<u64>, entry: &std::sync::Weak<()>) {
    let mut piece = [0; 4096];
    while let Ok(read) = from.read(&mut piece) {
        match (entry.strong_count(), read) {
            (0, 0) => return,
            (0, _) => continue,
            _ => {}
        }
        let allowed = {
            let mut left = budget.lock().unwrap();
            let allowed = usize::try_from(*left).unwrap_or(usize::MAX).min(read);
            if *left != u64::MAX {
                *left -= allowed as u64;
            }
            allowed
        };
        if to.write_all(&piece[..allowed]).is_err() || allowed == 0 || allowed < read {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
