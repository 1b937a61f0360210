//! The peer request that reads a process's Raft log. Another process sends it during a forced start or a
//! promotion, or to fill a gap in the backups. It needs no quorum, and returns uncommitted entries too.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use api::access::Route;
use bytes::Bytes;
use controllers::{Signing, Transport};
use go_compat::page::{error, reply};
use http::{Response, StatusCode};
use peer::client::{self, ClientError};
use prost::Message;
use raft::{Entry, Index, Term};
use replica::wire;

use super::PROTOBUF;
use crate::member::Member;
use crate::spawn;

/// The limit for the total size of the entries in one response, in bytes.
const BYTES: usize = 4 << 20;

/// A request for the log of a process.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct LogRequest {
    /// The index after which entries are wanted. Without it, the response has no entries.
    #[prost(uint64, optional, tag = "1")]
    pub after: Option<u64>,
}

/// The response: the identity of a process, the end of its log, and the requested entries.
#[derive(Clone, PartialEq, Message)]
pub struct Log {
    /// The ID of the member or replica.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The ID of the cluster.
    #[prost(fixed64, tag = "2")]
    pub cluster_id: u64,
    /// The incarnation of the cluster.
    #[prost(fixed64, tag = "3")]
    pub incarnation: u64,
    /// The name of the process.
    #[prost(string, tag = "4")]
    pub name: String,
    /// The client URL of a replica; empty for a member.
    #[prost(string, tag = "5")]
    pub replica_url: String,
    /// The term of the last entry in the log.
    #[prost(uint64, tag = "6")]
    pub last_term: u64,
    /// The index of the last entry in the log.
    #[prost(uint64, tag = "7")]
    pub last_index: u64,
    /// The index of the last entry that the process knows to be committed.
    #[prost(uint64, tag = "8")]
    pub committed: u64,
    /// The current revision of the process.
    #[prost(int64, tag = "9")]
    pub revision: i64,
    /// The term of the entry at [`LogRequest::after`], if the log has that entry.
    #[prost(uint64, optional, tag = "10")]
    pub term_before: Option<u64>,
    /// The encoded entries that follow [`LogRequest::after`].
    #[prost(bytes = "bytes", repeated, tag = "11")]
    pub entries: Vec<Bytes>,
}

impl Log {
    /// The term of the entry at index `after`, and the decoded entries that follow it. `after` must be the
    /// index from the request. None if the log lacks that entry.
    pub(crate) fn entries_after(&self, after: Index) -> Result<Option<(Term, Vec<Entry>)>, String> {
        let Some(term) = self.term_before else { return Ok(None) };
        let entries =
            replica::decode_entries(&self.entries, wire::Position { index: after.0, term, checksum: None });
        Ok(Some((Term(term), entries.ok_or("it has sent malformed log entries")?)))
    }
}

/// Why a process has not sent its log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    /// The connection has failed.
    #[error("{0}")]
    NoResponse(ClientError),
    /// The process has responded without its log, and a retry would get the same response.
    #[error("{0}")]
    Refused(String),
}

impl From<ClientError> for LogError {
    fn from(error: ClientError) -> LogError {
        match &error {
            // `PermissionDenied` means that the process has responded, but has not proved the cluster secret.
            ClientError::Io(cause) if cause.kind() != ErrorKind::PermissionDenied => {
                LogError::NoResponse(error)
            }
            ClientError::TimedOut => LogError::NoResponse(error),
            _ => LogError::Refused(error.to_string()),
        }
    }
}

pub(super) async fn respond(member: &Arc<Member>, body: &Bytes) -> Response<Bytes> {
    let Some(LogRequest { after }) = wire::decode(body) else {
        return error(StatusCode::BAD_REQUEST, "the request is malformed");
    };
    let member = Arc::clone(member);
    match spawn::blocking(move || read(&member, after)).await {
        Ok(Ok(log)) => reply(StatusCode::OK, PROTOBUF, log),
        Ok(Err(why)) => error(StatusCode::SERVICE_UNAVAILABLE, &why),
        Err(_) => error(StatusCode::SERVICE_UNAVAILABLE, peer::STOPPING),
    }
}

fn read(member: &Member, after: Option<u64>) -> Result<Bytes, String> {
    let wal = member.replication.log().ok_or(peer::STOPPING)?;
    let revision = member.store().current_revision();
    let committed = member.raft().committed();
    // The last entry that is synced to the WAL.
    let last = member.raft_status().stable;
    let read = |after, bytes| wal.read(after, last, bytes).map_err(|error| error.to_string());
    let found = after.map(Index).filter(|after| *after <= last).map(|after| read(after, BYTES));
    let (term_before, entries) = found.transpose()?.flatten().unzip();
    let settings = &member.config().duties;
    Ok(wire::encode(&Log {
        id: member.id(),
        cluster_id: member.cluster_id(),
        incarnation: member.cluster().lineage.incarnation,
        name: settings.name.clone(),
        replica_url: settings
            .client_urls
            .first()
            .filter(|_| member.replication.is_replica())
            .cloned()
            .unwrap_or_default(),
        // A read after `last` returns no entries, only the term of `last`.
        last_term: read(last, 0)?.map_or(0, |(term, _)| term.0),
        last_index: last.0,
        committed: committed.min(last.0),
        revision,
        term_before: term_before.map(|term| term.0),
        entries: entries.into_iter().flatten().map(|entry| entry.encode().into()).collect(),
    }))
}

/// Requests the log of the process at `url`. Fails if no data arrive for the time `limit`.
pub(crate) async fn request(
    network: &impl Transport,
    url: &str,
    after: Option<Index>,
    limit: Duration,
) -> Result<Log, LogError> {
    let mut post = client::post(
        Route::Log.path(),
        PROTOBUF,
        wire::encode(&LogRequest { after: after.map(|index| index.0) }),
    );
    post.extensions_mut().insert(client::LongestResponse(wire::LONGEST));
    let response = network.send(url, post, Signing::Signed, limit).await?;
    let refusal = match response.status() {
        StatusCode::OK => match wire::decode(response.body()) {
            Some(log) => return Ok(log),
            None => "its response is malformed".to_owned(),
        },
        status => format!("it responds with {status}: {}", String::from_utf8_lossy(response.body()).trim()),
    };
    Err(LogError::Refused(refusal))
}
