//! The HTTP requests that the duties of different members exchange on the peer port.
//!
//! Each file has the paths of one subject, the functions that send its requests, and those that respond to them.

pub mod applied_members;
pub mod hashes;
pub(crate) mod join;
pub(crate) mod keep_history;
pub mod members;
pub(crate) mod placement;
pub(crate) mod promote;
pub(crate) mod repair;
pub mod standbys;
pub(crate) mod sums;
pub mod versions;

use std::time::Duration;

use bytes::Bytes;
use go::page::{error, not_allowed};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use peer::client::ClientError;

use self::applied_members::APPLIED_MEMBERS;
use self::hashes::HASH_KV;
use self::join::JOIN;
use self::keep_history::KEEP_HISTORY;
use self::members::MEMBERS;
use self::placement::{APPOINTMENT, LATENCIES};
use self::repair::{CONDITION, REPAIR, SUSPECTED};
use self::standbys::STANDBYS;
use self::sums::SUMS;
use self::versions::{DOWNGRADE_ENABLED, VERSION};
use crate::joining::Probe;
use crate::{CorruptionHost, IdentityHost, LocalMember};

/// The paths that need no signature, even if the members share a secret.
pub const OPEN_PATHS: &[&str] = &[MEMBERS, CONDITION, VERSION, DOWNGRADE_ENABLED];

/// The header with the cluster ID.
pub const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// Only Cairn sends it: [`CorruptionHost::first_state`], in requests for hashes and sums.
const FIRST_STATE: HeaderName = HeaderName::from_static("x-cairn-restored-state");
const JSON: &str = "application/json";
const TEXT: &str = "text/plain";

/// Sends HTTP requests to peer URLs.
pub trait Transport {
    /// Sends a request, and fails if nothing arrives for `limit`.
    fn send(
        &self,
        url: &str,
        request: Request<Bytes>,
        signing: Signing,
        limit: Duration,
    ) -> impl Future<Output = Result<Response<Bytes>, ClientError>>;

    /// Finds out why nothing accepts connections at `url`, as far as this machine can.
    fn diagnose(&self, _url: &str) -> impl Future<Output = Probe> {
        async { Probe::Unreachable }
    }
}

/// Whether a request is signed with the cluster secret, if there is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signing {
    /// The request and its response are signed.
    Signed,
    /// For paths that need no signature.
    Unsigned,
}

/// Responds to a request of another member. None if its path is not that of a duty.
pub async fn respond(host: &impl IdentityHost, request: &Request<Bytes>) -> Option<Response<Bytes>> {
    let (path, method) = (request.uri().path(), request.method());
    Some(match path {
        VERSION | MEMBERS | DOWNGRADE_ENABLED | HASH_KV | SUMS | CONDITION | KEEP_HISTORY | LATENCIES
        | APPLIED_MEMBERS
            if method != Method::GET =>
        {
            not_allowed(&Method::GET)
        }
        JOIN | REPAIR | SUSPECTED | STANDBYS | APPOINTMENT if method != Method::POST => {
            not_allowed(&Method::POST)
        }
        // The data of such a member differs without being corrupt.
        HASH_KV | SUMS if has_other_first_state(host, request) => {
            let mut refusal =
                error(StatusCode::PRECONDITION_FAILED, "the members were restored from different states");
            refusal.headers_mut().extend(host.first_state().map(|state| (FIRST_STATE, state)));
            with_cluster_id(host, refusal)
        }
        VERSION => versions::respond(host),
        MEMBERS => crate::identity::describe(host).encode(),
        APPLIED_MEMBERS => applied_members::respond(host),
        STANDBYS => standbys::respond(host, request).await,
        DOWNGRADE_ENABLED => with_cluster_id(host, versions::respond_downgrade_enabled(host).await),
        HASH_KV => hashes::respond(host, request).await,
        SUMS => sums::respond(host, request),
        KEEP_HISTORY => keep_history::respond(host),
        LATENCIES => placement::respond(host),
        APPOINTMENT => placement::respond_appointment(host, request),
        CONDITION => repair::respond_condition(host),
        REPAIR => repair::respond_repair(host, request).await,
        SUSPECTED => repair::respond_suspicion(host),
        JOIN => with_cluster_id(host, join::respond(host, request).await),
        path => match path.strip_prefix(promote::PROMOTE)? {
            _ if method != Method::POST => not_allowed(&Method::POST),
            id => with_cluster_id(host, promote::respond(host, id, request).await),
        },
    })
}

fn has_other_first_state(host: &impl CorruptionHost, request: &Request<Bytes>) -> bool {
    let theirs = request.headers().get(FIRST_STATE);
    theirs.is_some_and(|theirs| host.first_state().is_some_and(|ours| ours != *theirs))
}

/// Marks a request as meant for the member `id`. If the members share a secret, it is sent to no other one.
pub fn addressed(id: u64, mut request: Request<Bytes>) -> Request<Bytes> {
    request.extensions_mut().insert(peer::client::To(id));
    request
}

/// Adds the cluster ID, which a joining member checks.
fn with_cluster_id(member: &impl LocalMember, mut response: Response<Bytes>) -> Response<Bytes> {
    response.headers_mut().insert(CLUSTER_ID, hex(member.engine().cluster_id()));
    response
}

/// An ID as the value of a header.
pub fn hex(id: u64) -> HeaderValue {
    HeaderValue::try_from(format!("{id:x}")).expect("digits are a valid header value")
}
