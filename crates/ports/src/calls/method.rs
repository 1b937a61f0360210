//! The methods of the API, and what is counted of each.

use std::error::Error as _;
use std::time::Duration;

use http::HeaderMap;
use prometheus::{Histogram, IntCounter, IntCounterVec};
use tonic::{Code, Status};

/// All methods, each with the middleware's name of its kind.
pub const METHODS: &[(&str, &str, &str)] = &[
    ("etcdserverpb.KV", "Range", "unary"),
    ("etcdserverpb.KV", "RangeStream", "server_stream"),
    ("etcdserverpb.KV", "Put", "unary"),
    ("etcdserverpb.KV", "DeleteRange", "unary"),
    ("etcdserverpb.KV", "Txn", "unary"),
    ("etcdserverpb.KV", "Compact", "unary"),
    ("etcdserverpb.Watch", "Watch", "bidi_stream"),
    ("etcdserverpb.Lease", "LeaseGrant", "unary"),
    ("etcdserverpb.Lease", "LeaseRevoke", "unary"),
    ("etcdserverpb.Lease", "LeaseKeepAlive", "bidi_stream"),
    ("etcdserverpb.Lease", "LeaseTimeToLive", "unary"),
    ("etcdserverpb.Lease", "LeaseLeases", "unary"),
    ("etcdserverpb.Cluster", "MemberAdd", "unary"),
    ("etcdserverpb.Cluster", "MemberRemove", "unary"),
    ("etcdserverpb.Cluster", "MemberUpdate", "unary"),
    ("etcdserverpb.Cluster", "MemberList", "unary"),
    ("etcdserverpb.Cluster", "MemberPromote", "unary"),
    ("etcdserverpb.Maintenance", "Alarm", "unary"),
    ("etcdserverpb.Maintenance", "Status", "unary"),
    ("etcdserverpb.Maintenance", "Defragment", "unary"),
    ("etcdserverpb.Maintenance", "Hash", "unary"),
    ("etcdserverpb.Maintenance", "HashKV", "unary"),
    ("etcdserverpb.Maintenance", "Snapshot", "server_stream"),
    ("etcdserverpb.Maintenance", "MoveLeader", "unary"),
    ("etcdserverpb.Maintenance", "Downgrade", "unary"),
    ("v3lockpb.Lock", "Lock", "unary"),
    ("v3lockpb.Lock", "Unlock", "unary"),
    ("v3electionpb.Election", "Campaign", "unary"),
    ("v3electionpb.Election", "Proclaim", "unary"),
    ("v3electionpb.Election", "Leader", "unary"),
    ("v3electionpb.Election", "Observe", "server_stream"),
    ("v3electionpb.Election", "Resign", "unary"),
    ("etcdserverpb.Auth", "AuthEnable", "unary"),
    ("etcdserverpb.Auth", "AuthDisable", "unary"),
    ("etcdserverpb.Auth", "AuthStatus", "unary"),
    ("etcdserverpb.Auth", "Authenticate", "unary"),
    ("etcdserverpb.Auth", "UserAdd", "unary"),
    ("etcdserverpb.Auth", "UserGet", "unary"),
    ("etcdserverpb.Auth", "UserList", "unary"),
    ("etcdserverpb.Auth", "UserDelete", "unary"),
    ("etcdserverpb.Auth", "UserChangePassword", "unary"),
    ("etcdserverpb.Auth", "UserGrantRole", "unary"),
    ("etcdserverpb.Auth", "UserRevokeRole", "unary"),
    ("etcdserverpb.Auth", "RoleAdd", "unary"),
    ("etcdserverpb.Auth", "RoleGet", "unary"),
    ("etcdserverpb.Auth", "RoleList", "unary"),
    ("etcdserverpb.Auth", "RoleDelete", "unary"),
    ("etcdserverpb.Auth", "RoleGrantPermission", "unary"),
    ("etcdserverpb.Auth", "RoleRevokePermission", "unary"),
    ("cairnpb.Inspect", "Overview", "unary"),
    ("cairnpb.Inspect", "BackUp", "unary"),
    ("cairnpb.Inspect", "Usage", "unary"),
    ("cairnpb.Inspect", "Largest", "unary"),
    ("cairnpb.Inspect", "Search", "unary"),
    ("cairnpb.Inspect", "Members", "unary"),
    ("cairnpb.Inspect", "Render", "unary"),
    ("cairnpb.Inspect", "History", "unary"),
    ("cairnpb.Inspect", "Moment", "unary"),
    ("cairnpb.Inspect", "Diff", "server_stream"),
    ("cairnpb.Inspect", "Log", "unary"),
    ("cairnpb.Inspect", "Locks", "unary"),
    ("cairnpb.Inspect", "Top", "unary"),
    ("cairnpb.Inspect", "Curves", "unary"),
    ("grpc.health.v1.Health", "Check", "unary"),
    ("grpc.health.v1.Health", "List", "unary"),
    ("grpc.health.v1.Health", "Watch", "server_stream"),
];

/// The names of the gRPC codes, by number.
pub(super) const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The name of a code in metrics and logs.
pub fn code_name(code: Code) -> &'static str {
    CODES[code as usize]
}

/// The counters of a method.
pub(super) struct Method {
    /// Its place in [`METHODS`].
    pub(super) number: usize,
    pub(super) labels: [&'static str; 3],
    pub(super) started: IntCounter,
    /// By code, in the order of their numbers.
    pub(super) handled: [IntCounter; CODES.len()],
    pub(super) messages: Messages,
    /// With `--metrics extensive` only.
    pub(super) handling: Option<Histogram>,
}

impl Method {
    /// Counts a finished call and its duration.
    pub(super) fn handled(&self, code: Code, took: Duration) {
        self.handled[code as usize].inc();
        if let Some(handling) = &self.handling {
            handling.observe(took.as_secs_f64());
        }
    }

    /// Whether it takes one request and returns a stream.
    pub(super) fn streams_answers_only(&self) -> bool {
        self.labels[2] == "server_stream"
    }
}

/// The code in headers or trailers; a missing one means success.
pub fn code_in(headers: &HeaderMap) -> Code {
    headers.get(Status::GRPC_STATUS).map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()))
}

/// The counters of a method's messages, which streams count themselves.
#[derive(Clone)]
pub struct Messages {
    /// From clients.
    pub received: IntCounter,
    /// To clients.
    pub sent: IntCounter,
    /// By direction and kind of stream. A failure to send always means that the client has gone, which etcd does not
    /// count either.
    pub(super) failures: IntCounterVec,
}

impl Messages {
    /// Counts a message that could not be received on a stream of this kind (etcd's name), and warns of it; but not if the
    /// client has canceled the call or has gone.
    pub fn failed_to_receive(&self, stream: &'static str, error: &Status) {
        let is_over = matches!(error.code(), Code::Cancelled | Code::DeadlineExceeded);
        // An error of the connection has a source.
        if is_over || error.source().is_some() {
            return;
        }
        tracing::warn!(%error, "failed to receive {stream} request from gRPC stream");
        self.failures.with_label_values(&["receive", stream]).inc();
    }
}
