//! Logs changes of users and roles on each member that applies them, with etcd's lines and fields, and never
//! with a password or a token.

use std::sync::atomic::{AtomicBool, Ordering};

use api::authpb::permission::Type;
use api::etcdserverpb::InternalRaftRequest;
use api::raft_request::Op;
use auth::Auth;
use prost::Message as _;

/// The logger, which remembers whether authentication was enabled, because etcd's line for `AuthEnable` or
/// `AuthDisable` depends on the state before the entry.
pub(crate) struct AuthLog {
    /// True if authentication was enabled after the last change.
    was_enabled: AtomicBool,
}

impl AuthLog {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self { was_enabled: AtomicBool::new(is_enabled) }
    }

    /// Updates the remembered state after a snapshot has replaced the users and roles.
    pub(crate) fn installed(&self, is_enabled: bool) {
        self.was_enabled.store(is_enabled, Ordering::Relaxed);
    }

    /// Logs an entry that was applied successfully.
    pub(crate) fn changed(&self, auth: &Auth, op: Op, data: &[u8]) {
        changed(auth, op, data, self.was_enabled.swap(auth.is_enabled(), Ordering::Relaxed));
    }
}

fn changed(auth: &Auth, op: Op, data: &[u8], was_enabled: bool) {
    match op {
        Op::AuthEnable if was_enabled => {
            tracing::info!("authentication is already enabled; ignored auth enable request");
        }
        Op::AuthEnable => tracing::info!("enabled authentication"),
        Op::AuthDisable if was_enabled => tracing::info!("disabled authentication"),
        _ => {
            if let Ok(request) = InternalRaftRequest::decode(data) {
                user(auth, &request);
                role(&request);
            }
        }
    }
}

/// True if an entry with this operation is logged.
pub(crate) fn concerns(op: Op) -> bool {
    matches!(
        op,
        Op::AuthEnable
            | Op::AuthDisable
            | Op::AuthUserAdd
            | Op::AuthUserDelete
            | Op::AuthUserChangePassword
            | Op::AuthUserGrantRole
            | Op::AuthUserRevokeRole
            | Op::AuthRoleAdd
            | Op::AuthRoleDelete
            | Op::AuthRoleGrantPermission
            | Op::AuthRoleRevokePermission
    )
}

/// Logs the request if it changes a user.
fn user(auth: &Auth, request: &InternalRaftRequest) {
    let roles = |name: &str| auth.read(|store| store.user_roles(name)).unwrap_or_default();
    if let Some(add) = &request.auth_user_add {
        tracing::info!("user-name" = add.name, "added a user");
    } else if let Some(delete) = &request.auth_user_delete {
        tracing::info!("user-name" = delete.name, "deleted a user");
    } else if let Some(change) = &request.auth_user_change_password {
        let roles = roles(&change.name);
        tracing::info!("user-name" = change.name, "user-roles" = ?roles, "changed a password of a user");
    } else if let Some(grant) = &request.auth_user_grant_role {
        tracing::info!(
            "user-name" = grant.user,
            "user-roles" = ?roles(&grant.user),
            "added-role-name" = grant.role,
            "granted a role to a user"
        );
    } else if let Some(revoke) = &request.auth_user_revoke_role {
        let remaining = roles(&revoke.name);
        // The role is already revoked, so the old list is rebuilt by inserting the role at its sorted
        // position.
        let mut before = remaining.clone();
        before.insert(before.partition_point(|role| *role < revoke.role), revoke.role.clone());
        tracing::info!(
            "user-name" = revoke.name,
            "old-user-roles" = ?before,
            "new-user-roles" = ?remaining,
            "revoked-role-name" = revoke.role,
            "revoked a role from a user"
        );
    }
}

/// Logs the request if it changes a role.
fn role(request: &InternalRaftRequest) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if let Some(add) = &request.auth_role_add {
        tracing::info!("role-name" = add.name, "created a role");
    } else if let Some(delete) = &request.auth_role_delete {
        tracing::info!("role-name" = delete.role, "deleted a role");
    } else if let Some(revoke) = &request.auth_role_revoke_permission {
        tracing::info!(
            "role-name" = revoke.role,
            key = text(&revoke.key),
            "range-end" = text(&revoke.range_end),
            "revoked a permission on range"
        );
    } else if let Some(grant) = &request.auth_role_grant_permission {
        let permission = grant.perm.clone().unwrap_or_default();
        // etcd logs the role's name as `user-name` in this line.
        tracing::info!(
            "user-name" = grant.name,
            "permission-name" = Type::try_from(permission.perm_type).map_or("", |kind| kind.as_str_name()),
            key = text(&permission.key),
            "range-end" = text(&permission.range_end),
            "granted/updated a permission to a user"
        );
    }
}
