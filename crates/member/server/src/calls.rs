//! Routes the requests of other members on the peer port, except Raft's messages, which [`peer`] handles. Those of the duties
//! are in [`controllers::calls`].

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

/// The most requests that wait.
const MAX_WAITING: usize = 1024;

const JSON: &str = "application/json";
const PROTOBUF: &str = "application/protobuf";

/// Serves the ports for peers. Requests that are not raft's are answered on the calling thread's runtime, each in a task of
/// its own, until the member stops.
pub fn serve_peers(member: Arc<Member>, listeners: Vec<Listener>) {
    let (sender, mut requests) = mpsc::channel::<Other>(MAX_WAITING);
    for listener in listeners {
        member.peers().serve(listener, sender.clone());
    }
    tokio::spawn(async move {
        loop {
            tokio::select! {
                request = requests.recv() => {
                    let Some((request, answer_to)) = request else { return };
                    let member = Arc::clone(&member);
                    tokio::spawn(async move {
                        // The other member may have gone.
                        let _ = answer_to.send(answer(&member, request).await);
                    });
                }
                // Those that wait are still answered, and later ones get `peer::STOPPING`.
                () = member.stopping(), if !requests.is_closed() => requests.close(),
            }
        }
    });
}

/// Answers a request by its route, if the table allows it.
async fn answer(member: &Arc<Member>, request: Request<Bytes>) -> Response<Bytes> {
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
        Route::Feed => crate::replicas::source::answer(member, &request).await,
        Route::Times | Route::Log if method != Method::POST => not_allowed(&Method::POST),
        Route::Log => log::answer(member, request.body()).await,
        Route::Times => times::answer(member, request.body()).await,
        Route::Report => reports::answer(member, &request).await,
        Route::Authors if method != Method::POST => not_allowed(&Method::POST),
        Route::Authors => authors::answer(member, request.body()),
        _ if member.replication.is_replica() => {
            let was_member = member.replication.follower.as_ref().is_some_and(|follower| follower.was_member);
            controllers::calls::members::of_replica(
                was_member.then(|| replica::ReplicaHost::member_urls(&**member)),
            )
        }
        // As in etcd, without the header `Allow`.
        Route::Leases | Route::LeasesBatch | Route::LeasesInternal if method != Method::POST => {
            error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed")
        }
        Route::Leases | Route::LeasesBatch | Route::LeasesInternal => {
            leases::answer(member, request.uri(), request.body()).await
        }
        _ => controllers::calls::respond(&**member, route, &request).await.unwrap_or_else(not_found),
    }
}

/// The sender of a request. Its token is checked only where it can matter, since that may need a read round.
async fn caller(member: &Member, route: Route, request: &Request<Bytes>) -> Caller {
    let caller = peer::caller(request);
    let token = request.headers().get(AUTHORIZATION).and_then(|token| token.to_str().ok());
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
