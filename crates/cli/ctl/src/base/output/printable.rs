//! The responses that etcdctl's commands print, in a form that every output format accepts.

use api::etcdserverpb::*;

use crate::base::client::watch::Notice;

/// A response, with the parts of the request that the output needs. Unless a variant has a comment of its
/// own, the field before its response is the ID or the name of the lease, member, role or user.
pub(crate) enum Printable<'a> {
    Get(&'a RangeResponse),
    Put(&'a PutResponse),
    Del(&'a DeleteRangeResponse),
    Txn(&'a TxnResponse),
    Watch(&'a Notice),
    Grant(&'a LeaseGrantResponse),
    Revoke(i64, &'a LeaseRevokeResponse),
    KeepAlive(&'a LeaseKeepAliveResponse),
    /// The flag is true if the lease's keys were requested.
    TimeToLive(&'a LeaseTimeToLiveResponse, bool),
    Leases(&'a LeaseLeasesResponse),
    MemberAdd(&'a MemberAddResponse),
    MemberRemove(u64, &'a MemberRemoveResponse),
    MemberUpdate(u64, &'a MemberUpdateResponse),
    MemberPromote(u64, &'a MemberPromoteResponse),
    MemberList(&'a MemberListResponse),
    Health(&'a [Health]),
    Status(&'a [(String, StatusResponse)]),
    HashKv(&'a [(String, HashKvResponse)]),
    /// Has the IDs of the old and the new leader.
    MoveLeader(u64, u64, &'a MoveLeaderResponse),
    /// Has the name of the action: `validate`, `enable` or `cancel`.
    Downgrade(&'static str, &'a DowngradeResponse),
    Alarm(&'a AlarmResponse),
    RoleAdd(&'a str, &'a AuthRoleAddResponse),
    RoleGet(&'a str, &'a AuthRoleGetResponse),
    RoleDelete(&'a str, &'a AuthRoleDeleteResponse),
    RoleList(&'a AuthRoleListResponse),
    RoleGrant(&'a str, &'a AuthRoleGrantPermissionResponse),
    /// Has the role, the key and the range end.
    RoleRevoke(&'a str, &'a [u8], &'a [u8], &'a AuthRoleRevokePermissionResponse),
    UserAdd(&'a str, &'a AuthUserAddResponse),
    UserGet(&'a str, &'a AuthUserGetResponse),
    UserList(&'a AuthUserListResponse),
    UserPassword(&'a AuthUserChangePasswordResponse),
    /// Has the user and the role.
    UserGrant(&'a str, &'a str, &'a AuthUserGrantRoleResponse),
    /// Has the user and the role.
    UserRevoke(&'a str, &'a str, &'a AuthUserRevokeRoleResponse),
    UserDelete(&'a str, &'a AuthUserDeleteResponse),
    AuthStatus(&'a AuthStatusResponse),
}

/// The health of an endpoint.
pub(crate) struct Health {
    pub(crate) endpoint: String,
    pub(crate) healthy: bool,
    /// The latency of the response; empty without a connection.
    pub(crate) took: String,
    /// What is wrong; empty if the endpoint is healthy.
    pub(crate) error: String,
}
