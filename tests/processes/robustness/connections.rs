//! Unusual connections: those of old clients, many canceled calls, large metadata, deadlines, and idle
//! clients.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use api::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use prost::Message as _;
use tests::Server;

use crate::frames::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, PREFACE, RST_STREAM, SETTINGS, block, call,
    frame, message,
};
use crate::no_panics;

/// An HTTP/2 connection whose frames are read.
struct Client {
    stream: TcpStream,
    next: u32,
    /// Bytes of an incomplete frame.
    rest: Vec<u8>,
    /// The received data of each stream.
    data: BTreeMap<u32, Vec<u8>>,
    ended: Vec<u32>,
}

impl Client {
    fn connect(server: &Server) -> Result<Self> {
        let mut stream = TcpStream::connect(("127.0.0.1", server.client_port()))?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(tests::TIMEOUT))?;
        stream.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat())?;
        Ok(Self { stream, next: 1, rest: Vec::new(), data: BTreeMap::new(), ended: Vec::new() })
    }

    /// The frames of a call, and the number of its stream.
    fn frames(&mut self, headers: &[(&str, &str)], request: &[u8], end: u8) -> (Vec<u8>, u32) {
        let stream = self.next;
        self.next += 2;
        let block = block(headers);
        let mut pieces = block.chunks(16 << 10).peekable();
        let mut bytes = Vec::new();
        let mut kind = HEADERS;
        while let Some(piece) = pieces.next() {
            let flags = if pieces.peek().is_none() { END_HEADERS } else { 0 };
            bytes.extend(frame(kind, flags, stream, piece));
            kind = CONTINUATION;
        }
        bytes.extend(frame(DATA, end, stream, &message(request)));
        (bytes, stream)
    }

    fn call(&mut self, headers: &[(&str, &str)], request: &[u8], end: u8) -> Result<u32> {
        let (bytes, stream) = self.frames(headers, request, end);
        self.stream.write_all(&bytes)?;
        Ok(stream)
    }

    /// Reads until a condition holds. An error if the connection ends before.
    fn wait_for(&mut self, is_there: impl Fn(&Self) -> bool) -> Result<()> {
        let limit = Instant::now() + tests::TIMEOUT;
        while !is_there(self) {
            self.stream.set_read_timeout(Some(
                limit.saturating_duration_since(Instant::now()).max(Duration::from_millis(1)),
            ))?;
            let mut bytes = [0; 16 << 10];
            match self.stream.read(&mut bytes).context("something is awaited")? {
                0 => bail!("the connection has ended"),
                length => self.rest.extend(&bytes[..length]),
            }
            while let Some(head) = self.rest.get(..9) {
                let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
                let kind = head[3];
                let flags = head[4];
                let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
                if self.rest.len() < 9 + length {
                    break;
                }
                let payload = self.rest[9..9 + length].to_vec();
                self.rest.drain(..9 + length);
                match kind {
                    DATA => self.data.entry(stream).or_default().extend(payload),
                    GOAWAY => bail!("sent away: {}", String::from_utf8_lossy(&payload[8..])),
                    _ => {}
                }
                if kind == RST_STREAM || matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
                    self.ended.push(stream);
                }
            }
        }
        Ok(())
    }

    /// True if a read with these headers succeeds.
    fn reads(&mut self, headers: &[(&str, &str)]) -> Result<bool> {
        let range = RangeRequest { key: "k".into(), ..Default::default() };
        let stream = self.call(headers, &range.encode_to_vec(), END_STREAM)?;
        self.wait_for(|client| client.ended.contains(&stream))?;
        Ok(self.data.contains_key(&stream))
    }

    /// Watches a key. Returns once the watcher is created.
    fn watch(&mut self, headers: &[(&str, &str)]) -> Result<u32> {
        let stream = self.call(headers, &create_watcher(), 0)?;
        self.wait_for(|client| client.data.contains_key(&stream))?;
        Ok(stream)
    }
}

fn create_watcher() -> Vec<u8> {
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec()
}

fn with<'a>(path: &'a str, name: &'a str, value: &'a str) -> Vec<(&'a str, &'a str)> {
    let mut headers = call(path);
    headers.retain(|(other, _)| *other != name);
    let at = if name.starts_with(':') { 0 } else { headers.len() };
    headers.insert(at, (name, value));
    headers
}

