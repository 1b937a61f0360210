//! `--access-log`: who did what to which keys.
//!
//! **Problem.** An operator needs to know who has deleted a key, and neither the store nor the server log
//! records that.
//!
//! **Idea.** Each RPC produces an [`AccessEntry`], which `grpc` fills in with the caller. Keys that are
//! deleted by the expiry of a lease have no caller, so the leader logs these deletions. Entries contain no
//! values, passwords or tokens. The binary formats the entries and writes them on a thread of its own, so
//! that no request waits for a disk.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use api::etcdserverpb::InternalRaftRequest;
use api::raft_request::Op;
use apply::Applied;
use parking_lot::Mutex;
use prost::Message as _;
use serde::Deserialize;
use service::operations::{KeyOperation, OperationKind};

/// `--access-log-level`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessLevel {
    /// Logs writes, including refused ones, and also snapshots and wrong passwords.
    #[default]
    Write,
    /// Logs every RPC.
    All,
}

/// The access log.
#[derive(Clone)]
pub struct AccessLog {
    /// Which RPCs are logged.
    pub level: AccessLevel,
    /// Queues an entry for writing, without blocking.
    pub write: Arc<dyn Fn(&AccessEntry<'_>) + Send + Sync>,
    /// How many lines were written or lost.
    pub counts: Arc<AccessCounts>,
}

/// Counters of the lines of the access log.
#[derive(Debug, Default)]
pub struct AccessCounts {
    /// The lines that were written.
    pub written: AtomicU64,
    /// The lines that were lost, because the disk is full or too slow.
    pub lost: AtomicU64,
    /// When a line was last lost.
    pub last_loss: Mutex<Option<Instant>>,
}

impl fmt::Debug for AccessLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AccessLog {{ level: {:?}, counts: {:?} }}", self.level, self.counts)
    }
}

/// The record of one RPC. A field that does not apply is empty or 0.
#[derive(Clone, Copy, Debug, Default)]
pub struct AccessEntry<'a> {
    /// The path of the method, or [`EXPIRED`].
    pub method: &'a str,
    /// The time from the request to the last response.
    pub took: Duration,
    /// The client's address; none on a Unix socket.
    pub remote: Option<SocketAddr>,
    /// The client's `user-agent` header.
    pub user_agent: &'a str,
    /// The original client, according to a proxy in front of this member.
    pub forwarded_for: &'a str,
    /// The common name in the client's certificate.
    pub common_name: &'a str,
    /// The user, as the member has identified it.
    pub user: &'a str,
    /// What was done to which keys, in this order.
    pub operations: &'a [KeyOperation],
    /// The lease that was granted or revoked, or that has expired.
    pub lease: i64,
    /// The revision in the response. For a write, it is the revision at which the write took effect.
    pub revision: i64,
    /// The other arguments of the request, in the form in which etcd logs them.
    pub request: &'a str,
    /// The name of the gRPC code.
    pub code: &'a str,
    /// The text of the error.
    pub error: &'a str,
}

/// The `method` of an entry that records the expiry of a lease.
pub const EXPIRED: &str = "lease-expired";

/// The most keys of an expired lease in one entry of the access log.
const EXPIRED_KEYS_PER_ENTRY: usize = 10_000;

impl AccessLog {
    /// Logs the keys that an applied Raft entry has deleted, if that Raft entry revokes an expired lease.
    /// `data` is the Raft entry's payload.
    pub(crate) fn expired(&self, data: &[u8], applied: &Applied, took: Duration) {
        // An expiry has the request ID 0. A revocation with another ID comes from a client, and is logged by
        // that client's RPC.
        if applied.op != Op::LeaseRevoke || applied.id != 0 {
            return;
        }
        // Each event is the deletion of one key. A lease without keys is not logged.
        let Some((revision, events)) = applied.events.as_ref().filter(|(_, events)| !events.is_empty())
        else {
            return;
        };
        let request = InternalRaftRequest::decode(data).ok().and_then(|request| request.lease_revoke);
        let mut operations = events.iter().map(|event| KeyOperation {
            deleted: 1,
            ..KeyOperation::on(OperationKind::Delete, event.key.clone())
        });
        // A lease may have millions of keys, so they are split over several entries of the access log.
        for _ in 0..events.len().div_ceil(EXPIRED_KEYS_PER_ENTRY) {
            (self.write)(&AccessEntry {
                method: EXPIRED,
                took,
                operations: &operations.by_ref().take(EXPIRED_KEYS_PER_ENTRY).collect::<Vec<_>>(),
                lease: request.map_or(0, |revoke| revoke.id),
                revision: *revision,
                code: "OK",
                ..AccessEntry::default()
            });
        }
    }
}
