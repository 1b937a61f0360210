//! What members ask each other over the port for peers, besides raft's messages, which [`peer`] answers.
//!
//! A file for each subject has the paths of its calls, and for each of them the answer and the request. To add a call, write
//! these there, and name the path in [`answer`]. Requests are sent by [`peer::client::send`], signed if the members share a
//! secret, and answers are made by [`go::page`].

mod authors;
pub(crate) mod first_state;
pub(crate) mod hashes;
pub(crate) mod join;
pub(crate) mod leases;
pub(crate) mod members;
pub(crate) mod promote;
pub(crate) mod repair;
pub(crate) mod reports;
pub(crate) mod sums;
pub(crate) mod versions;

use std::sync::Arc;

use bytes::Bytes;
use go::page::{error, not_allowed, not_found};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use peer::Other;
use tls::Listener;
use tokio::sync::mpsc;

use self::hashes::HASH_KV;
use self::join::JOIN;
use self::leases::{LEASES, LEASES_BATCH, LEASES_INTERNAL};
use self::members::MEMBERS;
use self::promote::PROMOTE;
use self::repair::{CONDITION, REPAIR, REPAIRED, SUSPECTED};
use self::sums::SUMS;
use self::versions::{DOWNGRADE_ENABLED, VERSION};
use crate::member::Member;

/// The paths that are answered to everybody, also if the members share a secret. Their requests are sent without one.
pub(crate) const OPEN: &[&str] = &[MEMBERS, CONDITION, VERSION, DOWNGRADE_ENABLED];

/// The most requests that wait.
const MAX_WAITING: usize = 1024;

const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// Ours: the sender's first state (see `bootstrap::first_state`), in requests for hashes.
const FIRST_STATE: HeaderName = HeaderName::from_static("x-cairn-restored-state");
const JSON: &str = "application/json";
const PROTOBUF: &str = "application/protobuf";

impl Member {
    /// Serves the ports for peers. Requests that are not raft's are answered on the calling thread's runtime, each in a task of
    /// its own, until the member stops.
    pub fn serve_peers(self: Arc<Self>, listeners: impl IntoIterator<Item = impl Into<Listener>>) {
        let (sender, mut requests) = mpsc::channel::<Other>(MAX_WAITING);
        for listener in listeners {
            self.peers().serve(listener, sender.clone());
        }
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    request = requests.recv() => {
                        let Some((request, answer_to)) = request else { return };
                        let member = Arc::clone(&self);
                        tokio::spawn(async move {
                            // The other member may have gone.
                            let _ = answer_to.send(answer(&member, request).await);
                        });
                    }
                    () = self.stopping() => return,
                }
            }
        });
    }
}

/// Answers a request by its path.
async fn answer(member: &Arc<Member>, request: Request<Bytes>) -> Response<Bytes> {
    let (path, method) = (request.uri().path(), request.method());
    match path {
        VERSION | MEMBERS | DOWNGRADE_ENABLED | HASH_KV | SUMS if method != Method::GET => {
            not_allowed(&Method::GET)
        }
        // The data of such a member differs without being corrupt.
        HASH_KV | SUMS if has_other_first_state(member, &request) => {
            let mut refusal =
                error(StatusCode::PRECONDITION_FAILED, "the members were restored from different states");
            refusal.headers_mut().extend(first_state(member).map(|state| (FIRST_STATE, state)));
            with_cluster_id(member, refusal)
        }
        VERSION => versions::answer(member),
        MEMBERS => {
            let mut response = with_cluster_id(member, members::answer(member.cluster().members.values()));
            member.first_state.describe(response.headers_mut());
            response
        }
        DOWNGRADE_ENABLED => with_cluster_id(member, versions::answer_downgrade(member).await),
        HASH_KV => hashes::answer(member, &request).await,
        reports::REPORT => reports::answer(member, &request).await,
        SUMS => sums::answer(member),
        authors::AUTHORS if method != Method::POST => not_allowed(&Method::POST),
        authors::AUTHORS => authors::answer(member, request.body()),
        // As in etcd, without the header `Allow`.
        LEASES | LEASES_BATCH | LEASES_INTERNAL if method != Method::POST => {
            error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed")
        }
        LEASES | LEASES_BATCH | LEASES_INTERNAL => leases::answer(member, path, request.body()).await,
        CONDITION if method != Method::GET => not_allowed(&Method::GET),
        CONDITION => repair::answer_condition(member),
        JOIN | REPAIR | REPAIRED | SUSPECTED if method != Method::POST => not_allowed(&Method::POST),
        REPAIR => repair::answer_repair(member, &request).await,
        REPAIRED => repair::answer_repaired(member, &request).await,
        SUSPECTED => repair::answer_suspicion(member),
        JOIN => with_cluster_id(member, join::answer(member, &request).await),
        path => match path.strip_prefix(PROMOTE) {
            Some(_) if method != Method::POST => not_allowed(&Method::POST),
            Some(id) => with_cluster_id(member, promote::answer(member, id, request.headers()).await),
            None => go::page::to_clean_path(&request).unwrap_or_else(not_found),
        },
    }
}

/// This member's first state as the value of [`FIRST_STATE`].
pub(crate) fn first_state(member: &Member) -> Option<HeaderValue> {
    member.first_state.name()?.parse().ok()
}

fn has_other_first_state(member: &Member, request: &Request<Bytes>) -> bool {
    let theirs = request.headers().get(FIRST_STATE);
    theirs.is_some_and(|theirs| first_state(member).is_some_and(|ours| ours != *theirs))
}

/// Marks a request as meant for the member `id`. If the members share a secret, it is sent to no other one.
fn addressed(id: u64, mut request: Request<Bytes>) -> Request<Bytes> {
    request.extensions_mut().insert(peer::client::To(id));
    request
}

/// Adds the cluster's id, which a joining member checks.
fn with_cluster_id(member: &Member, mut response: Response<Bytes>) -> Response<Bytes> {
    response.headers_mut().insert(CLUSTER_ID, hex(member.cluster_id()));
    response
}

/// An id as a header's value.
fn hex(id: u64) -> HeaderValue {
    HeaderValue::try_from(format!("{id:x}")).expect("digits make a header")
}
