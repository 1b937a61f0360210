//! The unary calls, and which of them may be repeated.

use api::cairnpb::*;
use api::etcdserverpb::*;
use prost::Message;

/// Whether a request may be repeated if its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// It may be repeated.
    Repeatable,
    /// It must not be repeated: it might be executed twice.
    Once,
}

/// The request of a unary method.
pub trait Question: Message {
    /// The answer's type.
    type Response: Message + Default;
    /// The path of the method.
    const PATH: &'static str;
    /// Whether it may be repeated.
    const POLICY: Policy;
}

macro_rules! calls {
    ($($service:literal { $($method:literal $policy:ident $question:ident -> $answer:ident;)+ })+) => {
        /// The policy for a method. Unknown methods must not be repeated.
        pub fn policy(path: &str) -> Policy {
            match path {
                $($(<$question as Question>::PATH => Policy::$policy,)+)+
                _ => Policy::Once,
            }
        }

        $($(impl Question for $question {
            type Response = $answer;
            const PATH: &'static str = concat!("/", $service, "/", $method);
            const POLICY: Policy = Policy::$policy;
        })+)+
    };
}

calls! {
    "etcdserverpb.KV" {
        "Range" Repeatable RangeRequest -> RangeResponse;
        "Put" Once PutRequest -> PutResponse;
        "DeleteRange" Once DeleteRangeRequest -> DeleteRangeResponse;
        "Txn" Once TxnRequest -> TxnResponse;
        "Compact" Once CompactionRequest -> CompactionResponse;
    }
    "etcdserverpb.Lease" {
        "LeaseGrant" Repeatable LeaseGrantRequest -> LeaseGrantResponse;
        "LeaseRevoke" Repeatable LeaseRevokeRequest -> LeaseRevokeResponse;
        "LeaseTimeToLive" Repeatable LeaseTimeToLiveRequest -> LeaseTimeToLiveResponse;
        "LeaseLeases" Repeatable LeaseLeasesRequest -> LeaseLeasesResponse;
    }
    "etcdserverpb.Cluster" {
        "MemberList" Repeatable MemberListRequest -> MemberListResponse;
        "MemberAdd" Once MemberAddRequest -> MemberAddResponse;
        "MemberRemove" Once MemberRemoveRequest -> MemberRemoveResponse;
        "MemberUpdate" Once MemberUpdateRequest -> MemberUpdateResponse;
        "MemberPromote" Once MemberPromoteRequest -> MemberPromoteResponse;
    }
    "etcdserverpb.Maintenance" {
        "Alarm" Repeatable AlarmRequest -> AlarmResponse;
        "Status" Repeatable StatusRequest -> StatusResponse;
        "Hash" Repeatable HashRequest -> HashResponse;
        "HashKV" Repeatable HashKvRequest -> HashKvResponse;
        "MoveLeader" Repeatable MoveLeaderRequest -> MoveLeaderResponse;
        "Defragment" Once DefragmentRequest -> DefragmentResponse;
        "Downgrade" Once DowngradeRequest -> DowngradeResponse;
    }
    "etcdserverpb.Auth" {
        "AuthEnable" Once AuthEnableRequest -> AuthEnableResponse;
        "AuthDisable" Once AuthDisableRequest -> AuthDisableResponse;
        "AuthStatus" Once AuthStatusRequest -> AuthStatusResponse;
        "Authenticate" Once AuthenticateRequest -> AuthenticateResponse;
        "UserAdd" Once AuthUserAddRequest -> AuthUserAddResponse;
        "UserGet" Repeatable AuthUserGetRequest -> AuthUserGetResponse;
        "UserList" Repeatable AuthUserListRequest -> AuthUserListResponse;
        "UserDelete" Once AuthUserDeleteRequest -> AuthUserDeleteResponse;
        "UserChangePassword" Once AuthUserChangePasswordRequest -> AuthUserChangePasswordResponse;
        "UserGrantRole" Once AuthUserGrantRoleRequest -> AuthUserGrantRoleResponse;
        "UserRevokeRole" Once AuthUserRevokeRoleRequest -> AuthUserRevokeRoleResponse;
        "RoleAdd" Once AuthRoleAddRequest -> AuthRoleAddResponse;
        "RoleGet" Repeatable AuthRoleGetRequest -> AuthRoleGetResponse;
        "RoleList" Repeatable AuthRoleListRequest -> AuthRoleListResponse;
        "RoleDelete" Once AuthRoleDeleteRequest -> AuthRoleDeleteResponse;
        "RoleGrantPermission" Once AuthRoleGrantPermissionRequest -> AuthRoleGrantPermissionResponse;
        "RoleRevokePermission" Once AuthRoleRevokePermissionRequest -> AuthRoleRevokePermissionResponse;
    }
    "cairnpb.Inspect" {
        "Overview" Repeatable OverviewRequest -> OverviewResponse;
        "BackUp" Once BackUpRequest -> BackUpResponse;
        "PromoteReplica" Once PromoteReplicaRequest -> PromoteReplicaResponse;
        "Usage" Repeatable UsageRequest -> UsageResponse;
        "Largest" Repeatable LargestRequest -> UsageResponse;
        "Search" Repeatable SearchRequest -> UsageResponse;
        "Members" Repeatable MembersRequest -> MembersResponse;
        "History" Repeatable HistoryRequest -> HistoryResponse;
        "Moment" Repeatable MomentRequest -> MomentResponse;
        "Log" Repeatable LogRequest -> LogResponse;
        "Locks" Repeatable LocksRequest -> LocksResponse;
        "Top" Repeatable TopRequest -> TopResponse;
    }
}
