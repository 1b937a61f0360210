//! Decodes the commands in log entries.
//!
//! All members must apply an entry in the same way. So a member must not skip or reject an entry that its
//! version cannot read, while others may apply it. Instead it stops with a description of the entry (etcd
//! panics in that case). This does not happen in a cluster with a supported version, because later versions
//! propose new commands only when all members support them. Unknown fields of known requests are ignored, as
//! in etcd.

use std::sync::Arc;

use api::cairnpb::state_change::TenancyChange;
use api::cairnpb::{ChangeFence, FenceAction, LogExtension, StateChange};
use api::etcdserverpb::{
    AlarmRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest, CompactionRequest, DeleteRangeRequest, InternalAuthenticateRequest,
    InternalRaftRequest, LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, TxnRequest,
};
use api::limits::NAME_BYTES;
use api::membershippb::{ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest};
use api::raft_request::{self, Op};
use auth::Caller;
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{self, DecodeContext};

use crate::member::from_json;
use crate::{backups, cluster, v2};

/// One command. In etcd's `InternalRaftRequest` it is one of many optional fields.
#[derive(Debug)]
pub(crate) enum Command {
    Range(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compaction(CompactionRequest),
    LeaseGrant(LeaseGrantRequest),
    LeaseRevoke(LeaseRevokeRequest),
    LeaseCheckpoint(LeaseCheckpointRequest),
    Alarm(AlarmRequest),
    ClusterVersionSet(ClusterVersionSetRequest),
    ClusterMemberAttrSet(ClusterMemberAttrSetRequest),
    DowngradeInfoSet(DowngradeInfoSetRequest),
    /// Sets the cluster's incarnation, if the current one is `replaces`.
    SetIncarnation {
        incarnation: u64,
        replaces: u64,
    },
    /// Raises or lifts the fence, or hands over to a replica.
    ChangeFence(ChangeFence),
    Tenancy(TenancyChange),
    /// Changes the record of where the backups are and how they are protected.
    Backups(backups::Change),
    /// Does nothing; etcd's own tests write it.
    DowngradeVersionTest,
    /// A command of etcd's that is not supported, with its name.
    Unsupported(&'static str),
    Authentication(Authentication),
}

/// A command about users, roles and authentication.
#[derive(Debug)]
pub(crate) enum Authentication {
    Authenticate(InternalAuthenticateRequest),
    Enable,
    Disable,
    Status,
    UserAdd(AuthUserAddRequest),
    UserDelete(AuthUserDeleteRequest),
    UserChangePassword(AuthUserChangePasswordRequest),
    UserGrantRole(AuthUserGrantRoleRequest),
    UserGet(AuthUserGetRequest),
    UserRevokeRole(AuthUserRevokeRoleRequest),
    RoleAdd(AuthRoleAddRequest),
    RoleGrantPermission(AuthRoleGrantPermissionRequest),
    RoleGet(AuthRoleGetRequest),
    RoleRevokePermission(AuthRoleRevokePermissionRequest),
    RoleDelete(AuthRoleDeleteRequest),
    UserList,
    RoleList,
}

// A snapshot in etcd's format has the names of users and roles as bolt keys, so the two limits must agree.
const _: () = assert!(NAME_BYTES == bolt::MAX_KEY);

impl Command {
    /// Checks that members running etcd can store the result of the command.
    ///
    /// # Errors
    /// The name of a new user or role is too long for etcd's database.
    pub(crate) fn fits_etcd(&self) -> Result<(), String> {
        let name = match self {
            Self::Authentication(Authentication::UserAdd(request)) => &request.name,
            Self::Authentication(Authentication::RoleAdd(request)) => &request.name,
            _ => return Ok(()),
        };
        // A name that is not UTF-8 is held in escaped form. etcd stores its original bytes.
        match api::raw_text::unescape(name).len() {
            ..=NAME_BYTES => Ok(()),
            length => Err(format!("a user or role name of {length} bytes (the limit is {NAME_BYTES})")),
        }
    }

    /// Whether a fenced cluster refuses the command. It refuses changes of keys, leases, tenants and users,
    /// which the promoted replica would miss. It also refuses a downgrade, which would admit older members
    /// that ignore the fence.
    pub(crate) fn is_stopped_by_fence(&self) -> bool {
        use Authentication as A;
        match self {
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Compaction(_)
            | Self::Tenancy(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_) => true,
            Self::DowngradeInfoSet(request) => request.enabled,
            Self::Authentication(command) => !matches!(
                command,
                A::Authenticate(_) | A::Status | A::UserGet(_) | A::RoleGet(_) | A::UserList | A::RoleList
            ),
            Self::Range(_)
            | Self::LeaseCheckpoint(_)
            | Self::Alarm(_)
            | Self::ClusterVersionSet(_)
            | Self::ClusterMemberAttrSet(_)
            | Self::SetIncarnation { .. }
            | Self::ChangeFence(_)
            | Self::Backups(_)
            | Self::DowngradeVersionTest
            | Self::Unsupported(_) => false,
        }
    }

    /// The command's label in etcd's metrics. etcd has no label for `AuthStatus`, which counts as unknown.
    /// Cairn's own commands get one of etcd's labels too.
    pub(crate) fn op(&self) -> Op {
        match self {
            Self::Range(_) => Op::Range,
            Self::Put(_) => Op::Put,
            Self::DeleteRange(_) => Op::DeleteRange,
            Self::Txn(_) => Op::Txn,
            Self::Compaction(_) | Self::Tenancy(_) => Op::Compaction,
            Self::LeaseGrant(_) => Op::LeaseGrant,
            Self::LeaseRevoke(_) => Op::LeaseRevoke,
            Self::LeaseCheckpoint(_) | Self::SetIncarnation { .. } | Self::Backups(_) => Op::LeaseCheckpoint,
            Self::Alarm(_) => Op::Alarm,
            Self::ClusterVersionSet(_) => Op::ClusterVersionSet,
            Self::ClusterMemberAttrSet(_) => Op::ClusterMemberAttrSet,
            Self::DowngradeInfoSet(_) => Op::DowngradeInfoSet,
            Self::DowngradeVersionTest => Op::DowngradeVersionTest,
            Self::Unsupported(_) | Self::ChangeFence(_) => Op::Unknown,
            Self::Authentication(command) => match command {
                Authentication::Authenticate(_) => Op::Authenticate,
                Authentication::Enable => Op::AuthEnable,
                Authentication::Disable => Op::AuthDisable,
                Authentication::Status => Op::Unknown,
                Authentication::UserAdd(_) => Op::AuthUserAdd,
                Authentication::UserDelete(_) => Op::AuthUserDelete,
                Authentication::UserChangePassword(_) => Op::AuthUserChangePassword,
                Authentication::UserGrantRole(_) => Op::AuthUserGrantRole,
                Authentication::UserGet(_) => Op::AuthUserGet,
                Authentication::UserRevokeRole(_) => Op::AuthUserRevokeRole,
                Authentication::RoleAdd(_) => Op::AuthRoleAdd,
                Authentication::RoleGrantPermission(_) => Op::AuthRoleGrantPermission,
                Authentication::RoleGet(_) => Op::AuthRoleGet,
                Authentication::RoleRevokePermission(_) => Op::AuthRoleRevokePermission,
                Authentication::RoleDelete(_) => Op::AuthRoleDelete,
                Authentication::UserList => Op::AuthUserList,
                Authentication::RoleList => Op::AuthRoleList,
            },
        }
    }
}

/// The decoded contents of an entry.
pub(crate) struct Request {
    /// The id by which the proposer finds the waiting request; zero if none waits.
    pub(crate) id: u64,
    /// The user who sent the request.
    pub(crate) caller: Caller,
    pub(crate) command: Command,
}

/// Decodes an entry's payload. Keys and values share the entry's bytes and must be copied to be stored.
///
/// # Errors
/// A description of what this version does not support.
pub(crate) fn read(data: &Arc<[u8]>) -> Result<Request, String> {
    let without_caller = |id, command| Request { id, caller: Caller::default(), command };
    // An entry may also be a plain request of etcd's v2 API, without an `InternalRaftRequest` around it. Such
    // an entry always fails to decode here, because the string in its second field is not a valid message. No
    // client waits for a v2 request, so its id is 0.
    let Ok(mut request) = raft_request::decode(Bytes::from_owner(Arc::clone(data))) else {
        return match v2::decode_plain(data) {
            Some(request) => Ok(without_caller(0, v2::command(&request)?)),
            None => Err("data that cannot be decoded as a request".to_owned()),
        };
    };
    if let Some(request) = &request.v2 {
        return Ok(without_caller(0, v2::command(request)?));
    }
    let header = request.header.take().unwrap_or_default();
    let id = if request.id == 0 { header.id } else { request.id };
    let caller = Caller { user: header.username, revision: header.auth_revision };
    let command = match first_command(request) {
        // Most of Cairn's own commands accompany an empty lease checkpoint, which etcd applies without
        // effect.
        Some(Command::LeaseCheckpoint(empty)) if empty.checkpoints.is_empty() => {
            extension(data).unwrap_or(Command::LeaseCheckpoint(empty))
        }
        command => command.or_else(|| extension(data)).ok_or_else(|| unknown(data))?,
    };
    if let Command::ClusterVersionSet(set) = &command {
        cluster::check_version(&set.ver)?;
    }
    Ok(Request { id, caller, command })
}

/// Decodes one of Cairn's own commands, which are protobuf fields that etcd does not define. `None` if `data`
/// has no such command.
fn extension(data: &[u8]) -> Option<Command> {
    let LogExtension { state, fence } = LogExtension::decode(data).ok()?;
    if let Some(change) = fence.filter(|change| FenceAction::try_from(change.action).is_ok()) {
        return Some(Command::ChangeFence(change));
    }
    match state? {
        StateChange { backups, .. } if !backups.is_empty() => from_json(&backups).map(Command::Backups),
        // 0 is no valid incarnation, and means that the field is not set.
        StateChange { incarnation: 0, tenancy_change, .. } => tenancy_change.map(Command::Tenancy),
        StateChange { incarnation, replaces, .. } => Some(Command::SetIncarnation { incarnation, replaces }),
    }
}

/// The command in a request. If several fields are set, the first in etcd's order counts.
fn first_command(request: InternalRaftRequest) -> Option<Command> {
    /// Returns from the enclosing function with the command of the first listed field that is set.
    macro_rules! first {
            ($($field:ident => $command:expr,)+) => {
                $(if let Some(field) = request.$field { return Some($command(field)); })+
            };
        }
    first! {
        cluster_version_set => Command::ClusterVersionSet,
        cluster_member_attr_set => Command::ClusterMemberAttrSet,
        downgrade_info_set => Command::DowngradeInfoSet,
        downgrade_version_test => |_| Command::DowngradeVersionTest,
        range => Command::Range,
        put => Command::Put,
        delete_range => Command::DeleteRange,
        txn => Command::Txn,
        compaction => Command::Compaction,
        lease_grant => Command::LeaseGrant,
        lease_revoke => Command::LeaseRevoke,
        lease_checkpoint => Command::LeaseCheckpoint,
        alarm => Command::Alarm,
    }
    first! {
        authenticate => of(Authentication::Authenticate),
        auth_enable => |_| Command::Authentication(Authentication::Enable),
        auth_disable => |_| Command::Authentication(Authentication::Disable),
        auth_status => |_| Command::Authentication(Authentication::Status),
        auth_user_add => of(Authentication::UserAdd),
        auth_user_delete => of(Authentication::UserDelete),
        auth_user_change_password => of(Authentication::UserChangePassword),
        auth_user_grant_role => of(Authentication::UserGrantRole),
        auth_user_get => of(Authentication::UserGet),
        auth_user_revoke_role => of(Authentication::UserRevokeRole),
        auth_role_add => of(Authentication::RoleAdd),
        auth_role_grant_permission => of(Authentication::RoleGrantPermission),
        auth_role_get => of(Authentication::RoleGet),
        auth_role_revoke_permission => of(Authentication::RoleRevokePermission),
        auth_role_delete => of(Authentication::RoleDelete),
        auth_user_list => |_| Command::Authentication(Authentication::UserList),
        auth_role_list => |_| Command::Authentication(Authentication::RoleList),
    }
    None
}

/// Turns a constructor of [`Authentication`] into a constructor of [`Command`].
fn of<T>(kind: impl Fn(T) -> Authentication) -> impl Fn(T) -> Command {
    move |request| Command::Authentication(kind(request))
}

/// Describes a request without a known command.
fn unknown(data: &[u8]) -> String {
    let numbers: Vec<String> =
        fields(data).filter(|field| !NON_COMMAND_FIELDS.contains(field)).map(|n| n.to_string()).collect();
    match numbers.as_slice() {
        [] => "an empty request".to_owned(),
        numbers => format!("a request of an unknown type (protobuf field {})", numbers.join(", ")),
    }
}

/// The fields of a request that are not commands: id and header.
const NON_COMMAND_FIELDS: [u32; 2] = [1, 100];

/// The field numbers in a valid protobuf message.
fn fields(mut data: &[u8]) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let (field, wire) = encoding::decode_key(&mut data).ok()?;
        encoding::skip_field(wire, field, &mut data, DecodeContext::default()).ok()?;
        Some(field)
    })
}
