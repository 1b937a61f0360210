//! Finds the key or range that a request names, for the access log. The KV service and watches are not
//! handled here, because they record their own operations.

use api::Method;
use api::cairnpb::{
    BrowseRequest, ChangeTenantRequest, ClientsRequest, DiffRequest, HistoryRequest, LargestRequest,
    LocksRequest, PermissionsRequest, RenderRequest, SearchRequest, TopRequest, UsageRequest,
};
use api::etcdserverpb::{AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest};
use api::key_range::prefix_end;
use api::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use api::v3lockpb::{LockRequest, UnlockRequest};
use bytes::Bytes;
use prost::Message;
use service::operations::{KeyOperation, OperationKind};

/// A `LogRequest` without its filter, whose lists can take much memory when they are decoded.
#[derive(Message)]
struct LogRange {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
}

/// The function that finds the keys in an encoded request of this method, if it has any.
pub(crate) fn finder(method: Method) -> Option<fn(Bytes) -> Option<KeyOperation>> {
    macro_rules! finders {
        ($($method:pat => $kind:ident, |$request:ident: $type:ty| $range:expr;)+) => {
            match method {
                $($method => Some(|encoded| {
                    let $request = <$type>::decode(encoded).ok()?;
                    let (key, range_end) = $range;
                    Some(KeyOperation::on_range(OperationKind::$kind, key, range_end))
                }),)+
                _ => None,
            }
        };
    }
    // Each row has a method, the kind of its operation, and its key and range end. `Range` is a read of these
    // keys. `Named` means that the request only refers to them, as the grant of a permission does.
    finders! {
        Method::Usage => Range, |request: UsageRequest| prefix(request.prefix);
        Method::Largest => Range, |request: LargestRequest| prefix(request.prefix);
        Method::Search => Range, |request: SearchRequest| prefix(request.prefix);
        Method::Browse => Range, |request: BrowseRequest| prefix(request.prefix);
        Method::Locks => Range, |request: LocksRequest| prefix(request.prefix);
        Method::Clients => Named, |request: ClientsRequest| prefix(request.prefix);
        Method::Top => Named, |request: TopRequest| prefix(request.prefix);
        Method::Render => Range, |request: RenderRequest| one(request.key);
        Method::History => Range, |request: HistoryRequest| one(request.key);
        Method::Diff => Range, |request: DiffRequest| (request.key, request.range_end);
        Method::Log => Range, |request: LogRange| match request.key.is_empty() {
            true => prefix(request.key),
            false => (request.key, request.range_end),
        };
        Method::Leader => Range, |request: LeaderRequest| queue(&request.name);
        Method::Observe => Watch, |request: LeaderRequest| queue(&request.name);
        Method::Lock => Named, |request: LockRequest| queue(&request.name);
        Method::Campaign => Named, |request: CampaignRequest| queue(&request.name);
        Method::Unlock => Named, |request: UnlockRequest| one(request.key);
        Method::Proclaim => Named, |request: ProclaimRequest| one(request.leader?.key);
        Method::Resign => Named, |request: ResignRequest| one(request.leader?.key);
        Method::Permissions => Named, |request: PermissionsRequest| prefix(request.prefix);
        Method::ChangeTenant => Named, |request: ChangeTenantRequest| prefix(request.prefix?);
        Method::RoleGrantPermission => Named, |request: AuthRoleGrantPermissionRequest| {
            request.perm.map(|perm| (perm.key, perm.range_end))?
        };
        Method::RoleRevokePermission => Named, |request: AuthRoleRevokePermissionRequest| {
            (request.key, request.range_end)
        };
    }
}

/// The range of a single key.
fn one(key: Bytes) -> (Bytes, Bytes) {
    (key, Bytes::new())
}

/// The range of the keys with a prefix. The empty prefix begins at the smallest key, as in a range request
/// for all keys.
fn prefix(prefix: Bytes) -> (Bytes, Bytes) {
    let end = prefix_end(&prefix);
    (if prefix.is_empty() { Bytes::from_static(b"\0") } else { prefix }, end)
}

/// The range of the keys below `name/`, which form the queue of the clients that hold or wait for a lock or
/// an election.
fn queue(name: &[u8]) -> (Bytes, Bytes) {
    prefix([name, b"/"].concat().into())
}
