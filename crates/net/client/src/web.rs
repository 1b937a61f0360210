//! Requests to an endpoint over HTTP/1, and a check that it accepts connections.

use std::io;
use std::time::Duration;

use tls::Client as Tls;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::Settings;
use super::endpoint::Endpoint;

/// The longest body that is read.
const LONGEST: u64 = 16 << 20;

/// Opens a connection and closes it.
///
/// # Errors
/// The reason if that fails.
pub async fn reach(settings: &Settings, endpoint: &str) -> Result<(), String> {
    let place = Endpoint::parse(endpoint);
    let tls = place.is_secure(settings).then_some(&settings.tls);
    match timeout(settings.dial_timeout, place.dial(tls)).await {
        Ok(dialled) => dialled.map(drop).map_err(|error| place.words(&error)),
        Err(_) => Err(format!("{endpoint} does not answer within {:?}", settings.dial_timeout)),
    }
}

/// The body at a path. `tls` must offer HTTP/1, unlike that of the settings.
///
/// # Errors
/// The status is not 200, or it takes longer than `limit`.
pub async fn get(
    settings: &Settings,
    tls: &Tls,
    endpoint: &str,
    path: &str,
    limit: Duration,
) -> io::Result<String> {
    let place = Endpoint::parse(endpoint);
    let asked = async {
        let mut stream = place.dial(place.is_secure(settings).then_some(tls)).await?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        stream.take(LONGEST).read_to_end(&mut answer).await?;
        let answer = String::from_utf8_lossy(&answer).into_owned();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
        match head.split(' ').nth(1) {
            Some("200") => Ok(body.to_owned()),
            _ => Err(io::Error::other(head.lines().next().unwrap_or("no HTTP").to_owned())),
        }
    };
    timeout(limit, asked).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
