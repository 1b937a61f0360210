//! Routes the HTTP requests that arrive on the peer port, except Raft's messages, which [`peer`] handles. The
//! requests between controllers are implemented in [`controllers::calls`].

pub(crate) mod authors;
pub(crate) mod leases;
pub(crate) mod log;
pub(crate) mod members;
pub(crate) mod reports;
pub(crate) mod times;

use std::sync::Arc;

use api::access::{Caller, Port, Route, Rule};
use bytes::Bytes;
use go_compat::page::{error, not_allowed, not_found};
use http::header::AUTHORIZATION;
use http::{Method, Request, Response, StatusCode};
use peer::Other;
use tls::Listener;
use tokio::sync::mpsc;

use crate::member::Member;

/// The most requests that may be queued for this router.
const MAX_WAITING: usize = 1024;

const JSON: &str = "application/json";
const PROTOBUF: &str = "application/protobuf";

/// Serves the peer ports until the member stops. Each request that is not Raft's runs in a task of its own,
/// on the calling thread's runtime.
pub fn serve_peers(member: Arc<Member>, listeners: Vec<Listener>) {
    let (sender, mut requests) = mpsc::channel::<Other>(MAX_WAITING);
    for listener in listeners {
        member.peers().serve(listener, sender.clone());
    }
    tokio::spawn(async move {
        loop {
            tokio::select! {
                request = requests.recv() => {
                    let Some((request, response_sender)) = request else { return };
                    let member = Arc::clone(&member);
                    tokio::spawn(async move {
                        // Sending fails if the peer has disconnected meanwhile.
                        let _ = response_sender.send(respond(&member, request).await);
                    });
                }
                // Queued requests still get their responses, and later ones get `peer::STOPPING`.
                () = member.stopping(), if !requests.is_closed() => requests.close(),
            }
        }
    });
}

/// Responds to a request, if the access rules in [`api::access`] allow its sender to use the route.
async fn respond(member: &Arc<Member>, request: Request<Bytes>) -> Response<Bytes> {
    let Some(route) = Route::find(Port::Peer, request.uri().path()) else {
        return go_compat::page::to_clean_path(&request).unwrap_or_else(not_found);
    };
    if let Some(refusal) =
        controllers::calls::refusal(&**member, route, caller(member, route, &request).await)
    {
        return refusal;
    }
    let method = request.method();
    match route {
        // The requests of replicas.
        Route::Feed => crate::replicas::source::respond(member, &request).await,
        Route::Times | Route::Log if method != Method::POST => not_allowed(&Method::POST),
        Route::Log => log::respond(member, request.body()).await,
        Route::Times => times::respond(member, request.body()).await,
        Route::Report => reports::respond(member, &request).await,
        Route::Authors if method != Method::POST => not_allowed(&Method::POST),
        Route::Authors => authors::respond(member, request.body()),
        // A replica refuses all remaining routes. If it was a member once, its refusal names the peer URLs of
        // the cluster that has replaced its own.
        _ if member.replication.is_replica() => {
            let was_member = member.replication.follower.as_ref().is_some_and(|follower| follower.was_member);
            controllers::calls::members::of_replica(
                was_member.then(|| replica::ReplicaHost::member_urls(&**member)),
            )
        }
        // This response has no `Allow` header, as in etcd.
        Route::Leases | Route::LeasesBatch | Route::LeasesInternal if method != Method::POST => {
            error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed")
        }
        Route::Leases | Route::LeasesBatch | Route::LeasesInternal => {
            leases::respond(member, request.uri(), request.body()).await
        }
        _ => controllers::calls::respond(&**member, route, &request).await.unwrap_or_else(not_found),
    }
}

/// Identifies the sender of a request. The token is checked only if it can decide the access, since the check
/// may need a read round.
async fn caller(member: &Member, route: Route, request: &Request<Bytes>) -> Caller {
    let caller = peer::caller(request);
    let token = request.headers().get(AUTHORIZATION).and_then(|token| token.to_str().ok());
    // Only routes with the rule `Report` also admit a client with the role root.
    let is_root = route.rule() == Rule::Report
        && !caller.is_peer()
        && member.auth().is_enabled()
        && service::access::require_root(member, token).await.is_ok();
    Caller { is_root, ..caller }
}

/// Adds the token of the client for whom a request is sent.
fn with_token(mut request: Request<Bytes>, token: Option<&str>) -> Request<Bytes> {
    request.headers_mut().extend(token.and_then(|token| Some((AUTHORIZATION, token.parse().ok()?))));
    request
}
