//! The permission to create a watcher, and to keep it.

mod rights;

use std::task::{Context, Poll};

use api::etcdserverpb::WatchCreateRequest;
use auth::{Identity, Readable};
use watch::{Frame, Hub, StreamId, WatchRequest};

pub use self::rights::WatchRights;
use crate::{Error, ServiceHost, floors};

/// A watch stream in a shard's hub, which matches events against all watchers of that shard.
pub trait HubStream {
    /// Keeps other threads from changing the hub, until the result is dropped.
    fn lock(&self) -> impl Sized {}

    /// Makes this user the owner of the stream's watchers, which are canceled when the user may no longer
    /// read their keys. Returns the keys that the user may read.
    fn set_user(&self, identity: Identity) -> Readable;

    /// Calls `f` with the hub, the stream's ID and the current revision.
    fn with<T>(&self, f: impl FnOnce(&mut Hub, StreamId, i64) -> T) -> T;

    /// The next response. None once the process stops.
    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Frame>>;
}

/// Creates a watcher if the caller may read its keys, and `reserve` finds memory for all watchers of the
/// stream. Otherwise the stream gets a refusal, whose reason is returned.
pub fn create(
    host: &impl ServiceHost,
    stream: &impl HubStream,
    identity: Result<Identity, auth::Error>,
    request: &WatchCreateRequest,
    reserve: impl FnOnce(usize) -> bool,
) -> Option<String> {
    let user = identity.as_ref().map_or("", Identity::user);
    // For this user, the history below its floor counts as compacted.
    let floor = (request.start_revision > 0).then(|| floors::of_user(host, user)).flatten();
    // kube-apiserver coordinates its compactions through one fixed key. Each tenant has its own copy of that
    // key, so if a tenant's user watches the fixed key, the watch is redirected to the copy.
    let renamed = floors::alias_of_user(host, user, &request.key, &request.range_end)
        .map(|key| WatchCreateRequest { key, ..request.clone() });
    let request = renamed.as_ref().unwrap_or(request);
    // The hub stays locked from the permission check to the creation. A recheck after a change of permissions
    // must not run in between, since it would miss the new watcher.
    let _lock = stream.lock();
    // The hub refuses a negative revision, whatever the permissions.
    let refusal = if request.start_revision < 0 { None } else { permit(stream, identity, request).err() };
    let reason = refusal.map(|refusal| {
        // The reason has the format in which Go prints a gRPC status, as in etcd.
        let (code, text) = Error::from(refusal).client_error();
        format!("rpc error: code = {code:?} desc = {text}")
    });
    let watcher = WatchRequest::from_message(request);
    let reason = reason.or_else(|| {
        let bytes = stream.with(|hub, id, _| hub.watcher_bytes(id)) + watcher.memory();
        (!reserve(bytes)).then(|| api::Error::RequestTooManyRequests.to_string())
    });
    stream.with(|hub, id, revision| match &reason {
        Some(reason) => hub.refuse(id, reason, revision),
        None => hub.create_compacted_to(id, watcher, revision, floor.unwrap_or(-1)),
    });
    reason
}

fn permit(
    stream: &impl HubStream,
    identity: Result<Identity, auth::Error>,
    request: &WatchCreateRequest,
) -> Result<(), auth::Error> {
    let identity = identity?;
    let refusal =
        if identity.is_anonymous() { auth::Error::UserEmpty } else { auth::Error::PermissionDenied };
    // As in etcd, an empty key means the smallest key.
    let key: &[u8] = if request.key.is_empty() { b"\0" } else { &request.key };
    if stream.set_user(identity).covers(key, &request.range_end) { Ok(()) } else { Err(refusal) }
}
