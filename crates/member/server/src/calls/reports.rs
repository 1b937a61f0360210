//! Reports that a member or a replica fetches from the others, so that its console shows the whole cluster.
//! Only Cairn knows this request; etcd responds with 404.
//!
//! The bodies are opaque here: the gRPC layer registers the function that produces a report.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::cairnpb::Replica;
use bytes::Bytes;
use controllers::calls::{CLUSTER_ID, hex};
use go_compat::page::{error, not_allowed, reply};
use http::{HeaderName, Method, Request, Response, StatusCode};
use peer::client::{self, ClientError};

use super::PROTOBUF;
use crate::member::Member;
use crate::replicas::checks::is_local;

const REPORT: &str = api::access::Route::Report.path();

/// The header with the ID of the member that a request is meant for. The receiver checks the ID, because
/// another member may be listening at the intended member's URL by now.
const MEMBER_ID: HeaderName = HeaderName::from_static("x-cairn-member-id");

/// The body of Cairn's 404 for an unknown kind of report. It distinguishes an older release of Cairn from
/// etcd.
const UNKNOWN_KIND: &str = "unknown kind of report";

/// A running replica contacts its source at shorter intervals than this. After a longer silence it counts as
/// down.
const LONGEST_SILENCE: Duration = Duration::from_secs(5);

type Reporter = Arc<dyn Fn(&Member, Bytes) -> Option<Vec<u8>> + Send + Sync>;

/// Produces this member's reports, and fetches those of its peers.
#[derive(Default)]
pub struct Reports(OnceLock<Reporter>);

/// Another member or replica of the cluster.
#[derive(Clone, Debug)]
pub struct Process {
    /// The ID of the member or replica.
    pub id: u64,
    /// The name of the process, or its ID in hexadecimal if it has never started.
    pub name: String,
    /// Whether the process is a replica that has not contacted its source for `LONGEST_SILENCE`.
    pub is_silent: bool,
    is_replica: bool,
    /// The peer URLs of the process, or the reason why it has no usable URL.
    urls: Result<Vec<String>, ReportError>,
}

/// Why a peer's report is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReportError {
    /// There was no response in time.
    TimedOut,
    /// The connection failed.
    Unreachable(String),
    /// The peer is etcd.
    Unsupported,
    /// The peer is a release of Cairn that lacks this kind of report.
    TooOld,
    /// The replica's peer URL is unknown, because the replica or its source runs an older release.
    UrlUnknown,
    /// The replica's peer URL is a loopback address, which other machines cannot reach.
    Loopback,
    /// The peer could not verify that the user on whose behalf the report is requested has the role root.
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
            Self::TooOld => f.write_str("runs an older release of Cairn, which cannot report these details"),
            Self::UrlUnknown => f.write_str("not asked, because this replica or its source runs Cairn 0.8.0"),
            Self::Loopback => f.write_str(
                "not asked, because its peer URL is on the loopback interface: set its --listen-peer-urls to \
                 an address that the members can reach",
            ),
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
    /// Registers the function that turns a request into a report. The function returns None for a request
    /// that it does not understand. Only the first registration has an effect.
    pub fn register(&self, reporter: impl Fn(&Member, Bytes) -> Option<Vec<u8>> + Send + Sync + 'static) {
        let _ = self.0.set(Arc::new(reporter));
    }

    /// Requests a report from a process, on behalf of the client with this token.
    ///
    /// # Errors
    /// The process has no usable URL, or all its URLs have failed. The error is that of the last URL.
    pub async fn fetch(
        member: &Member,
        process: &Process,
        body: Bytes,
        token: Option<&str>,
        limit: Duration,
    ) -> Result<Bytes, ReportError> {
        let mut request = process.with_token(member, client::post(REPORT, PROTOBUF, body), token);
        request.headers_mut().extend([(CLUSTER_ID, hex(member.cluster_id())), (MEMBER_ID, hex(process.id))]);
        process.send(member, request, limit).await
    }
}

impl Process {
    /// The members other than `member`, sorted by name.
    pub fn other_members(member: &Member) -> Vec<Process> {
        let cluster = member.cluster();
        let others = cluster.members.values().filter(|listed| listed.id != member.id());
        let mut found = Vec::from_iter(others.map(Process::member));
        found.sort_by(|one, other| one.name.cmp(&other.name));
        found
    }

