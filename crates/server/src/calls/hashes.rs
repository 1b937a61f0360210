//! The hash of a member's data, in etcd's JSON.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use go::page::{error, reply};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use mvcc::ReadError;
use peer::client::{self, Credentials};
use serde::{Deserialize, Serialize};

use super::{CLUSTER_ID, FIRST_STATE, JSON, hex, with_cluster_id};
use crate::member::Member;

pub(super) const HASH_KV: &str = "/members/hashkv";

/// Errors of etcd's members, in place of a hash.
const COMPACTED: &str = "mvcc: required revision has been compacted";
const FUTURE: &str = "mvcc: required revision is a future revision";
const OTHER_CLUSTER: &str = "cluster ID mismatch";

/// Another member's hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) hash: u32,
    /// The revision that the hash takes as the last compacted one.
    pub(crate) compact_revision: i64,
    /// The revision that the member was at when it answered.
    pub(crate) current_revision: i64,
}

/// The reason why there is no hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HashError {
    /// The member has compacted this revision.
    Compacted,
    /// The member has not reached this revision.
    Future,
    /// The member is of another cluster.
    OtherCluster,
    /// Any other error.
    Failed(String),
}

impl fmt::Display for HashError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Compacted => COMPACTED,
            Self::Future => FUTURE,
            Self::OtherCluster => OTHER_CLUSTER,
            Self::Failed(words) => words,
        })
    }
}

/// `etcdserverpb.HashKVRequest` as Go writes it in JSON.
#[derive(Serialize, Deserialize)]
struct Question {
    #[serde(default)]
    revision: i64,
}

/// `etcdserverpb.HashKVResponse`, of which Go leaves out what is zero.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Reply {
    header: Header,
    #[serde(skip_serializing_if = "is_zero")]
    hash: i64,
    #[serde(skip_serializing_if = "is_zero")]
    compact_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Header {
    #[serde(skip_serializing_if = "is_zero")]
    revision: i64,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// Answers with the hash of this member's data at a revision.
pub(super) async fn answer(member: &Member, request: &Request<Bytes>) -> Response<Bytes> {
    let asked_of = request.headers().get(CLUSTER_ID).filter(|id| !id.is_empty());
    if asked_of.is_some_and(|id| *id != hex(member.cluster_id())) {
        return error(StatusCode::PRECONDITION_FAILED, OTHER_CLUSTER);
    }
    let Ok(Question { revision }) = serde_json::from_slice(request.body()) else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };
    match member.hash_at(revision).await {
        Ok((hash, current)) => {
            let answer = Reply {
                header: Header { revision: current },
                hash: hash.hash.into(),
                compact_revision: hash.compact_revision,
                hash_revision: hash.revision,
            };
            let answer = serde_json::to_vec(&answer).expect("numbers make JSON");
            with_cluster_id(member, reply(StatusCode::OK, JSON, answer))
        }
        Err(failure) => {
            let words = match failure {
                ReadError::Compacted { .. } => COMPACTED.to_owned(),
                ReadError::Future { .. } => FUTURE.to_owned(),
                ReadError::Storage(error) => error.to_string(),
            };
            tracing::warn!("requested-revision" = revision, error = words, "failed to get hashKV");
            error(StatusCode::BAD_REQUEST, &words)
        }
    }
}

/// Asks the member `id` at `url` for its hash at a revision.
pub(crate) async fn ask(
    credentials: Credentials<'_>,
    url: &str,
    (cluster_id, id): (u64, u64),
    first_state: Option<HeaderValue>,
    revision: i64,
    limit: Duration,
) -> Result<Answer, HashError> {
    let question = serde_json::to_vec(&Question { revision }).expect("numbers make JSON");
    let mut request = client::post(HASH_KV, JSON, question);
    *request.method_mut() = Method::GET;
    request.headers_mut().insert(CLUSTER_ID, hex(cluster_id));
    request.headers_mut().extend(first_state.map(|state| (FIRST_STATE, state)));
    request.extensions_mut().insert(client::To(id));
    let answer = client::send(credentials, url, request, limit).await;
    let answer = answer.map_err(|error| HashError::Failed(error.to_string()))?;
    read(answer.status(), answer.body())
}

fn read(status: StatusCode, body: &[u8]) -> Result<Answer, HashError> {
    let words = String::from_utf8_lossy(body);
    match status {
        StatusCode::OK => {
            let unreadable = || HashError::Failed(format!("unreadable hash: {words}"));
            let reply: Reply = serde_json::from_slice(body).map_err(|_| unreadable())?;
            Ok(Answer {
                hash: u32::try_from(reply.hash).map_err(|_| unreadable())?,
                compact_revision: reply.compact_revision,
                current_revision: reply.header.revision,
            })
        }
        StatusCode::BAD_REQUEST if words.contains(COMPACTED) => Err(HashError::Compacted),
        StatusCode::BAD_REQUEST if words.contains(FUTURE) => Err(HashError::Future),
        StatusCode::PRECONDITION_FAILED if words.contains(OTHER_CLUSTER) => Err(HashError::OtherCluster),
        _ => Err(HashError::Failed(format!("unknown error: {}", words.trim_end()))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// What etcd 3.5.1 and 3.7.1 answer.
    #[test]
    fn answers_of_etcd_are_decoded() {
        let read = |status: u16, words: &str| read(StatusCode::from_u16(status).unwrap(), words.as_bytes());
        let answer = |hash, compact_revision, current_revision| {
            Ok(Answer { hash, compact_revision, current_revision })
        };
        let older = r#"{"header":{"revision":7},"hash":4063574387,"compact_revision":-1}"#;
        assert_eq!(read(200, older), answer(4_063_574_387, -1, 7));
        let newer = r#"{"header":{"revision":9},"hash":1,"compact_revision":3,"hash_revision":8}"#;
        assert_eq!(read(200, newer), answer(1, 3, 9));
        assert_eq!(read(200, r#"{"header":{}}"#), answer(0, 0, 0), "Go leaves out what is zero");
        assert_eq!(read(400, "mvcc: required revision has been compacted\n"), Err(HashError::Compacted));
        assert_eq!(read(400, "mvcc: required revision is a future revision\n"), Err(HashError::Future));
        assert_eq!(read(412, "cluster ID mismatch\n"), Err(HashError::OtherCluster));
        for (status, words) in [(400, "else"), (500, ""), (200, "{"), (200, r#"{"hash":-1}"#), (404, "?")] {
            assert!(matches!(read(status, words), Err(HashError::Failed(_))), "{status} {words}");
        }
    }

    #[test]
    fn requests_and_answers_have_the_json_of_go() {
        assert_eq!(serde_json::to_string(&Question { revision: 7 }).unwrap(), r#"{"revision":7}"#);
        let reply = Reply { header: Header { revision: 2 }, hash: 5, compact_revision: -1, hash_revision: 0 };
        let text = r#"{"header":{"revision":2},"hash":5,"compact_revision":-1}"#;
        assert_eq!(serde_json::to_string(&reply).unwrap(), text);
    }
}
