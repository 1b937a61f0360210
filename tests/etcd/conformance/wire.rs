//! Compares raw HTTP/1.1 and WebSocket exchanges: status lines, headers, chunks and frames.
//!
//! Small clients parse only what etcd sends, not all that the standards allow. Each response becomes a list
//! of lines, and [`LISTED`] has the lines that may differ. `json.rs` compares the contents.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::pair::Pair;

/// The differences in `tests/reference.md`: a part of the case's name, and the starts of lines that only etcd
/// (-) or only Cairn (+) sends.
const LISTED: &[(&str, &[&str])] = &[
    ("range of a long", WITH_LENGTH),
    ("trailers", WITH_LENGTH),
    ("watch of a long", &["-chunk: JSON", "-chunk: line end", "+chunk: line of JSON"]),
    ("socket", &["+Date", "+frame 0x88"]),
    ("/metrics", &["-Transfer-Encoding", "-chunk", "+Content-Length", "+body"]),
    ("/metrics", &["-Content-Type: text/plain; version=0.0.4", "+Content-Type: text/plain; version=0.0.4"]),
    ("/debug/vars", &["-Transfer-Encoding", "-chunk", "+Content-Length", "+body"]),
    ("//version", &["-Content-Type: text/html", "+Content-Type: text/plain", "+X-Content-Type-Options"]),
    ("malformed", &["-Content-Type", "-body", "+Content-Length", "+Date", "+body: empty"]),
];

const WITH_LENGTH: &[&str] = &["-Transfer-Encoding", "-chunk: JSON", "+Content-Length", "+body: JSON"];

const UPGRADE: &str =
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

/// As the number of responses to read: all, and the end.
const ALL: usize = usize::MAX;

struct Case {
    name: String,
    request: String,
    /// What is sent once the connection is a WebSocket.
    message: String,
    responses: usize,
}

