//! Sends the requests of `json.txt` to the JSON gateways of both servers.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::pair::{self, Pair};

/// The prefix of a request with a token.
const NAMED: &str = "as | ";

const SCRIPT: &str = include_str!("json.txt");

/// The longest time for an answer.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Fields that may differ: positions in raft's log, which depend on the start, sizes of the storage engine,
/// and versions.
const OWN: [&str; 10] = [
    "raft_term",
    "raftTerm",
    "raftIndex",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "version",
    "storageVersion",
    "dbSizeQuota",
    "downgradeInfo",
];

/// The result of the script.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) requests: usize,
    pub(crate) failed: usize,
}

/// How the answers to a line are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Equal,
    /// The message comes from a library, and is not compared.
    Words,
    /// The first lines of a stream.
    Lines(usize),
    /// etcd answers with this status after 3.5.
    Later(u16),
    /// Cairn's answer is of the next revision.
    Next,
}

#[derive(Debug, PartialEq)]
struct JsonResponse {
    status: u16,
    content_type: String,
    /// The value of each line if the body is JSON, otherwise the text.
    body: Result<Vec<Value>, String>,
}

impl JsonResponse {
    /// Removes and returns the token in the answer, which differs between the servers.
    fn token(&mut self) -> Option<String> {
        let fields = self.body.as_mut().ok()?.first_mut()?.as_object_mut()?;
        fields.remove("token").and_then(|token| token.as_str().map(str::to_owned))
    }
}

/// Runs the whole script.
pub(crate) fn run() -> Result<Report> {
    let mut report = Report::default();
    let pair = Pair::start(&[])?;
    let mut tokens = [String::new(), String::new()];
    for (index, line) in SCRIPT.lines().enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        report.requests += 1;
        let (named, line) = line.strip_prefix(NAMED).map_or((false, line), |line| (true, line));
        let (mode, request) = mode(line).with_context(|| format!("json.txt, line {}", index + 1))?;
        let mut answers = Vec::new();
        for (system, token) in [&pair.etcd, &pair.cairn].into_iter().zip(&mut tokens) {
            let shown = named.then_some(token.as_str());
            let mut answer = ask(&system.endpoints[0], request, mode, shown)
                .with_context(|| format!("{request} at {}", system.endpoints[0]))?;
            if let Some(new) = answer.token() {
                *token = new;
            }
            answers.push(answer);
        }
        let [etcd, cairn] = &answers[..] else { unreachable!("two servers have been asked") };
        if !agree(mode, etcd, cairn) {
            report.failed += 1;
            println!("json.txt, line {}: {line}\n   etcd:  {etcd:?}\n   cairn: {cairn:?}", index + 1);
        }
    }
    Ok(report)
}

fn mode(line: &str) -> Result<(Mode, &str)> {
    let Some((mode, request)) = line.split_once(" | ") else { return Ok((Mode::Equal, line)) };
    let mode = match mode.split_once(' ') {
        None if mode == "words" => Mode::Words,
        None if mode == "next" => Mode::Next,
        Some(("lines", count)) => Mode::Lines(count.parse()?),
        Some(("later", status)) => Mode::Later(status.parse()?),
        _ => anyhow::bail!("no such mode: {mode}"),
    };
    Ok((mode, request))
}

fn agree(mode: Mode, etcd: &JsonResponse, cairn: &JsonResponse) -> bool {
    match mode {
        Mode::Equal | Mode::Lines(_) => etcd == cairn,
        Mode::Words => {
            let code = |answer: &JsonResponse| Some(answer.body.as_ref().ok()?.first()?.get("code")?.clone());
            let is_error = code(etcd).is_some_and(|code| code.is_u64());
            is_error && (etcd.status, code(etcd)) == (cairn.status, code(cairn))
        }
        Mode::Next => {
            let parts = |answer: &JsonResponse| {
                let mut fields = answer.body.as_ref().ok()?.first()?.clone();
                let revision = fields.get_mut("header")?.get_mut("revision")?.take();
                Some((answer.status, fields, revision.as_str()?.parse::<i64>().ok()?))
            };
            let next = parts(etcd).map(|(status, fields, revision)| (status, fields, revision + 1));
            next.is_some() && next == parts(cairn)
        }
        // The rule is needed only if the versions differ.
        Mode::Later(status) => cairn.status == status && (etcd != cairn) == pair::reference_is_3_5(),
    }
}

