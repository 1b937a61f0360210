//! Requests to an endpoint over HTTP/1, and a check that it accepts connections.

use std::io;
use std::time::Duration;

use tls::Client as Tls;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::Settings;
use super::endpoint::Endpoint;

/// The most bytes of a response that are read, including its headers.
const MAX_BODY_BYTES: u64 = 16 << 20;

/// Why no connection to an endpoint could be opened.
#[derive(Debug, thiserror::Error)]
pub enum Unreachable {
    /// The connection or its TLS handshake has failed. The text has the form of Go's dial errors.
    #[error("{0}")]
    Dial(String),
    /// The endpoint in the first field has not accepted the connection within the dial timeout.
    #[error("{0} does not respond within {1:?}")]
    TimedOut(String, Duration),
}

/// Opens a connection and closes it.
///
/// # Errors
/// The endpoint cannot be reached.
pub async fn reach(settings: &Settings, endpoint: &str) -> Result<(), Unreachable> {
    let target = Endpoint::parse(endpoint);
    let tls = target.is_secure(settings).then_some(&settings.tls);
    match timeout(settings.dial_timeout, target.dial(tls)).await {
        Ok(dialled) => dialled.map(drop).map_err(|error| Unreachable::Dial(target.dial_error(&error))),
        Err(_) => Err(Unreachable::TimedOut(endpoint.to_owned(), settings.dial_timeout)),
    }
}

/// Sends a GET request for `path`, and returns the body. `tls` must offer HTTP/1, unlike the TLS client in
/// `settings`.
///
/// # Errors
/// The connection fails, the status is not 200, or connecting, sending or a single read lasts longer than
/// `limit`.
pub async fn get(
    settings: &Settings,
    tls: &Tls,
    endpoint: &str,
    path: &str,
    limit: Duration,
) -> io::Result<String> {
    let target = Endpoint::parse(endpoint);
    let mut stream = timeout(limit, target.dial(target.is_secure(settings).then_some(tls))).await??;
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    timeout(limit, stream.write_all(request.as_bytes())).await??;
    read_body(stream, limit).await
}

async fn read_body(stream: impl AsyncRead + Unpin, limit: Duration) -> io::Result<String> {
    let mut stream = stream.take(MAX_BODY_BYTES);
    let mut response = Vec::new();
    while timeout(limit, stream.read_buf(&mut response)).await?? > 0 {}
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    match head.split(' ').nth(1) {
        Some("200") => Ok(body.to_owned()),
        _ => Err(io::Error::other(head.lines().next().unwrap_or("the response is not HTTP").to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_response_times_out_only_without_progress() {
        for (pause, expected) in [(1, Ok("page".to_owned())), (3, Err(io::ErrorKind::TimedOut))] {
            let (near, mut far) = tokio::io::duplex(64);
            tokio::spawn(async move {
                for byte in b"HTTP/1.0 200 OK\r\n\r\npage" {
                    tokio::time::sleep(Duration::from_secs(pause)).await;
                    let _ = far.write_u8(*byte).await;
                }
            });
            assert_eq!(read_body(near, Duration::from_secs(2)).await.map_err(|error| error.kind()), expected);
        }
    }
}
