//! The peer request for the *authors* of revisions, which are the clients that wrote them
//! ([`crate::authors`]), and for the clients that renew leases. Only the member or replica that served a
//! client knows that client's identity. etcd does not have this request.

use std::collections::BTreeMap;
use std::time::Duration;

use api::cairnpb::Author;
use bytes::Bytes;
use go_compat::page::{error, reply};
use http::{Response, StatusCode};
use peer::client;
use serde::{Deserialize, Serialize};
use service::ServiceHost as _;

use super::JSON;
use super::reports::{Process, ReportError};
use crate::member::Member;

const AUTHORS: &str = api::access::Route::Authors.path();

/// The most revisions or leases in a request.
const MAX_REVISIONS: usize = 10_000;

/// A query for the authors of revisions, or for the clients that renew leases. Either `revisions` or `leases`
/// is empty.
#[derive(Serialize, Deserialize)]
pub struct AuthorQuery {
    /// The sender's cluster ID.
    cluster: u64,
    revisions: Vec<i64>,
    leases: Vec<i64>,
}

impl AuthorQuery {
    /// A query for the clients that wrote these revisions.
    pub fn writers(member: &Member, revisions: Vec<i64>) -> Self {
        Self { cluster: member.cluster_id(), revisions, leases: Vec::new() }
    }

    /// A query for the clients that renew these leases.
    pub fn renewers(member: &Member, leases: Vec<i64>) -> Self {
        Self { cluster: member.cluster_id(), revisions: Vec::new(), leases }
    }

    /// Runs the query on this process. The result maps revisions or lease IDs to clients.
    pub fn run_locally(&self, member: &Member) -> BTreeMap<i64, Author> {
        let mut found = member.authors.of(&self.revisions);
        found.extend(member.service().renewers.of(&self.leases));
        found
    }

    /// The query for the revisions or leases that are missing from `found`, or None if `found` is complete.
    pub fn without(&self, found: &BTreeMap<i64, Author>) -> Option<Self> {
        let rest = |all: &[i64]| Vec::from_iter(all.iter().copied().filter(|one| !found.contains_key(one)));
        let query =
            Self { cluster: self.cluster, revisions: rest(&self.revisions), leases: rest(&self.leases) };
        (query.size() > 0).then_some(query)
    }

    /// Runs the query on another process. `token` belongs to the client on whose behalf the query is sent.
    ///
    /// # Errors
    /// The process has no usable URL, or does not respond within `limit`.
    pub async fn query_remote(
        &self,
        member: &Member,
        process: &Process,
        token: Option<&str>,
        limit: Duration,
    ) -> Result<BTreeMap<i64, Author>, ReportError> {
        let body = serde_json::to_vec(self).expect("numbers make JSON");
        let body = process
            .send(member, process.with_token(member, client::post(AUTHORS, JSON, body), token), limit)
            .await?;
        let rows: Vec<Row> =
            serde_json::from_slice(&body).map_err(|error| ReportError::Unexpected(error.to_string()))?;
        let author = |(at, user, address, user_agent)| (at, Author { user, address, user_agent });
        Ok(rows.into_iter().map(author).collect())
    }

    fn size(&self) -> usize {
        self.revisions.len() + self.leases.len()
    }
}

/// One row of a response: the revision or lease ID, and the client's user, address and user agent.
type Row = (i64, String, String, String);

pub(super) fn respond(member: &Member, body: &[u8]) -> Response<Bytes> {
    match serde_json::from_slice::<AuthorQuery>(body) {
        Ok(query) if query.cluster != member.cluster_id() => {
            error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch")
        }
        Ok(query) if query.size() <= MAX_REVISIONS => {
            let found = query.run_locally(member).into_iter();
            let rows: Vec<Row> = found.map(|(at, by)| (at, by.user, by.address, by.user_agent)).collect();
            reply(StatusCode::OK, JSON, serde_json::to_vec(&rows).expect("texts and numbers make JSON"))
        }
        _ => error(StatusCode::BAD_REQUEST, "invalid list of revisions"),
    }
}
