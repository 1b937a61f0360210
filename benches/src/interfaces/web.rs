//! The jobs that use HTTP/1.1: the JSON gateway, WebSockets and the pages for monitoring.

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use http::header::{ACCEPT_ENCODING, HOST};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_websockets::{ClientBuilder, Limits, Message};

use super::input::PREFIX;
use super::jobs::Scene;
use crate::keys::prefix_end;

/// One connection.
struct Client {
    send: SendRequest<Full<Bytes>>,
    host: String,
}

async fn socket(at: &Scene<'_>) -> Result<TcpStream> {
    let socket = TcpStream::connect(at.address).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

impl Client {
    async fn open(at: &Scene<'_>) -> Result<Client> {
        let (send, connection) = http1::handshake(TokioIo::new(socket(at).await?)).await?;
        tokio::task::spawn_local(connection);
        Ok(Client { send, host: at.address.to_string() })
    }

    async fn send(&mut self, request: http::request::Builder, body: String) -> Result<Incoming> {
        self.send.ready().await?;
        let response = self.send.send_request(request.header(HOST, &self.host).body(body.into())?).await?;
        ensure!(response.status().is_success(), "the status is {}", response.status());
        Ok(response.into_body())
    }

    async fn post(&mut self, path: &str, body: String) -> Result<Bytes> {
        Ok(self.send(http::Request::post(path), body).await?.collect().await?.to_bytes())
    }
}

fn all_keys() -> Value {
    json!({"key": BASE64_STANDARD.encode(PREFIX), "range_end": BASE64_STANDARD.encode(prefix_end(PREFIX))})
}

fn all_events() -> String {
    let mut create = all_keys();
    create["start_revision"] = 1.into();
    json!({"create_request": create}).to_string()
}

pub(super) fn range(at: &Scene<'_>, keys_only: bool) -> Result<()> {
    let mut request = all_keys();
    request["keys_only"] = keys_only.into();
    at.run(async {
        let response = Client::open(at).await?.post("/v3/kv/range", request.to_string()).await?;
        ensure!(at.stage.input.is_all_in(response.len(), &response), "keys are missing");
        Ok(())
    })
}

pub(super) fn gets(at: &Scene<'_>) -> Result<()> {
    post_each(at, "/v3/kv/range", r#""count":"1""#, |key, _| format!(r#"{{"key":"{key}"}}"#))
}

pub(super) fn puts(at: &Scene<'_>) -> Result<()> {
    post_each(at, "/v3/kv/put", r#""revision""#, |key, value| {
        format!(r#"{{"key":"{key}","value":"{value}"}}"#)
    })
}

/// Posts a request for one pair after the other. Each response must end with about `expected`.
fn post_each(at: &Scene<'_>, path: &str, expected: &str, body: fn(String, String) -> String) -> Result<()> {
    let body =
        |(key, value): &(Bytes, Bytes)| body(BASE64_STANDARD.encode(key), BASE64_STANDARD.encode(value));
    let bodies: Vec<String> = at.stage.input.pairs.iter().map(body).collect();
    at.run(async {
        let mut client = Client::open(at).await?;
        for body in bodies.iter().cycle().take(at.scaled(500)) {
            let response = client.post(path, body.clone()).await?;
            let end = String::from_utf8_lossy(&response[response.len().saturating_sub(100)..]);
            ensure!(end.contains(expected), "the response ends with {end}");
        }
        Ok(())
    })
}

/// One watcher receives the events of all keys.
pub(super) fn watch(at: &Scene<'_>) -> Result<()> {
    at.run(async {
        let mut client = Client::open(at).await?;
        let mut body = client.send(http::Request::post("/v3/watch"), all_events()).await?;
        let mut received = Vec::new();
        while !(received.ends_with(b"\n") && at.stage.input.is_all_in(received.len(), &received)) {
            let frame = body.frame().await.context("the watch has ended")??;
            received.extend_from_slice(frame.data_ref().context("the watch has ended")?);
        }
        Ok(())
    })
}

/// As [`watch`], on a WebSocket.
pub(super) fn socket_watch(at: &Scene<'_>) -> Result<()> {
    at.run(async {
        let client = ClientBuilder::new().uri(&format!("ws://{}/v3/watch", at.address))?;
        let (mut socket, _) = client.limits(Limits::unlimited()).connect_on(socket(at).await?).await?;
        socket.send(Message::text(all_events())).await?;
        let mut length = 0;
        loop {
            let message = socket.next().await.context("the watch has ended")??.into_payload();
            length += message.len();
            if at.stage.input.is_all_in(length, &message) {
                return Ok(());
            }
        }
    })
}

/// Gets a page 50 times, which must have this beginning.
pub(super) fn page(at: &Scene<'_>, path: &str, encoding: &str, beginning: &[u8]) -> Result<()> {
    at.run(async {
        let mut client = Client::open(at).await?;
        for _ in 0..at.scaled(50) {
            let request = http::Request::get(path).header(ACCEPT_ENCODING, encoding);
            let page = client.send(request, String::new()).await?.collect().await?.to_bytes();
            ensure!(page.starts_with(beginning), "the page has another beginning");
        }
        Ok(())
    })
}
