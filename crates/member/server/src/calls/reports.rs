//! Reports that a member fetches from its peers, so that its console shows the whole cluster. Only Cairn knows this request;
//! other members respond with 404.
//!
//! The bodies are opaque here: the gRPC layer registers the function that produces a report.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use duties::calls::{CLUSTER_ID, hex};
use go::page::{error, not_allowed, reply};
use http::{HeaderName, Method, Request, Response, StatusCode};
use peer::client::{self, ClientError};

use super::PROTOBUF;
use crate::member::Member;

const REPORT: &str = api::access::Route::Report.path();

/// The member that a request is meant for. Another one may have taken over its address.
const MEMBER_ID: HeaderName = HeaderName::from_static("x-cairn-member-id");

type Reporter = Arc<dyn Fn(&Member, Bytes) -> Option<Vec<u8>> + Send + Sync>;

/// Produces this member's reports, and fetches those of its peers.
#[derive(Default)]
pub struct Reports(OnceLock<Reporter>);

/// Why a peer's report is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReportError {
    /// There was no response in time.
    TimedOut,
    /// The connection failed.
    Unreachable(String),
    /// The peer is etcd.
    Unsupported,
    /// The peer could not verify that the user has the role root.
    Forbidden,
    /// Another member, or a member of another cluster, has the peer's address.
    WrongMember,
    /// Any other response.
    Unexpected(String),
}

impl fmt::Display for ReportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TimedOut => f.write_str("no response in time"),
            Self::Unreachable(reason) => write!(f, "cannot connect: {reason}"),
            Self::Unsupported => f.write_str("runs etcd, which cannot report these details"),
            Self::Forbidden => f.write_str(
                "cannot verify the user: give all members the same cluster secret (ETCD_CLUSTER_SECRET)",
            ),
            Self::WrongMember => f.write_str("a different member listens at its peer URL"),
            Self::Unexpected(what) => write!(f, "unexpected response: {what}"),
        }
    }
}

impl std::error::Error for ReportError {}

impl Reports {
    /// Registers the function that turns a request into a report, or into None if it does not understand it. The first one stays.
    pub fn register(&self, reporter: impl Fn(&Member, Bytes) -> Option<Vec<u8>> + Send + Sync + 'static) {
        let _ = self.0.set(Arc::new(reporter));
    }

    /// Asks the peer `id` for a report, for a client with this token. Each of the peer's URLs gets a share of `limit`.
    ///
    /// # Errors
    /// The error of the last URL.
    pub async fn fetch(
        member: &Member,
        id: u64,
        body: Bytes,
        token: Option<&str>,
        limit: Duration,
    ) -> Result<Bytes, ReportError> {
        let mut request = super::with_token(client::post(REPORT, PROTOBUF, body), token);
        request.headers_mut().extend([(CLUSTER_ID, hex(member.cluster_id())), (MEMBER_ID, hex(id))]);
        let urls = member.cluster().members.get(&id).map(|peer| peer.peer_urls.clone()).unwrap_or_default();
        let mut failure = ReportError::Unreachable("it has no peer URL".to_owned());
        for url in &urls {
            let limit = limit.div_f64(urls.len() as f64);
            let sent = client::send(member.credentials(), url, request.clone(), limit);
            failure = match tokio::time::timeout(limit, sent).await.unwrap_or(Err(ClientError::TimedOut)) {
                Ok(response) => match response.status() {
                    StatusCode::OK => return Ok(response.into_body()),
                    StatusCode::NOT_FOUND => ReportError::Unsupported,
                    StatusCode::FORBIDDEN => ReportError::Forbidden,
                    StatusCode::PRECONDITION_FAILED => ReportError::WrongMember,
                    status => ReportError::Unexpected(status.to_string()),
                },
                Err(ClientError::TimedOut) => ReportError::TimedOut,
                Err(ClientError::Io(error)) => ReportError::Unreachable(go::system_words(&error)),
                Err(error) => ReportError::Unexpected(error.to_string()),
            };
        }
        Err(failure)
    }
}

pub(super) async fn answer(member: &Arc<Member>, request: &Request<Bytes>) -> Response<Bytes> {
    if request.method() != Method::POST {
        return not_allowed(&Method::POST);
    }
    let names = |header, id| request.headers().get(header) == Some(&hex(id));
    if !names(CLUSTER_ID, member.cluster_id()) || !names(MEMBER_ID, member.id()) {
        return error(StatusCode::PRECONDITION_FAILED, "cluster ID or member ID mismatch");
    }
    let Some(reporter) = member.reports.0.get().cloned() else {
        return error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
    };
    let body = request.body().clone();
    match crate::report(member, move |member| reporter(member, body)).await {
        Some(report) => reply(StatusCode::OK, PROTOBUF, report),
        None => error(StatusCode::NOT_FOUND, "unknown kind of report"),
    }
}
