//! Helpers of several suites: a plain HTTP client, the code and text of a gRPC error, retries, seeded random
//! numbers, counts from the environment, and work on several threads.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};

/// An answer over HTTP/1.1.
#[derive(Debug)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    headers: Vec<(String, String)>,
    /// The body.
    pub body: String,
}

impl HttpResponse {
    /// The value of a header, by its name in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

/// Sends one request and reads the answer to its end.
///
/// # Errors
/// If nothing answers, or not in HTTP.
pub fn request(port: u16, method: &str, path: &str) -> Result<HttpResponse> {
    request_with(port, method, path, "")
}

/// A `POST` request with a body.
pub fn post(port: u16, path: &str, body: &str) -> Result<HttpResponse> {
    request_with(port, "POST", path, body)
}

fn request_with(port: u16, method: &str, path: &str, body: &str) -> Result<HttpResponse> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let (head, body) = text.split_once("\r\n\r\n").context("an end of the headers")?;
    let mut lines = head.lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1)).context("a status line")?.parse()?;
    let headers = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect();
    let mut answer = HttpResponse { status, headers, body: body.to_owned() };
    if answer.header("transfer-encoding") == Some("chunked") {
        answer.body = joined(body)?;
    }
    Ok(answer)
}

/// The body of a chunked answer: each chunk follows its length in hexadecimal.
fn joined(mut chunks: &str) -> Result<String> {
    let mut body = String::new();
    loop {
        let (length, rest) = chunks.split_once("\r\n").context("the length of a chunk")?;
        let length = usize::from_str_radix(length, 16)?;
        if length == 0 {
            return Ok(body);
        }
        body.push_str(rest.get(..length).context("a whole chunk")?);
        chunks = rest.get(length..).and_then(|rest| rest.strip_prefix("\r\n")).context("a chunk's end")?;
    }
}

#[test]
fn chunks_are_joined() {
    assert_eq!(joined("3\r\nabc\r\nA\r\n0123456789\r\n0\r\n\r\n").ok().as_deref(), Some("abc0123456789"));
    assert!(joined("5\r\nabc\r\n").is_err());
}

/// Sends a GET request.
///
/// # Errors
/// As [`request`].
pub fn get(port: u16, path: &str) -> Result<HttpResponse> {
    request(port, "GET", path)
}

/// The gRPC code and text of an error.
///
/// # Panics
/// If the call succeeded or failed otherwise.
pub fn refusal<T: std::fmt::Debug>(result: Result<T, etcd_client::Error>) -> (i32, String) {
    match result {
        Err(etcd_client::Error::GRpcStatus(status)) => (status.code() as i32, status.message().to_owned()),
        other => panic!("expected a refusal, got {other:?}"),
    }
}

/// Repeats a request until it succeeds, in a cluster where an election can make it fail. A failed write may
/// still have taken effect.
///
/// # Errors
/// The last error, if it does not succeed within [`TIMEOUT`](crate::TIMEOUT).
pub async fn retry<T, E: Into<anyhow::Error>>(
    what: &str,
    mut request: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T> {
    let mut last = String::new();
    let attempt = async || request().await.map_err(|error| last = format!("{:#}", error.into())).ok();
    let outcome = crate::wait_for(what, attempt).await;
    outcome.context(last)
}

/// The number in an environment variable, or the `usual` one.
pub fn count(variable: &str, usual: usize) -> usize {
    std::env::var(variable).ok().and_then(|value| value.parse().ok()).unwrap_or(usual)
}

/// Random numbers from a seed.
pub struct Rng(pub u64);

impl Rng {
    /// The next number.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) ^ self.0 >> 11
    }

    /// A number below the limit.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }

    /// Random bytes.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        (0..length).map(|_| self.next() as u8).collect()
    }
}

/// Does the same with each item, with so many at a time. Returns the results in no certain order.
///
/// # Errors
/// The first failure of a thread; the others end their work.
pub fn with_each<Item: Send, T: Send>(
    items: Vec<Item>,
    at_once: usize,
    work: impl Fn(Item) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    let items = Mutex::new(items.into_iter());
    let next = || items.lock().unwrap_or_else(PoisonError::into_inner).next();
    std::thread::scope(|scope| {
        let work = || std::iter::from_fn(next).map(&work).collect::<Result<Vec<T>>>();
        let threads: Vec<_> = (0..at_once).map(|_| scope.spawn(work)).collect();
        let mut results = Vec::new();
        for thread in threads {
            results.extend(thread.join().expect("the work does not panic")?);
        }
        Ok(results)
    })
}

#[test]
fn each_item_is_processed_once() {
    let mut squares = with_each((0..100).collect(), 3, |number| Ok(number * number)).unwrap_or_default();
    squares.sort_unstable();
    assert!(squares.into_iter().eq((0..100).map(|number| number * number)));
    assert!(with_each(vec![1, 2], 2, |number| (number < 2).then_some(()).context("two")).is_err());
}
