//! `--access-log`: who did what to which keys.
//!
//! **Problem.** Somebody asks who has deleted a key, and neither the store nor the log of the server knows.
//!
//! **Idea.** What becomes known of a call is an [`AccessEntry`]. The services of `grpc` know their callers. Keys that go with an
//! expired lease have none, and the leader tells of these. Entries have no values, passwords or tokens. The binary makes lines of them and
//! writes these on a thread of its own, so that no request waits for a disk.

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
    /// What changes something, and what was refused and would have. Also snapshots and wrong passwords.
    #[default]
    Write,
    /// Every call.
    All,
}

/// The access log.
#[derive(Clone)]
pub struct AccessLog {
    /// The entries that are wanted.
    pub level: AccessLevel,
    /// Takes an entry. Never waits.
    pub write: Arc<dyn Fn(&AccessEntry<'_>) + Send + Sync>,
    /// What became of its lines.
    pub counts: Arc<AccessCounts>,
}

/// Lines of the access log.
#[derive(Debug, Default)]
pub struct AccessCounts {
    /// Those that were written.
    pub written: AtomicU64,
    /// Those that were lost, since the disk is full or too slow.
    pub lost: AtomicU64,
    /// When the last one was lost.
    pub last_loss: Mutex<Option<Instant>>,
}

impl fmt::Debug for AccessLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AccessLog {{ level: {:?}, counts: {:?} }}", self.level, self.counts)
    }
}

/// What is known of a call. Texts are empty and numbers 0 where there is nothing to tell.
#[derive(Clone, Copy, Debug, Default)]
pub struct AccessEntry<'a> {
    /// The path of the method, or [`EXPIRED`].
    pub method: &'a str,
    /// From the request to the last answer.
    pub took: Duration,
    /// The client's address; none on a Unix socket.
    pub remote: Option<SocketAddr>,
    /// What the client calls itself.
    pub user_agent: &'a str,
    /// Whom a proxy before this member says that it speaks for.
    pub forwarded_for: &'a str,
    /// The common name in the client's certificate.
    pub common_name: &'a str,
    /// The user, as the member has identified it.
    pub user: &'a str,
    /// What was done to which keys, in this order.
    pub operations: &'a [KeyOperation],
    /// The lease that was granted or ended.
    pub lease: i64,
    /// The revision of the answer, at which a write took effect.
    pub revision: i64,
    /// Anything else that was asked for, as etcd logs it.
    pub request: &'a str,
    /// The name of the gRPC code.
    pub code: &'a str,
    /// The text of the error.
    pub error: &'a str,
}

/// Stands in the place of a method where a lease has expired.
pub const EXPIRED: &str = "lease-expired";

/// The most keys of an expired lease in one entry of the access log.
const EXPIRED_KEYS_PER_ENTRY: usize = 10_000;

impl AccessLog {
    /// Tells which keys an applied entry has deleted, if it ends a lease that nobody has renewed. `data` is the entry's payload.
    pub(crate) fn expired(&self, data: &[u8], applied: &Applied, took: Duration) {
        // Somebody waits for the revocation of a lease by a client, and tells of it.
        if applied.op != Op::LeaseRevoke || applied.id != 0 {
            return;
        }
        let Some((revision, events)) = applied.events.as_ref().filter(|(_, events)| !events.is_empty())
        else {
            return;
        };
        let request = InternalRaftRequest::decode(data).ok().and_then(|request| request.lease_revoke);
        let mut operations = events.iter().map(|event| KeyOperation {
            deleted: 1,
            ..KeyOperation::on(OperationKind::Delete, event.key.clone())
        });
        // In parts, since a lease may have millions of keys.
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
