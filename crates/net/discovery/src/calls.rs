//! A client of a discovery service, which fails over between its endpoints.

use std::fmt;
use std::time::Duration;

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use api::key_range::prefix_end;
use api::{Method, UnaryRequest};
use client::{Error, Responses, web};
use futures_util::stream::{self, StreamExt as _};
use tokio::time::{Instant, timeout};

use crate::Settings;
use crate::endpoint::{connection_settings, parse};

/// Why a call failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The password or the token is wrong.
    Denied(String),
    /// The failure is temporary, and a retry may succeed.
    Transient(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Denied(message) | Failure::Transient(message) => f.write_str(message),
        }
    }
}

/// A client of the service. It stays with an endpoint that responds, since the others may be silent.
pub(crate) struct Client {
    /// The connection settings, with all endpoints.
    settings: client::Settings,
    /// How long connecting may take, with handshake and login.
    dial_limit: Duration,
    /// The time limit of a response.
    request_timeout: Duration,
    /// The index of the endpoint for the next connection, modulo the number of endpoints.
    next: usize,
    /// The connection in use, if there is one.
    open: Option<client::Client>,
}

impl Client {
    /// Checks the settings, without connecting.
    ///
    /// # Errors
    /// An endpoint is malformed, or a file cannot be read.
    pub(crate) fn new(settings: &Settings) -> Result<Client, String> {
        let endpoints = settings.endpoints.iter().map(|text| parse(text)).collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            return Err("etcdclient: no available endpoints".to_owned());
        }
        let dial_limit = settings.dial_limit();
        let request_timeout = settings.request_timeout;
        let settings = client::Settings { endpoints, ..connection_settings(settings)? };
        Ok(Client { settings, dial_limit, request_timeout, next: 0, open: None })
    }

    /// Reads a key, or all keys with this prefix.
    pub(crate) async fn get(&mut self, key: &str, is_prefix: bool) -> Result<RangeResponse, Failure> {
        let range_end = if is_prefix { prefix_end(key.as_bytes()) } else { Default::default() };
        self.call_any_endpoint(RangeRequest {
            key: key.to_owned().into(),
            range_end,
            ..RangeRequest::default()
        })
        .await
    }

    /// Writes a key. The key may be written twice if a response is lost.
    pub(crate) async fn put(&mut self, key: &str, value: &str) -> Result<(), Failure> {
        let key = key.to_owned().into();
        let value = value.to_owned().into();
        self.call_any_endpoint(PutRequest { key, value, ..PutRequest::default() }).await.map(drop)
    }

    /// Watches the keys with a prefix, from a revision on.
    pub(crate) async fn watch(&mut self, prefix: &str, from: i64) -> Result<Watch, Failure> {
        let create = WatchCreateRequest {
            key: prefix.to_owned().into(),
            range_end: prefix_end(prefix.as_bytes()),
            start_revision: from,
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // The stream of requests stays open, since the server would close the watch at the end of that
        // stream.
        let requests = stream::iter([create]).chain(stream::pending());
        let client = self.connected().await?;
        let opening = client.open(Method::Watch, requests, false);
        match timeout(self.request_timeout, opening).await.unwrap_or(Err(Error::Late)) {
            Ok(opened) => Ok(Watch(opened)),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Sends a request to one endpoint after the other, until it succeeds.
    async fn call_any_endpoint<Q: UnaryRequest + Clone>(
        &mut self,
        request: Q,
    ) -> Result<Q::Response, Failure> {
        let mut last = Failure::Transient("no endpoint".to_owned());
        for _ in 0..self.settings.endpoints.len() {
            let client = self.connected().await?;
            match client.call(request.clone(), Some(Instant::now() + self.request_timeout)).await {
                Ok(response) => return Ok(response),
                Err(error) => last = self.failed(&error),
            }
        }
        Err(last)
    }

    /// Drops the connection after an error, so that the next call goes to another endpoint.
    fn failed(&mut self, error: &Error) -> Failure {
        self.open = None;
        Failure::Transient(error.to_string())
    }

    /// The client of the current endpoint, or of the next one that responds.
    async fn connected(&mut self) -> Result<client::Client, Failure> {
        if let Some(client) = &self.open {
            return Ok(client.clone());
        }
        let mut last = String::new();
        for _ in 0..self.settings.endpoints.len() {
            let endpoint = &self.settings.endpoints[self.next % self.settings.endpoints.len()];
            self.next = self.next.wrapping_add(1);
            // The settings for this one endpoint.
            let settings = self.settings.at(endpoint);
            let connecting = async {
                // This check fails at once, with the cause, if the endpoint cannot be reached.
                web::reach(&settings, endpoint)
                    .await
                    .map_err(|error| Failure::Transient(error.to_string()))?;
                client::Client::connect(&settings).await.map_err(|error| match error {
                    // etcd rejects a wrong password with this code.
                    Error::Refused(status) if status.code() == tonic::Code::InvalidArgument => {
                        Failure::Denied(status.message().to_owned())
                    }
                    error => Failure::Transient(error.to_string()),
                })
            };
            match timeout(self.dial_limit, connecting).await {
                Ok(Ok(client)) => {
                    self.open = Some(client.clone());
                    return Ok(client);
                }
                Ok(Err(Failure::Denied(message))) => return Err(Failure::Denied(message)),
                Ok(Err(Failure::Transient(message))) => last = message,
                Err(_) => last = format!("{endpoint}: {}", Error::Late),
            }
        }
        Err(Failure::Transient(last))
    }
}

/// An open watch.
pub(crate) struct Watch(Responses<WatchResponse>);

impl Watch {
    /// Waits for the next response, without a time limit.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse, Failure> {
        match self.0.message().await {
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err(Failure::Transient("the watch was closed".to_owned())),
            Err(status) => Err(Failure::Transient(status.message().to_owned())),
        }
    }
}
