//! Sends the bytes of gRPC requests, which need not be what a generated client would encode.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api::UnaryRequest;
use api::etcdserverpb::AuthenticateRequest;
use bytes::{Buf as _, BufMut as _, Bytes};
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use tonic::transport::{Channel, Endpoint};
use tower::{Service as _, ServiceExt as _};

/// etcd never responds to a change of the members that its leader has dropped.
const LIMIT: Duration = Duration::from_secs(3);

/// The password that users are added with. Root never has another.
pub(crate) const PASSWORD: &str = "first";

/// A name that is sent in Latin-1, with `é` for the last character.
pub(crate) const LATIN_1: &str = "ren?";

pub(crate) fn encode(request: &impl prost::Message) -> Vec<u8> {
    let mut bytes = request.encode_to_vec();
    while let Some(at) = bytes.windows(LATIN_1.len()).position(|part| part == LATIN_1.as_bytes()) {
        bytes[at + LATIN_1.len() - 1] = 0xe9;
    }
    bytes
}

/// A connection to one member, with the token of a user or without.
#[derive(Clone)]
pub(crate) struct Connection {
    channel: Channel,
    token: Option<String>,
}

impl Connection {
    pub(crate) fn to(endpoint: String) -> Result<Connection> {
        Ok(Connection {
            channel: Endpoint::from_shared(endpoint)?.tcp_nodelay(true).connect_lazy(),
            token: None,
        })
    }

    /// The same connection with the token of a user, or without one if the login fails.
    pub(crate) async fn log_in(&self, name: &str) -> Connection {
        let anonymous = Connection { token: None, ..self.clone() };
        let login = AuthenticateRequest { name: name.to_owned(), password: PASSWORD.to_owned() };
        Connection { token: anonymous.ask(login).await.ok().map(|response| response.token), ..anonymous }
    }

    pub(crate) async fn ask<R: UnaryRequest>(&self, request: R) -> Result<R::Response> {
        let messages = self.send(R::METHOD.path(), &encode(&request)).await?;
        Ok(R::Response::decode(messages.first().context("a response")?.clone())?)
    }

    /// Returns the messages of the response.
    pub(crate) async fn send(&self, path: &str, message: &[u8]) -> Result<Vec<Bytes>> {
        let mut frame = vec![0];
        frame.put_u32(message.len().try_into()?);
        frame.extend(message);
        let mut request =
            http::Request::post(path).header("content-type", "application/grpc").header("te", "trailers");
        if let Some(token) = &self.token {
            request = request.header("token", token);
        }
        let request = request.body(tonic::body::Body::new(Full::new(Bytes::from(frame))))?;
        let exchange = async {
            let (head, body) = self.channel.clone().ready().await?.call(request).await?.into_parts();
            anyhow::Ok((head.headers, body.collect().await?))
        };
        let (headers, body) = tokio::time::timeout(LIMIT, exchange).await??;
        let status =
            tonic::Status::from_header_map(body.trailers().unwrap_or(&headers)).context("a status")?;
        if status.code() != tonic::Code::Ok {
            bail!("{}", status.message());
        }
        let mut rest = body.to_bytes();
        let mut messages = Vec::new();
        while rest.has_remaining() {
            rest.advance(1);
            let length = rest.get_u32() as usize;
            messages.push(rest.split_to(length));
        }
        Ok(messages)
    }
}
