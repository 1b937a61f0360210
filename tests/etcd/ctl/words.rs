//! Gives generated lines to `txn` and `watch --interactive` of both programs. They must send the same
//! requests, or fail alike.
//!
//! The server refuses each request with its decoded form as the reason, which the programs then print.

use std::convert::Infallible;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::{TxnRequest, WatchRequest, WatchResponse};
use bytes::{BufMut as _, Bytes};
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use prost::Message as _;
use testkit::Random;
use tests::support::with_each;

/// White space for Go's regular expressions, and for Unicode alone.
const SPACES: [&str; 13] = [
    " ", " ", "  ", "\t", "\r", "\x0c", "\x0b", "\u{85}", "\u{a0}", "\u{2003}", "\u{2028}", "\u{3000}",
    "\u{3000}",
];
#[rustfmt::skip]
const PIECES: [&[u8]; 22] = [
    b"a", b"b", b"7", b"/", "東".as_bytes(), "\u{200b}".as_bytes(), "\u{10ff41}".as_bytes(), b"\xe9", b"\xe3\x80", b"\"", b"'", b"`",
    b"\\", b"\\\"", b"\\'", b"\\n", b"\\xff", b"\\x+1", b"\\u3000", b"\\101", b")", b"(",
];

fn space(random: &mut Random) -> &'static [u8] {
    if random.one_in(2) { b" " } else { random.pick(&SPACES).as_bytes() }
}

fn word(random: &mut Random, quotes: &[&str]) -> Vec<u8> {
    let quote = random.pick(quotes).as_bytes();
    let mut word = quote.to_vec();
    for _ in 0..random.below(5_usize) {
        word.extend(match random.below(4_usize) {
            0 => space(random),
            1 => b"k",
            _ => random.pick(&PIECES),
        });
    }
    [&word[..], if random.one_in(12) { &[] } else { quote }].concat()
}

/// A command with up to three words.
fn request(random: &mut Random, command: &str) -> Vec<u8> {
    let mut line = Vec::from(if random.one_in(8) { space(random) } else { b"" });
    line.extend(command.bytes());
    for at in 0..1 + random.below(3_usize) {
        line.extend(if at == 0 && !random.one_in(8) { b" " } else { space(random) });
        line.extend(word(random, &["", "", "\"", "'"]));
    }
    line
}

/// A known operator always stands alone, since etcdctl panics at others.
fn comparison(random: &mut Random) -> Vec<u8> {
    let quotes = ["\"", "\"", "\"", "`", "`", "'"];
    let gap = |random: &mut Random, percent| if random.percent(percent) { space(random) } else { b"" };
    let (target, value) = match random.one_in(4) {
        true => ("mod(", random.pick(&["\"7\"", "`7`", "\"+7\"", "\" 7\""]).into()),
        false => ("value(", word(random, &quotes)),
    };
    let key = [gap(random, 10), &word(random, &quotes), gap(random, 5), b")", space(random)].concat();
    let sign = random.pick(&["=", "!=", "<", ">"]).as_bytes();
    [target.as_bytes(), &key, sign, space(random), &value, gap(random, 20)].concat()
}

/// The command and its input.
fn generate(seed: u64) -> (&'static str, Vec<u8>) {
    let random = &mut Random::new(seed);
    match seed % 3 {
        0 => ("watch --interactive", [&request(random, "watch")[..], b"\n"].concat()),
        1 => ("txn", [&comparison(random)[..], b"\n\n\n\n"].concat()),
        _ => {
            // Without `--range`, a deletion of two words waits for two seconds.
            let command = random.pick(&["put", "put", "get", "del --range"]);
            ("txn", [b"\n", &request(random, command)[..], b"\n\n\n"].concat())
        }
    }
}

async fn echo(request: http::Request<Incoming>) -> Result<http::Response<tonic::body::Body>> {
    let is_watch = request.uri().path().ends_with("Watch");
    let mut body = request.into_body();
    let mut data = Vec::new();
    while data.len() < 5 || data.len() < 5 + u32::from_be_bytes(data[1..5].try_into()?) as usize {
        data.put(body.frame().await.context("no request")??.into_data().unwrap_or_default());
    }
    if !is_watch {
        return Ok(tonic::Status::unknown(format!("sent {:?}", TxnRequest::decode(&data[5..])?)).into_http());
    }
    let cancel_reason = format!("sent {:?}", WatchRequest::decode(&data[5..])?);
    let refusal = WatchResponse {
        header: Some(Default::default()),
        watch_id: -1,
        created: true,
        canceled: true,
        cancel_reason,
        ..Default::default()
    };
    let refusal = refusal.encode_to_vec();
    let frame =
        Frame::data(Bytes::from([&[0][..], &(refusal.len() as u32).to_be_bytes(), &refusal].concat()));
    let frames = stream::iter([Ok::<_, Infallible>(frame)]).chain(stream::pending());
    let response = http::Response::builder().header("content-type", "application/grpc");
    Ok(response.body(tonic::body::Body::new(StreamBody::new(frames)))?)
}

/// The first message of a program, and its exit code.
fn run(program: &Path, endpoint: &str, command: &str, input: &[u8]) -> Result<(String, Option<i32>)> {
    let mut child = Command::new(program)
        .args(command.split(' '))
        .envs([("ETCDCTL_ENDPOINTS", endpoint), ("ETCDCTL_DIAL_TIMEOUT", "60s")])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut pipe = child.stdin.take().context("a pipe")?;
    pipe.write_all(input)?;
    // `watch` exits when its input ends, and a `put` without a value reads to there.
    let pipe = (command != "txn").then_some(pipe);
    let mut lines = BufReader::new(child.stderr.take().context("a pipe")?).split(b'\n');
    // The log and a usage text can come first.
    let is_message = |line: &Vec<u8>| {
        ["Error: ", "Invalid ", "watch was"].iter().any(|start| line.starts_with(start.as_bytes()))
    };
    let message = lines.find(|line| line.as_ref().is_ok_and(is_message)).context("no message")??;
    drop(pipe);
    let message = String::from_utf8_lossy(&message);
    let message = match message.find("sent ") {
        Some(at) => &message[at..],
        // A message that repeats the line shows bytes that are not UTF-8 in another way.
        None if str::from_utf8(input).is_ok_and(|input| !input.contains('\u{10ff41}')) => &message,
        None => "refused",
    };
    Ok((message.to_owned(), child.wait()?.code()))
}

#[test]
#[ignore = "needs etcd"]
fn both_clients_split_generated_lines_alike() -> Result<()> {
    let (_runtime, endpoint) = crate::stub::serve(echo)?;
    let folder = tempfile::tempdir()?;
    let theirs = tests::etcd_binaries().join("etcdctl");
    let ours = crate::client::link(folder.path(), "etcdctl")?;
    let results = with_each(testkit::seeds::of(0..3_000).collect(), 2, |seed| {
        let (command, input) = generate(seed);
        let expected = run(&theirs, &endpoint, command, &input)?;
        let found = run(&ours, &endpoint, command, &input)?;
        let difference =
            format!("seed {seed}, {command}: {}\netcd: {expected:?}\nours: {found:?}", input.escape_ascii());
        Ok((expected.0.starts_with("sent "), (expected != found).then_some(difference)))
    })?;
    let sent = results.iter().filter(|(is_sent, _)| *is_sent).count();
    ensure!(3 * sent > results.len(), "only {sent} of {} lines are valid", results.len());
    let different: Vec<String> = results.into_iter().filter_map(|(_, difference)| difference).collect();
    ensure!(different.is_empty(), "{}", different.join("\n\n"));
    Ok(())
}
