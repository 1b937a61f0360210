//! The authors of revisions ([`crate::authors`]) and the clients that renew leases, which only the member that served them knows.
//! etcd does not have this call.

use std::collections::BTreeMap;
use std::time::Duration;

use api::cairnpb::Author;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use go::page::{error, reply};
use http::{Response, StatusCode};
use peer::client;
use serde::{Deserialize, Serialize};
use service::ServiceHost as _;

use super::JSON;
use crate::member::Member;

const AUTHORS: &str = api::access::Route::Authors.path();

/// The most revisions or leases in a request.
const MAX_REVISIONS: usize = 10_000;

/// How long a peer may take. A log without some authors is more useful than a late one.
const LIMIT: Duration = Duration::from_secs(1);

/// It has either revisions or leases.
#[derive(Serialize, Deserialize)]
struct Query {
    cluster: u64,
    revisions: Vec<i64>,
    leases: Vec<i64>,
}

impl Query {
    fn len(&self) -> usize {
        self.revisions.len() + self.leases.len()
    }

    fn known_to(&self, member: &Member) -> BTreeMap<i64, Author> {
        let mut found = member.authors.of(&self.revisions);
        found.extend(member.service().renewers.of(&self.leases));
        found
    }
}

/// Revision or lease, user, address and user agent.
type Row = (i64, String, String, String);

pub(super) fn answer(member: &Member, body: &[u8]) -> Response<Bytes> {
    match serde_json::from_slice::<Query>(body) {
        Ok(query) if query.cluster != member.cluster_id() => {
            error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch")
        }
        Ok(query) if query.len() <= MAX_REVISIONS => {
            let found = query.known_to(member).into_iter();
            let rows: Vec<Row> = found.map(|(at, by)| (at, by.user, by.address, by.user_agent)).collect();
            reply(StatusCode::OK, JSON, serde_json::to_vec(&rows).expect("texts and numbers make JSON"))
        }
        _ => error(StatusCode::BAD_REQUEST, "invalid list of revisions"),
    }
}

/// The authors of `revisions` as far as any member knows them, and the names of the members that could not be asked. Returns
/// as soon as all authors are known, and then names no member. `token` is that of the client.
pub async fn find_authors(
    member: &Member,
    revisions: &[i64],
    token: Option<&str>,
) -> (BTreeMap<i64, Author>, Vec<String>) {
    find(
        member,
        Query { cluster: member.cluster_id(), revisions: revisions.to_vec(), leases: Vec::new() },
        token,
    )
    .await
}

/// The clients that renew `leases`, as far as any member knows them.
pub async fn find_renewers(member: &Member, leases: Vec<i64>, token: Option<&str>) -> BTreeMap<i64, Author> {
    find(member, Query { cluster: member.cluster_id(), revisions: Vec::new(), leases }, token).await.0
}

async fn find(
    member: &Member,
    mut query: Query,
    token: Option<&str>,
) -> (BTreeMap<i64, Author>, Vec<String>) {
    let (wanted, mut found) = (query.len(), query.known_to(member));
    for list in [&mut query.revisions, &mut query.leases] {
        list.retain(|one| !found.contains_key(one));
    }
    let body = &Bytes::from(serde_json::to_vec(&query).expect("numbers make JSON"));
    let cluster = member.cluster();
    // Learners serve no writes.
    let peers = cluster.members.values().filter(|peer| peer.id != member.id() && !peer.is_learner);
    let mut asked: FuturesUnordered<_> = peers
        .map(|peer| async move {
            (peer.name.clone(), ask_authors(member, peer.id, &peer.peer_urls, body, token).await)
        })
        .collect();
    let mut unreachable = Vec::new();
    while found.len() < wanted {
        match asked.next().await {
            Some((_, Some(rows))) => found.extend(
                rows.into_iter()
                    .map(|(at, user, address, user_agent)| (at, Author { user, address, user_agent })),
            ),
            Some((name, None)) => unreachable.push(name),
            None => return (found, unreachable),
        }
    }
    (found, Vec::new())
}

async fn ask_authors(
    member: &Member,
    id: u64,
    urls: &[String],
    body: &Bytes,
    token: Option<&str>,
) -> Option<Vec<Row>> {
    member.active_since(id)?;
    for url in urls {
        let request = super::with_token(client::post(AUTHORS, JSON, body.clone()), token);
        if let Ok(response) = client::send(member.credentials(), url, request, LIMIT).await {
            return serde_json::from_slice(response.body()).ok();
        }
    }
    None
}
