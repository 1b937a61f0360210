//! Calls to a discovery service, at any of its endpoints.

use std::fmt;
use std::time::Duration;

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use api::key_range::prefix_end;
use api::{Method, UnaryRequest};
use client::{Answers, Error, web};
use futures_util::stream::{self, StreamExt as _};
use tokio::time::{Instant, timeout};

use crate::Settings;
use crate::endpoint::{connection_settings, parse};

/// Why a call failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The password or the token is wrong.
    Denied(String),
    /// It may succeed later.
    Passing(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Denied(words) | Failure::Passing(words) => f.write_str(words),
        }
    }
}

/// A client of the service. It stays with an endpoint that answers, since the others may be silent.
pub(crate) struct Client {
    /// With all endpoints.
    settings: client::Settings,
    /// How long connecting may take, with handshake and login.
    dial_limit: Duration,
    /// How long an answer may take.
    request_timeout: Duration,
    /// The endpoint for the next connection.
    next: usize,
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
        let (dial_limit, request_timeout) = (settings.dial_limit(), settings.request_timeout);
        let settings = client::Settings { endpoints, ..connection_settings(settings)? };
        Ok(Client { settings, dial_limit, request_timeout, next: 0, open: None })
    }

    /// Reads a key, or all keys with this prefix.
    pub(crate) async fn get(&mut self, key: &str, is_prefix: bool) -> Result<RangeResponse, Failure> {
        let range_end = if is_prefix { prefix_end(key.as_bytes()) } else { Default::default() };
        self.ask(RangeRequest { key: key.to_owned().into(), range_end, ..RangeRequest::default() }).await
    }

    /// Writes a key. It may be written twice if an answer is lost.
    pub(crate) async fn put(&mut self, key: &str, value: &str) -> Result<(), Failure> {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        self.ask(PutRequest { key, value, ..PutRequest::default() }).await.map(drop)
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
        // A watch ends when its requests do.
        let requests = stream::iter([create]).chain(stream::pending());
        let client = self.connected().await?;
        let opening = client.open(Method::Watch, requests, false);
        match timeout(self.request_timeout, opening).await.unwrap_or(Err(Error::Late)) {
            Ok(opened) => Ok(Watch(opened)),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Sends a request to one endpoint after the other.
    async fn ask<Q: UnaryRequest + Clone>(&mut self, question: Q) -> Result<Q::Response, Failure> {
        let mut last = Failure::Passing("no endpoint".to_owned());
        for _ in 0..self.settings.endpoints.len() {
            let client = self.connected().await?;
            match client.ask(question.clone(), Some(Instant::now() + self.request_timeout)).await {
                Ok(answer) => return Ok(answer),
                Err(error) => last = self.failed(&error),
            }
        }
        Err(last)
    }

    /// The next call goes to another endpoint.
    fn failed(&mut self, error: &Error) -> Failure {
        self.open = None;
        Failure::Passing(error.to_string())
    }

    /// The client of the current endpoint, or of the next one that answers.
    async fn connected(&mut self) -> Result<client::Client, Failure> {
        if let Some(client) = &self.open {
            return Ok(client.clone());
        }
        let mut last = String::new();
        for _ in 0..self.settings.endpoints.len() {
            let endpoint = &self.settings.endpoints[self.next % self.settings.endpoints.len()];
            self.next = self.next.wrapping_add(1);
            let settings = self.settings.at(endpoint);
            let connecting = async {
                // It says at once why nobody can be reached.
                web::reach(&settings, endpoint).await.map_err(Failure::Passing)?;
                client::Client::connect(&settings).await.map_err(|error| match error {
                    Error::Refused(status) if status.code() == tonic::Code::InvalidArgument => {
                        Failure::Denied(status.message().to_owned())
                    }
                    error => Failure::Passing(error.to_string()),
                })
            };
            match timeout(self.dial_limit, connecting).await {
                Ok(Ok(client)) => {
                    self.open = Some(client.clone());
                    return Ok(client);
                }
                Ok(Err(Failure::Denied(words))) => return Err(Failure::Denied(words)),
                Ok(Err(Failure::Passing(words))) => last = words,
                Err(_) => last = format!("{endpoint}: {}", Error::Late),
            }
        }
        Err(Failure::Passing(last))
    }
}

/// An open watch.
pub(crate) struct Watch(Answers<WatchResponse>);

impl Watch {
    /// The next answer. Waits without a limit.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse, Failure> {
        match self.0.message().await {
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err(Failure::Passing("the watch was closed".to_owned())),
            Err(status) => Err(Failure::Passing(status.message().to_owned())),
        }
    }
}
