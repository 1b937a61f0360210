//! The HTTP requests that the controllers of different members exchange on the peer port.
//!
//! Each file has the functions that send the requests of one subject, and those that respond to them.
//! [`api::access`] has the paths, and defines who may call each.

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

use api::access::{self, AccessDecision, Caller, Policy, Route};
use bytes::Bytes;
use go_compat::page::{error, not_allowed};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use peer::client::ClientError;

use crate::joining::Probe;
use crate::{CorruptionHost, IdentityHost, LocalMember, RepairHost};

/// The header with the cluster ID.
pub const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// The header with [`CorruptionHost::first_state`], the origin of the sender's log, in requests for hashes
/// and sums. Only Cairn sends it.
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

/// The settings of a member that decide access.
pub fn policy(member: &impl LocalMember) -> Policy {
    Policy {
        has_users: member.engine().shared().auth.is_enabled(),
        has_client_certificates: member.settings().has_client_certificates,
        has_secret: member.settings().secret.is_set(),
        publishes_tenants: member.settings().metrics_tenant_names,
    }
}

/// The error response for a caller that [`api::access`] refuses on this route, or None if the caller is
/// allowed. Every request must pass this check before [`respond`].
pub fn refusal(member: &impl LocalMember, route: Route, caller: Caller) -> Option<Response<Bytes>> {
    let AccessDecision::Refuse(reason) = access::decide(route, caller, policy(member)) else { return None };
    Some(error(StatusCode::FORBIDDEN, &format!("permission denied: {reason}")))
}

/// True if this member has no credential that its own access policy accepts for a repair. Members with the
/// same settings would then refuse to repair it. They would also refuse to admit a new machine that has the
/// same credentials.
pub fn lacks_credential(host: &impl RepairHost) -> bool {
    let policy = policy(host);
    let own = Caller { is_signed: policy.has_secret, certificate: host.certificate(), is_root: false };
    access::decide(Route::Repair, own, policy) != AccessDecision::Serve
}

/// Responds to a request of another member. None if its route is not that of a controller.
pub async fn respond(
    host: &impl IdentityHost,
    route: Route,
    request: &Request<Bytes>,
) -> Option<Response<Bytes>> {
    use Route::*;
    let method = request.method();
    Some(match route {
        Version | Members | DowngradeEnabled | HashKv | Sums | Condition | KeepHistory | Latencies
        | AppliedMembers
            if method != Method::GET =>
        {
            not_allowed(&Method::GET)
        }
        Join | Repair | Suspected | Standbys | Appointment | Promote if method != Method::POST => {
            not_allowed(&Method::POST)
        }
        // Members that were restored from different states have different data without being corrupt.
        HashKv | Sums if has_other_first_state(host, request) => {
            let mut refusal =
                error(StatusCode::PRECONDITION_FAILED, "the members were restored from different states");
            refusal.headers_mut().extend(host.first_state().map(|state| (FIRST_STATE, state)));
            with_cluster_id(host, refusal)
        }
        Version => versions::respond(host),
        Members => crate::identity::describe(host).encode(),
        AppliedMembers => applied_members::respond(host),
        Standbys => standbys::respond(host, request).await,
        DowngradeEnabled => with_cluster_id(host, versions::respond_downgrade_enabled(host).await),
        HashKv => hashes::respond(host, request).await,
        Sums => sums::respond(host, request),
        KeepHistory => keep_history::respond(host),
        Latencies => placement::respond(host),
        Appointment => placement::respond_appointment(host, request),
        Condition => repair::respond_condition(host),
        Repair => repair::respond_repair(host, request).await,
        Suspected => repair::respond_suspicion(host),
        Join => with_cluster_id(host, join::respond(host, request).await),
        Promote => {
            let id = request.uri().path().strip_prefix(promote::PROMOTE)?;
            with_cluster_id(host, promote::respond(host, id, request).await)
        }
        _ => return None,
    })
}

// Whether the request presents another origin than this member's. False if either origin is unknown.
fn has_other_first_state(host: &impl CorruptionHost, request: &Request<Bytes>) -> bool {
    let theirs = request.headers().get(FIRST_STATE);
    theirs.is_some_and(|theirs| host.first_state().is_some_and(|ours| ours != *theirs))
}

/// Marks a request as meant for the member `id`. If the members share a secret, the transport checks which
/// member listens at the URL, and sends the request to no other member.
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