const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Go clients up to 3.5.0 send a list or a URL as the authority, and clients of Unix sockets a path.
#[tokio::test]
async fn any_authority_is_accepted() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let mut client = Client::connect(&server)?;
    for authority in [
        "localhost",
        "#initially=[127.0.0.1:2379]",
        "#initially=[http://127.0.0.1:2379;http://127.0.0.1:22379]",
        "http://127.0.0.1:2379",
        "/run/etcd.sock",
        "%2Frun%2Fetcd.sock",
        "a b",
        "[",
        "ключ",
    ] {
        assert!(client.reads(&with(RANGE, ":authority", authority))?, "{authority}");
    }
    // No authority, as in Java's clients, by an entry of HPACK's static table.
    let range = RangeRequest { key: "k".into(), ..Default::default() };
    let (data, stream) = client.frames(&[], &range.encode_to_vec(), END_STREAM);
    let others: Vec<_> = call(RANGE).into_iter().filter(|(name, _)| *name != ":authority").collect();
    let fields = [&[0x81][..], &block(&others)].concat();
    client.stream.write_all(&[frame(HEADERS, END_HEADERS, stream, &fields), data].concat())?;
    client.wait_for(|client| client.ended.contains(&stream))?;
    assert!(client.data.contains_key(&stream));
    no_panics(&server);
    Ok(())
}

/// This happens when a member pauses for longer than the timeout of its clients.
#[tokio::test]
async fn canceled_calls_do_not_end_watches_of_their_connection() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let mut client = Client::connect(&server)?;
    let watch = client.watch(&call(WATCH))?;
    let range = RangeRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
    let mut burst = Vec::new();
    for _ in 0..50_000 {
        let (bytes, stream) = client.frames(&call(RANGE), &range, END_STREAM);
        burst.extend(bytes);
        burst.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
    }
    server.signal(tests::Signal::STOP)?;
    // The socket buffers take a part of the bytes while the process is paused, and the rest once it runs
    // again.
    client.stream.set_nonblocking(true)?;
    let mut sent = 0;
    while let Ok(length) = client.stream.write(&burst[sent..])
        && length > 0
    {
        sent += length;
    }
    client.stream.set_nonblocking(false)?;
    server.signal(tests::Signal::CONT)?;
    client.stream.write_all(&burst[sent..])?;
    server.client().await?.put("k", "news", None).await?;
    let has_news = |data: &[u8]| data.windows(4).any(|bytes| bytes == b"news");
    client.wait_for(|client| has_news(&client.data[&watch]))?;
    no_panics(&server);
    Ok(())
}

/// Long tokens, traces and headers of proxies need space.
#[tokio::test]
async fn metadata_may_be_large() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let mut client = Client::connect(&server)?;
    for length in [20_000, 1_000_000, 15_000_000] {
        assert!(client.reads(&with(RANGE, "x-long", &"x".repeat(length)))?, "{length} bytes");
    }
    let names: Vec<String> = (0..2_000).map(|number| format!("x-{number}")).collect();
    let headers: Vec<_> =
        call(RANGE).into_iter().chain(names.iter().map(|name| (name.as_str(), "value"))).collect();
    assert!(client.reads(&headers)?);
    no_panics(&server);
    Ok(())
}

#[tokio::test]
async fn a_call_ends_at_its_deadline() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let mut client = Client::connect(&server)?;
    let began = Instant::now();
    // The deadline may pass before the watcher is created.
    let watch = client.call(&with(WATCH, "grpc-timeout", "700m"), &create_watcher(), 0)?;
    client.wait_for(|client| client.ended.contains(&watch))?;
    assert!(began.elapsed() >= Duration::from_millis(700));
    assert!(client.reads(&with(RANGE, "grpc-timeout", "99999999H"))?);
    for refused in ["0S", "10x", "1"] {
        assert!(!client.reads(&with(RANGE, "grpc-timeout", refused))?, "{refused}");
    }
    no_panics(&server);
    Ok(())
}

/// Idle clients cannot use up the open files that log, store and peers need.
#[tokio::test]
async fn idle_clients_do_not_exhaust_file_descriptors() -> Result<()> {
    const FILES: usize = 400;
    let directory = tempfile::tempdir()?;
    // The server reads the limit at its start.
    let server = Server::start_limited(directory.path(), FILES as u64)?;
    let mut client = server.client().await?;
    client.put("k", "before", None).await?;
    let mut idle: Vec<TcpStream> = (0..FILES)
        .map(|_| TcpStream::connect(("127.0.0.1", server.client_port())))
        .collect::<io::Result<_>>()?;
    let files = format!("/proc/{}/fd", server.pid());
    let is_full = async || (std::fs::read_dir(&files).ok()?.count() > FILES - 150).then_some(());
    tests::wait_for("connections are accepted", is_full).await?;
    client.put("k", "beside", None).await?;
    let open = std::fs::read_dir(&files)?.count();
    assert!(open <= FILES - 50, "{open} files are open");
    // Waiting clients are served once others have disconnected.
    let mut late = idle.pop().context("a connection")?;
    drop(idle);
    late.set_read_timeout(Some(tests::TIMEOUT))?;
    late.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")?;
    let mut answer = [0; 12];
    late.read_exact(&mut answer)?;
    assert_eq!(&answer, b"HTTP/1.1 200");
    no_panics(&server);
    Ok(())
}
