//! Routes the requests of other members on the peer port, except Raft's messages, which [`peer`] handles. Those of the duties
//! are in [`duties::calls`].

pub(crate) mod authors;
pub(crate) mod leases;
pub(crate) mod log;
pub(crate) mod members;
pub(crate) mod reports;
pub(crate) mod times;

use std::sync::Arc;

use bytes::Bytes;
use go::page::{error, not_allowed, not_found};
use http::{Method, Request, Response, StatusCode};
use peer::Other;
use tls::Listener;
use tokio::sync::mpsc;

use self::leases::{LEASES, LEASES_BATCH, LEASES_INTERNAL};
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

/// Answers a request by its path.
async fn answer(member: &Arc<Member>, request: Request<Bytes>) -> Response<Bytes> {
    let (path, method) = (request.uri().path(), request.method());
    match path {
        replica::wire::PATH => crate::replicas::source::answer(member, &request).await,
        times::TIMES | log::LOG if method != Method::POST => not_allowed(&Method::POST),
        log::LOG
            if !peer::has_credentials(&request)
                && (member.auth().is_enabled() || member.config().client_cert_auth) =>
        {
            error(StatusCode::FORBIDDEN, "the log needs the cluster secret or a peer certificate")
        }
        log::LOG => log::answer(member, request.body()).await,
        times::TIMES => times::answer(member, request.body()).await,
        _ if member.replication.is_replica() => {
            let was_member = member.replication.follower.as_ref().is_some_and(|follower| follower.was_member);
            duties::calls::members::of_replica(
                was_member.then(|| replica::ReplicaHost::member_urls(&**member)),
            )
        }
        reports::REPORT => reports::answer(member, &request).await,
        authors::AUTHORS if method != Method::POST => not_allowed(&Method::POST),
        authors::AUTHORS => authors::answer(member, request.body()),
        // As in etcd, without the header `Allow`.
        LEASES | LEASES_BATCH | LEASES_INTERNAL if method != Method::POST => {
            error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed")
        }
        LEASES | LEASES_BATCH | LEASES_INTERNAL => {
            leases::answer(member, request.uri(), request.body()).await
        }
        _ => match duties::calls::respond(&**member, &request).await {
            Some(response) => response,
            None => go::page::to_clean_path(&request).unwrap_or_else(not_found),
        },
    }
}