fn ask(endpoint: &str, request: &str, mode: Mode, token: Option<&str>) -> Result<JsonResponse> {
    let mut words = request.splitn(3, ' ');
    let method = words.next().context("a method")?;
    let path = words.next().context("a path")?;
    let body = words.next().unwrap_or_default();
    let address = endpoint.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let length = body.len();
    let authorization = token.map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default();
    // Head and body are sent together: etcd resets a connection if the body arrives after the answer.
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{authorization}\
         Content-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes())?;
    let mut stream = BufReader::new(stream);
    let mut head = Vec::new();
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).context("the headers")?;
        match line.trim_end() {
            "" => break,
            line => head.push(line.to_ascii_lowercase()),
        }
    }
    let status = head.first().and_then(|line| line.split(' ').nth(1)).context("a status")?.parse()?;
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let content_type = header("content-type").unwrap_or_default().to_owned();
    let text = match mode {
        Mode::Lines(count) => {
            let mut lines = String::new();
            while lines.lines().count() < count {
                lines += &chunk(&mut stream).with_context(|| format!("a line after {lines}"))?;
            }
            lines
        }
        _ if header("transfer-encoding") == Some("chunked") => {
            let mut text = String::new();
            loop {
                match chunk(&mut stream)? {
                    piece if piece.is_empty() => break text,
                    piece => text += &piece,
                }
            }
        }
        _ => {
            let mut text = String::new();
            stream.read_to_string(&mut text)?;
            text
        }
    };
    let text_is_empty = text.is_empty();
    let values: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(&text).into_iter().collect();
    let body = values.map_err(|_| text).map(|mut values| {
        values.iter_mut().for_each(|value| hide(value, path.ends_with("timetolive")));
        // etcd has it since 3.8.
        if path.ends_with("defragment") {
            values.iter_mut().filter_map(Value::as_object_mut).for_each(|fields| _ = fields.remove("header"));
        }
        if matches!(mode, Mode::Lines(_)) {
            values.sort_by_key(Value::to_string);
        }
        values
    });
    // etcd 3.7 does not name the type of an empty answer.
    let content_type = if text_is_empty { String::new() } else { content_type };
    Ok(JsonResponse { status, content_type, body })
}

fn chunk(stream: &mut BufReader<TcpStream>) -> Result<String> {
    let mut length = String::new();
    stream.read_line(&mut length)?;
    let mut piece = vec![0; usize::from_str_radix(length.trim_end(), 16)? + 2];
    stream.read_exact(&mut piece)?;
    piece.truncate(piece.len() - 2);
    Ok(String::from_utf8(piece)?)
}

/// Removes values that differ between the servers.
fn hide(value: &mut Value, passing: bool) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !OWN.contains(&name.as_str()));
            if passing && fields.get("TTL").is_some_and(|left| left != "-1") {
                fields.remove("TTL");
            }
            // The library of later versions has this name, and Cairn sends the older one too.
            if fields.contains_key("grpc_code") {
                fields.remove("code");
            }
            // Up to 3.5 an error contains its text twice. Cairn does the same for clients of these versions.
            if fields.get("error").is_some_and(|error| Some(error) == fields.get("message")) {
                fields.remove("error");
            }
            fields.values_mut().for_each(|value| hide(value, passing));
        }
        Value::Array(items) => items.iter_mut().for_each(|value| hide(value, passing)),
        _ => {}
    }
}
