//! Reads and writes the user and the role of a tenant.

use api::authpb::permission::Type;
use api::authpb::{Permission, UserAddOptions};
use api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};
use api::key_range::prefix_end;
use apply::tenancy::Tenant;

use super::plan::{Access, Change, Step, move_record, on_prefix, role};
use crate::base::client::Error;
use crate::base::{human, shell};
use crate::connection::cluster::Cluster;

/// Reads the state of the tenant's role and user, on which the plan of a change depends.
pub(super) async fn read(cluster: &Cluster, change: &Change) -> Result<Access, Error> {
    if change.after.user.is_empty() && !change.sets_user() {
        return Ok(Access::default());
    }
    // A *move* is a change of the tenant's prefix. Its *record* is a role that exists only while the move is
    // unfinished, and has the permissions for the new prefix. `move_record` returns that role's name.
    let record = permissions(cluster, move_record(&change.after.name)).await?;
    let role = role(&change.after.name);
    let user = &change.after.user;
    let users = cluster.send(AuthUserListRequest {}).await?.users;
    let mut access = Access { has_user: users.contains(user), record, ..Access::default() };
    access.role = permissions(cluster, role.clone()).await?;
    if access.role.is_none() {
        return Ok(access);
    }
    // The users that matter are the tenant's user, and those from whom this change takes the role away.
    for name in users.into_iter().filter(|name| name == user || change.replaces(name)) {
        if cluster.send(AuthUserGetRequest { name: name.clone() }).await?.roles.contains(&role) {
            access.holders.push(name);
        }
    }
    Ok(access)
}

/// Reads the permissions of a role. Returns `None` if the role does not exist.
async fn permissions(cluster: &Cluster, role: String) -> Result<Option<Vec<Permission>>, Error> {
    match cluster.send(AuthRoleGetRequest { role }).await {
        Err(error) if error.is(api::Error::RoleNotFound) => Ok(None),
        found => Ok(Some(found?.perm)),
    }
}

/// Performs a step that changes a user or a role. Returns a message for the operator, if there is one.
pub(super) async fn write(cluster: &Cluster, tenant: &Tenant, step: Step) -> Result<Option<String>, Error> {
    let role = role(&tenant.name);
    let user = tenant.user.clone();
    let name = human::one_line(&tenant.user);
    // The name of the role that records an unfinished change of the tenant's prefix.
    let record = move_record(&tenant.name);
    let written = match step {
        // The caller saves the tenant itself.
        Step::Save(_) => Ok(None),
        Step::RevokeRole(name) => {
            let note = format!("Revoked role {role} from user {}.", human::one_line(&name));
            cluster.send(AuthUserRevokeRoleRequest { name, role }).await.map(|_| Some(note))
        }
        Step::AddRole => cluster.send(AuthRoleAddRequest { name: role }).await.map(|_| None),
        Step::Revoke(revoked) => {
            let note = format!("Revoked the permission {} from role {role}.", shown(&revoked));
            let Permission { key, range_end, .. } = revoked;
            cluster.send(AuthRoleRevokePermissionRequest { role, key, range_end }).await.map(|_| Some(note))
        }
        Step::Grant(perm) => {
            cluster.send(AuthRoleGrantPermissionRequest { name: role, perm: Some(perm) }).await.map(|_| None)
        }
        Step::AddUser => {
            let note =
                format!("Added user {name}. It can only log in with a client certificate for CN={name}.");
            let options = Some(UserAddOptions { no_password: true });
            cluster
                .send(AuthUserAddRequest { name: user, options, ..Default::default() })
                .await
                .map(|_| Some(note))
        }
        Step::GrantRole => cluster.send(AuthUserGrantRoleRequest { user, role }).await.map(|_| None),
        Step::AddRecord => cluster.send(AuthRoleAddRequest { name: record }).await.map(|_| None),
        Step::Record(perm) => cluster
            .send(AuthRoleGrantPermissionRequest { name: record, perm: Some(perm) })
            .await
            .map(|_| None),
        Step::DeleteRecord => cluster.send(AuthRoleDeleteRequest { role: record }).await.map(|_| None),
    };
    match written {
        // Revoking what is already revoked counts as a success, because a request may be sent twice, and a
        // role may list a range twice.
        Err(error) if error.is(api::Error::RoleNotGranted) || error.is(api::Error::PermissionNotGranted) => {
            Ok(None)
        }
        written => written,
    }
}

/// Prints what the tenant's user still needs to access the prefix. If the user has that access and
/// `has_changed` is true, prints a confirmation instead.
pub(super) async fn report(cluster: &Cluster, change: &Change, has_changed: bool) -> Result<(), Error> {
    let tenant = &change.after;
    if tenant.user.is_empty() {
        return Ok(());
    }
    let access = read(cluster, change).await?;
    let shown = human::one_line(&tenant.user);
    let role = role(&tenant.name);
    if !access.has_user {
        eprintln!(
            "The tenant's user {shown} does not exist. To add the user, run the command again with --user; \
             client certificates that were issued for that name then work again."
        );
        return Ok(());
    }
    if !access.holders.contains(&tenant.user) {
        eprintln!("User {shown} lacks role {role}. To grant the role, run the command again with --user.");
        return Ok(());
    }
    let prefix = human::key(&tenant.prefix);
    if on_prefix(&access.role.unwrap_or_default(), &tenant.prefix) != Some(Type::Readwrite) {
        let grant =
            format!("cairn role grant-permission {role} readwrite {} --prefix", shell::word(&tenant.prefix));
        eprintln!(
            "User {shown} has role {role}, which lacks the permission readwrite for {prefix}. `{grant}` grants it."
        );
    } else if has_changed {
        eprintln!("User {shown} has role {role}, which reads and writes {prefix}.");
    }
    if !cluster.send(AuthStatusRequest {}).await?.enabled {
        eprintln!("Authentication is off, so user {shown} has no effect until `cairn auth enable`.");
    }
    Ok(())
}

/// A permission as the arguments of `role grant-permission`.
fn shown(permission: &Permission) -> String {
    let kind = permission.perm_type().as_str_name().to_lowercase();
    let key = shell::word(&permission.key);
    match &permission.range_end[..] {
        [] => format!("`{kind} {key}`"),
        [0] => format!("`{kind} {key} --from-key`"),
        end if end == prefix_end(&permission.key) => format!("`{kind} {key} --prefix`"),
        end => format!("`{kind} {key} {}`", shell::word(end)),
    }
}
