//! The user and the role of a tenant.
//!
//! Each change of users or roles fails the requests in flight with an old auth revision. So only what differs is changed.

use api::authpb::permission::Type;
use api::authpb::{Permission, UserAddOptions};
use api::cairnpb::Tenant;
use api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
    AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};
use api::key_range::prefix_end;
use api::tenants::compaction_counter;
use bytes::Bytes;

use crate::base::client::Error;
use crate::base::failure::{ERROR, Failure};
use crate::base::{sheet, shell};
use crate::connection::cluster::Cluster;
use crate::connection::link::reason;

/// The name of a tenant's role.
pub(super) fn role(tenant: &str) -> String {
    format!("tenant-{tenant}")
}

/// The users that have the role of a new tenant, from a removed one with the same name.
pub(super) async fn left_with_role(cluster: &Cluster, tenant: &Tenant) -> Result<Vec<String>, Error> {
    let (role, mut found) = (role(&tenant.name), Vec::new());
    if !tenant.user.is_empty() && cluster.ask(AuthRoleListRequest {}).await?.roles.contains(&role) {
        for name in cluster.ask(AuthUserListRequest {}).await?.users {
            if cluster.ask(AuthUserGetRequest { name: name.clone() }).await?.roles.contains(&role) {
                found.push(name);
            }
        }
    }
    Ok(found)
}

/// Revokes the tenant's role from the user that it had before, if that is another one.
pub(super) async fn revoke_previous(
    cluster: &Cluster,
    tenant: &Tenant,
    previous: &str,
) -> Result<(), Failure> {
    if previous.is_empty() || previous == tenant.user {
        return Ok(());
    }
    let role = role(&tenant.name);
    match cluster.ask(AuthUserRevokeRoleRequest { name: previous.to_owned(), role: role.clone() }).await {
        Ok(_) => eprintln!("Revoked role {role} from user {}.", sheet::name(previous)),
        Err(error) if error.is(api::Error::UserNotFound) || error.is(api::Error::RoleNotGranted) => {}
        Err(error) => {
            let (why, user) = (reason(error), shell::word(previous.as_bytes()));
            let advice = format!("run `cairn user revoke-role {user} {role}`, and this command again");
            let message =
                format!("the tenant is set, but its previous user may keep its role: {why}; {advice}");
            return Err(Failure::new(ERROR, message));
        }
    }
    Ok(())
}

/// Makes the tenant's user exist and have the tenant's role.
pub(super) async fn grant(cluster: &Cluster, tenant: &Tenant) -> Result<(), Error> {
    if tenant.user.is_empty() {
        return Ok(());
    }
    let (user, shown, role) = (tenant.user.clone(), sheet::name(&tenant.user), role(&tenant.name));
    let roles = match cluster.ask(AuthUserGetRequest { name: user.clone() }).await {
        Err(error) if error.is(api::Error::UserNotFound) => {
            let options = Some(UserAddOptions { no_password: true });
            cluster.ask(AuthUserAddRequest { name: user.clone(), options, ..Default::default() }).await?;
            eprintln!("Added user {shown}. It can only log in with a client certificate for CN={shown}.");
            Vec::new()
        }
        found => found?.roles,
    };
    let is_changed = set_permissions(cluster, tenant, &role).await?;
    let is_granted = roles.contains(&role);
    if !is_granted {
        cluster.ask(AuthUserGrantRoleRequest { user, role: role.clone() }).await?;
    }
    if is_changed || !is_granted {
        eprintln!("User {shown} has role {role}, which reads and writes {}.", sheet::key(&tenant.prefix));
    }
    if !cluster.ask(AuthStatusRequest {}).await?.enabled {
        eprintln!("Authentication is off, so user {shown} has no effect until `cairn auth enable`.");
    }
    Ok(())
}

/// Gives the role the tenant's prefix and compaction counter, and nothing else. Returns whether that was a change.
async fn set_permissions(cluster: &Cluster, tenant: &Tenant, role: &str) -> Result<bool, Error> {
    let found = match cluster.ask(AuthRoleGetRequest { role: role.to_owned() }).await {
        Err(error) if error.is(api::Error::RoleNotFound) => {
            cluster.ask(AuthRoleAddRequest { name: role.to_owned() }).await?;
            Vec::new()
        }
        found => found?.perm,
    };
    let wanted = [
        (tenant.prefix.clone(), prefix_end(&tenant.prefix)),
        (compaction_counter(&tenant.name), Bytes::new()),
    ]
    .map(|(key, range_end)| Permission { perm_type: Type::Readwrite.into(), key, range_end });
    let mut is_changed = false;
    for missing in wanted.iter().filter(|one| !found.contains(one)) {
        cluster
            .ask(AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(missing.clone()) })
            .await?;
        is_changed = true;
    }
    for Permission { key, range_end, .. } in found {
        if !wanted.iter().any(|one| one.key == key && one.range_end == range_end) {
            cluster.ask(AuthRoleRevokePermissionRequest { role: role.to_owned(), key, range_end }).await?;
            is_changed = true;
        }
    }
    Ok(is_changed)
}