fn http(name: &str, line: &str, headers: &str, body: &str) -> Case {
    let request =
        format!("{line} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    Case { name: name.to_owned(), request, message: String::new(), responses: ALL }
}

fn socket(name: &str, path: &str, headers: &str, message: &str) -> Case {
    let headers = format!("{UPGRADE}Sec-WebSocket-Version: 13\r\n{headers}");
    Case {
        message: message.to_owned(),
        ..http(&format!("socket: {name}"), &format!("GET /v3/{path}"), &headers, "")
    }
}

fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let mut call = |name: &str, path: &str, body: Value, responses| {
        let body = body.to_string();
        cases.push(Case {
            responses,
            ..http(&format!("post: {name}"), &format!("POST /v3/{path}"), "", &body)
        });
        // For other calls etcd waits for the end of the requests, which a WebSocket does not have.
        if responses != ALL {
            cases.push(Case { responses, ..socket(name, path, "", &body) });
        }
    };
    // Around Go's buffer, Cairn's steps, and the forms of a frame's length.
    for (index, length) in [4, 1_600, 2_000, 6_000, 20_000, 24_000, 70_000, 1_400_000].into_iter().enumerate()
    {
        let key = format!("key{index}");
        let size = format!("{} value ({length})", if length < 2_000 { "short" } else { "long" });
        call(&format!("put of a {size}"), "kv/put", json!({"key": key, "value": "A".repeat(length)}), ALL);
        call(&format!("range of a {size}"), "kv/range", json!({"key": key}), ALL);
        let watch = json!({"create_request": {"key": key, "start_revision": 2 + index}});
        call(&format!("watch of a {size}"), "watch", watch, 2);
    }
    call("list", "kv/range", json!({"key": "AA==", "range_end": "AA=="}), ALL);
    call("failed call", "kv/put", json!({}), ALL);
    call("missing lease", "lease/revoke", json!({"ID": 1}), ALL);
    call("invalid field", "kv/put", json!({"key": 1}), ALL);
    call("unknown path", "kv/guess", json!({}), ALL);
    call("user", "auth/user/get", json!({"name": "nobody"}), ALL);
    for page in [
        "/version",
        "/health",
        "/readyz",
        "/livez?verbose",
        "/metrics",
        "/debug/vars",
        "/none",
        "//version",
        "/v3/kv/range",
    ] {
        cases.push(http(page, &format!("GET {page}"), "", ""));
    }
    let range = r#"{"key":"key0"}"#;
    cases.extend([
        http("wrong method", "POST /version", "", ""),
        http("preflight", "OPTIONS /v3/kv/range", "Origin: http://page\r\n", ""),
        http("last request", "POST /v3/kv/range", "Connection: close\r\n", range),
        http("interim response", "POST /v3/kv/range", "Expect: 100-continue\r\n", range),
        http("trailers", "POST /v3/kv/range", "TE: trailers\r\n", range),
        http("timeout", "POST /v3/kv/range", "Grpc-Timeout: soon\r\n", range),
        http("malformed request", "GET /version", "no colon\r\n", ""),
        http("stream that ends", "POST /v3/lease/keepalive", "", r#"{"ID":1}"#),
        http("empty stream", "POST /v3/lease/keepalive", "", ""),
        http("refused upgrade", "GET /v3/watch", UPGRADE, ""),
        http("root", "POST /v3/auth/user/add", "", r#"{"name":"root","password":"p"}"#),
        http("root's role", "POST /v3/auth/user/grant", "", r#"{"user":"root","role":"root"}"#),
        http("authentication", "POST /v3/auth/enable", "", "{}"),
        http("wrong token", "POST /v3/kv/range", "Authorization: wrong\r\n", range),
        http("failed stream", "POST /v3/maintenance/snapshot", "", "{}"),
        socket(
            "failed stream",
            "lease/keepalive",
            "Sec-WebSocket-Protocol: Bearer, wrong\r\n",
            r#"{"ID":1}"#,
        ),
        socket("unknown path", "kv/guess", "", ""),
    ]);
    cases
}

/// Returns the number of cases that differ, and of listed differences that no longer occur.
pub(crate) fn run() -> Result<usize> {
    // That is etcd's default, and not Cairn's.
    let pair = Pair::start(&["--cors=*"])?;
    let listed = LISTED.iter().flat_map(|(name, starts)| starts.iter().map(|start| (*name, *start)));
    let listed = Vec::from_iter(listed);
    let mut failed = 0;
    let mut unused = listed.clone();
    for case in cases() {
        let etcd =
            exchange(&pair.etcd.endpoints[0], &case).with_context(|| format!("etcd, {}", case.name))?;
        let mut cairn =
            exchange(&pair.cairn.endpoints[0], &case).with_context(|| format!("Cairn, {}", case.name))?;
        let mut differences = Vec::new();
        for line in etcd {
            match cairn.iter().position(|other| *other == line) {
                Some(at) => drop(cairn.remove(at)),
                None => differences.push(format!("-{line}")),
            }
        }
        differences.extend(cairn.iter().map(|line| format!("+{line}")));
        differences.retain(|line| {
            let allows = |(name, start): &(&str, &str)| case.name.contains(name) && line.starts_with(start);
            unused.retain(|listed| !allows(listed));
            !listed.iter().any(allows)
        });
        differences.dedup();
        if !differences.is_empty() {
            failed += 1;
            println!("wire, {}: {differences:?}", case.name);
        }
    }
    unused.iter().for_each(|listed| println!("wire: listed, but did not occur: {listed:?}"));
    Ok(failed + unused.len())
}

fn exchange(endpoint: &str, case: &Case) -> Result<Vec<String>> {
    let mut socket = TcpStream::connect(endpoint.trim_start_matches("http://"))?;
    socket.set_read_timeout(Some(tests::TIMEOUT))?;
    socket.write_all(case.request.as_bytes())?;
    let mut reader = Reader { socket: BufReader::new(socket), lines: Vec::new(), length: None };
    reader.head()?;
    if reader.lines[0].contains(" 100 ") {
        reader.head()?;
    }
    if reader.lines[0].contains(" 101 ") {
        if !case.message.is_empty() {
            reader.send(&case.message)?;
        }
        reader.frames(case.responses)?;
    } else if reader.lines.iter().any(|line| line.eq_ignore_ascii_case("Transfer-Encoding: chunked")) {
        reader.chunks(case.responses)?;
    } else {
        let mut body = Vec::new();
        reader.socket.take(reader.length.unwrap_or(u64::MAX)).read_to_end(&mut body)?;
        reader.lines.push(format!("body: {}", shape(&body)));
    }
    Ok(reader.lines)
}

/// What a client finds that parses these bytes alone.
fn shape(bytes: &[u8]) -> &'static str {
    match (bytes, serde_json::from_slice::<Value>(bytes).is_ok()) {
        ([], _) => "empty",
        (b"\n", _) => "line end",
        ([.., b'\n'], true) => "line of JSON",
        (_, true) => "JSON",
        (_, false) => "other",
    }
}

/// Describes a response while it reads it.
struct Reader {
    socket: BufReader<TcpStream>,
    lines: Vec<String>,
    length: Option<u64>,
}

impl Reader {
    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.socket.read_line(&mut line)?;
        Ok(line.strip_suffix("\r\n").context("a line without CRLF")?.to_owned())
    }

    fn bytes(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.socket.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    /// Reads headers or trailers. Dates and lengths are left out.
    fn head(&mut self) -> Result<()> {
        loop {
            let line = self.line()?;
            let (name, value) = line.split_once(": ").unwrap_or((&line, ""));
            match &*name.to_ascii_lowercase() {
                "" => return Ok(()),
                "content-length" => {
                    self.length = Some(value.parse()?);
                    self.lines.push(name.to_owned());
                }
                "date" => self.lines.push(name.to_owned()),
                _ => self.lines.push(line),
            }
        }
    }

    fn chunks(&mut self, mut responses: usize) -> Result<()> {
        while responses > 0 {
            let length = usize::from_str_radix(&self.line()?, 16)?;
            if length == 0 {
                return self.head();
            }
            let chunk = self.bytes(length)?;
            ensure!(self.line()?.is_empty(), "a chunk exceeds its length");
            self.lines.push(format!("chunk: {}", shape(&chunk)));
            responses -= usize::from(chunk.ends_with(b"\n"));
        }
        Ok(())
    }

    /// Sends a text frame whose mask is zero.
    fn send(&mut self, message: &str) -> Result<()> {
        ensure!(message.len() < 126, "the length needs more than a byte");
        let head = [0x81, 0x80 | message.len() as u8, 0, 0, 0, 0];
        Ok(self.socket.get_mut().write_all(&[&head, message.as_bytes()].concat())?)
    }

    fn frames(&mut self, mut responses: usize) -> Result<()> {
        while responses > 0 && !self.socket.fill_buf()?.is_empty() {
            let head = self.bytes(2)?;
            let (digits, least) = match head[1] {
                126 => (self.bytes(2)?, 126),
                127 => (self.bytes(8)?, 0x1_0000),
                length => (vec![length], 0),
            };
            let length = digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit));
            ensure!(head[1] < 0x80 && length >= least, "a frame has a mask, or a padded length");
            let payload = self.bytes(length)?;
            self.lines.push(format!("frame {:#04x}: {}", head[0], shape(&payload)));
            // The close frame is the last.
            responses = if head[0] == 0x88 { 0 } else { responses - usize::from(head[0] >> 7) };
        }
        Ok(())
    }
}
