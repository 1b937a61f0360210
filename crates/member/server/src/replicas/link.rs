//! Sends the requests of replicas over the peer protocol, and explains their failures.

use std::io;
use std::time::Duration;

use controllers::Signing;
use http::StatusCode;
use peer::client::{self, ClientError};
use replica::wire::{self, PATH, Reason, Refusal, Request, Response};
use replica::{Error, Link};

use crate::config::Config;
use crate::controller_host::PeerClient;
use crate::member::Member;

pub(super) const CONTENT_TYPE: &str = "application/octet-stream";

/// The header with the sender's ID, which a member logs when it refuses a request.
const FROM: http::HeaderName = http::HeaderName::from_static("x-server-from");

/// The most times that a request is repeated on another connection, if a load balancer has routed it to a
/// different source than the one it is meant for.
const REDIALS: usize = 32;

const NO_FEED: &str = "cannot be a source: it runs etcd, or the URL is not a peer URL";
const NO_CREDENTIALS: &str = "does not accept this replica's credentials: both need the same cluster secret \
    (ETCD_CLUSTER_SECRET or --cluster-secret-file), or peer certificates with --peer-client-cert-auth";

/// The client that sends this process's requests to sources.
pub(super) fn of(config: &Config) -> PeerClient<'_> {
    PeerClient::of(config)
}

/// The error for an HTTP status that no retry can change.
fn incompatibility(status: StatusCode) -> Option<Error> {
    let text = match status {
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => NO_FEED,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => NO_CREDENTIALS,
        _ => return None,
    };
    Some(Error::Refused(Refusal::new(Reason::Incompatible, text)))
}

/// An error with its causes, such as the alert of a TLS handshake.
fn explain(error: &io::Error) -> String {
    let mut text = go_compat::system_words(error);
    let mut cause = std::error::Error::source(error);
    while let Some(next) = cause {
        text = format!("{text}: {next}");
        cause = next.source();
    }
    text
}

/// Whether one side of a TLS handshake has rejected the other's certificate. The HTTP client keeps only the
/// text of such an error.
fn is_certificate_error(error: &str) -> bool {
    let alert = error.split_once("received fatal alert: ").map_or("", |(_, alert)| alert);
    alert.contains("Certificate")
        || alert.starts_with("UnknownCA")
        || error.contains("failed to verify certificate")
}

impl Link for PeerClient<'_> {
    fn random(&self) -> u64 {
        super::random_id()
    }

    async fn send(&self, url: &str, request: Request, limit: Duration) -> Result<Response, Error> {
        let post = |request: &Request| {
            let mut post = client::post(PATH, CONTENT_TYPE, wire::encode(request));
            post.headers_mut().insert(FROM, controllers::calls::hex(request.replica));
            post.extensions_mut().insert(client::LongestResponse(wire::LONGEST));
            post
        };
        let encoded = post(&request);
        let mut redials = 0..REDIALS;
        let sent = loop {
            match controllers::Transport::send(self, url, encoded.clone(), Signing::Signed, limit).await {
                Ok(response) if response.status() == StatusCode::MISDIRECTED_REQUEST => {
                    redials.next().ok_or_else(|| {
                        Error::Unreachable(
                            "requests to this URL keep reaching a different server, possibly through a load \
                             balancer"
                                .to_owned(),
                        )
                    })?;
                }
                sent => break sent,
            }
        };
        let response = match sent {
            Ok(response) => response,
            Err(ClientError::TimedOut) => return Err(Error::TimedOut),
            Err(ClientError::Io(error)) if is_certificate_error(&explain(&error)) => {
                let text = format!("{NO_CREDENTIALS} that each side trusts ({})", explain(&error));
                return Err(Error::Refused(Refusal::new(Reason::Incompatible, text)));
            }
            // `PermissionDenied` means that the source has not proved that it knows the cluster secret. An
            // empty, unsigned request is sent to find the reason: its HTTP status tells a server that cannot
            // be a source from one that has other credentials.
            Err(ClientError::Io(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
                let unsigned = controllers::Transport::send(
                    self,
                    url,
                    post(&Request::default()),
                    Signing::Unsigned,
                    limit,
                )
                .await;
                let status = unsigned.map(|response| match response.status() {
                    // A source that accepts an unsigned request does not have this replica's secret.
                    StatusCode::OK => StatusCode::FORBIDDEN,
                    status => status,
                });
                return Err(status
                    .ok()
                    .and_then(incompatibility)
                    .unwrap_or_else(|| Error::Failed(explain(&error))));
            }
            // An error with a specific kind comes from connecting. Errors of an open connection have the kind
            // `Other`.
            Err(ClientError::Io(error)) if error.kind() != io::ErrorKind::Other => {
                return Err(Error::Unreachable(explain(&error)));
            }
            Err(ClientError::Io(error)) => return Err(Error::Failed(explain(&error))),
            Err(error) => return Err(Error::Failed(error.to_string())),
        };
        let status = response.status();
        if status == StatusCode::SERVICE_UNAVAILABLE && response.body().starts_with(peer::STOPPING.as_bytes())
        {
            return Err(Error::Unreachable(peer::STOPPING.to_owned()));
        }
        if status == StatusCode::FORBIDDEN {
            let reason = String::from_utf8_lossy(response.body());
            let text = format!("does not accept this replica's credentials: {}", reason.trim());
            return Err(Error::Refused(Refusal::new(Reason::Incompatible, text)));
        }
        let decoded = Some(response.body()).filter(|_| status == StatusCode::OK).and_then(wire::decode);
        decoded.ok_or_else(|| {
            incompatibility(status).unwrap_or_else(|| Error::Failed(format!("unexpected response: {status}")))
        })
    }
}

impl Link for Member {
    fn random(&self) -> u64 {
        super::random_id()
    }

    async fn send(&self, url: &str, request: Request, limit: Duration) -> Result<Response, Error> {
        Link::send(&of(self.config()), url, request, limit).await
    }
}