    /// The process for an entry of the member list.
    pub fn member(listed: &apply::Member) -> Process {
        let name = if listed.name.is_empty() { format!("{:x}", listed.id) } else { listed.name.clone() };
        Process {
            id: listed.id,
            name,
            is_silent: false,
            is_replica: false,
            urls: Ok(listed.peer_urls.clone()),
        }
    }

    /// The process for a replica of the cluster of `member`. The replica's loopback URLs are usable only if
    /// the whole cluster is on one machine.
    pub fn replica(member: &Member, replica: &Replica) -> Process {
        let cluster = member.cluster();
        let member_urls = || cluster.members.values().flat_map(|listed| &listed.peer_urls);
        let is_one_machine = member_urls().all(|url| is_local(url));
        // If a member has the same loopback URL as the replica, that URL would lead to the member.
        let is_usable =
            |url: &&String| !is_local(url) || is_one_machine && member_urls().all(|other| other != *url);
        let urls = match Vec::from_iter(replica.peer_urls.iter().filter(is_usable).cloned()) {
            _ if replica.peer_urls.is_empty() => Err(ReportError::UrlUnknown),
            urls if urls.is_empty() => Err(ReportError::Loopback),
            urls => Ok(urls),
        };
        let is_silent = replica.silence > LONGEST_SILENCE.as_secs_f64();
        Process { id: replica.id, name: replica.name.clone(), is_silent, is_replica: true, urls }
    }

    /// Adds a client's token to a request, but only between two members. A request to or from a replica needs
    /// no token, since a replica and its cluster always authenticate each other as peers. Sending the token
    /// could also expose it, because the replica's port may lack TLS.
    pub(super) fn with_token(
        &self,
        member: &Member,
        request: Request<Bytes>,
        token: Option<&str>,
    ) -> Request<Bytes> {
        super::with_token(request, token.filter(|_| !self.is_replica && !member.replication.is_replica()))
    }

    /// Returns the body of the first successful response. Each URL gets a share of `limit`.
    pub(super) async fn send(
        &self,
        member: &Member,
        request: Request<Bytes>,
        limit: Duration,
    ) -> Result<Bytes, ReportError> {
        let urls = self.urls.as_ref().map_err(Clone::clone)?;
        let mut failure = ReportError::Unreachable("it has no peer URL".to_owned());
        for url in urls {
            let limit = limit.div_f64(urls.len() as f64);
            let sent = client::send(member.credentials(), url, request.clone(), limit);
            failure = match tokio::time::timeout(limit, sent).await.unwrap_or(Err(ClientError::TimedOut)) {
                Ok(response) => match response.status() {
                    StatusCode::OK => return Ok(response.into_body()),
                    StatusCode::NOT_FOUND if response.body().starts_with(UNKNOWN_KIND.as_bytes()) => {
                        ReportError::TooOld
                    }
                    StatusCode::NOT_FOUND => ReportError::Unsupported,
                    StatusCode::FORBIDDEN => ReportError::Forbidden,
                    StatusCode::PRECONDITION_FAILED => ReportError::WrongMember,
                    status => ReportError::Unexpected(status.to_string()),
                },
                Err(ClientError::TimedOut) => ReportError::TimedOut,
                Err(ClientError::Io(error)) => ReportError::Unreachable(go_compat::system_words(&error)),
                Err(error) => ReportError::Unexpected(error.to_string()),
            };
        }
        Err(failure)
    }
}

pub(super) async fn respond(member: &Arc<Member>, request: &Request<Bytes>) -> Response<Bytes> {
    if request.method() != Method::POST {
        return not_allowed(&Method::POST);
    }
    // Whether the request has this ID in this header.
    let has_id = |header, id| request.headers().get(header) == Some(&hex(id));
    if !has_id(CLUSTER_ID, member.cluster_id()) || !has_id(MEMBER_ID, member.id()) {
        return error(StatusCode::PRECONDITION_FAILED, "cluster ID or member ID mismatch");
    }
    let Some(reporter) = member.reports.0.get().cloned() else {
        return error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
    };
    let body = request.body().clone();
    match crate::report(member, move |member| reporter(member, body)).await {
        Some(report) => reply(StatusCode::OK, PROTOBUF, report),
        None => error(StatusCode::NOT_FOUND, UNKNOWN_KIND),
    }
}
