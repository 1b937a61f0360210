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

use super::permissions::{self, Asked, Change};
use crate::base::client::Error;
use crate::base::failure::{ERROR, Failure};
use crate::base::{sheet, shell};
use crate::connection::cluster::Cluster;
use crate::connection::link::reason;

/// The name of a tenant's role.
pub(super) fn role(tenant: &str) -> String {
    format!("tenant-{tenant}")
}

/// The users that have the role of a tenant before its first user, from a removed tenant with the same name.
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
            let message = format!(
                "the tenant was saved, but revoking its role from its previous user failed: {why}; {advice}"
            );
            return Err(Failure::new(ERROR, message));
        }
    }
    Ok(())
}

/// Changes the tenant's user and role as far as the flags ask, and reports what the user then lacks.
pub(super) async fn grant(
    cluster: &Cluster,
    before: Option<&Tenant>,
    tenant: &Tenant,
    asked: Asked,
) -> Result<(), Error> {
    if tenant.user.is_empty() {
        return Ok(());
    }
    let (user, shown, role) = (tenant.user.clone(), sheet::name(&tenant.user), role(&tenant.name));
    let found = match cluster.ask(AuthRoleGetRequest { role: role.clone() }).await {
        Err(error) if error.is(api::Error::RoleNotFound) => {
            if asked.user {
                cluster.ask(AuthRoleAddRequest { name: role.clone() }).await?;
            }
            Vec::new()
        }
        found => found?.perm,
    };
    let wanted = permissions::wanted(&found, before, tenant, asked);
    replace_permissions(cluster, &role, &found, &wanted).await?;
    let is_granted = match cluster.ask(AuthUserGetRequest { name: user.clone() }).await {
        Err(error) if error.is(api::Error::UserNotFound) && !asked.user => {
            eprintln!(
                "The tenant's user {shown} does not exist. To add the user, run the command again with \
                 --user; client certificates that were issued for that name then work again."
            );
            return Ok(());
        }
        Err(error) if error.is(api::Error::UserNotFound) => {
            let options = Some(UserAddOptions { no_password: true });
            cluster.ask(AuthUserAddRequest { name: user.clone(), options, ..Default::default() }).await?;
            eprintln!("Added user {shown}. It can only log in with a client certificate for CN={shown}.");
            false
        }
        found => found?.roles.contains(&role),
    };
    if !is_granted {
        if !asked.user {
            eprintln!(
                "User {shown} lacks role {role}. To grant the role, run the command again with --user."
            );
            return Ok(());
        }
        cluster.ask(AuthUserGrantRoleRequest { user, role: role.clone() }).await?;
    }
    let prefix = sheet::key(&tenant.prefix);
    if permissions::on_prefix(&wanted, tenant) != Some(Type::Readwrite) {
        let grant =
            format!("cairn role grant-permission {role} readwrite {} --prefix", shell::word(&tenant.prefix));
        eprintln!(
            "User {shown} has role {role}, which lacks the permission readwrite for {prefix}. `{grant}` grants it."
        );
    } else if wanted != found || !is_granted {
        eprintln!("User {shown} has role {role}, which reads and writes {prefix}.");
    }
    if !cluster.ask(AuthStatusRequest {}).await?.enabled {
        eprintln!("Authentication is off, so user {shown} has no effect until `cairn auth enable`.");
    }
    Ok(())
}

async fn replace_permissions(
    cluster: &Cluster,
    role: &str,
    found: &[Permission],
    wanted: &[Permission],
) -> Result<(), Error> {
    for change in permissions::changes(found, wanted) {
        match change {
            Change::Grant(granted) => {
                let perm = Some(granted);
                cluster.ask(AuthRoleGrantPermissionRequest { name: role.to_owned(), perm }).await?;
            }
            Change::Revoke(revoked) => {
                let Permission { key, range_end, .. } = revoked.clone();
                cluster
                    .ask(AuthRoleRevokePermissionRequest { role: role.to_owned(), key, range_end })
                    .await?;
                if revoked != permissions::move_marker() {
                    eprintln!("Revoked the permission {} from role {role}.", shown(&revoked));
                }
            }
        }
    }
    Ok(())
}

/// A permission as the arguments of `role grant-permission`.
fn shown(permission: &Permission) -> String {
    let (kind, key) = (permission.perm_type().as_str_name().to_lowercase(), shell::word(&permission.key));
    match &permission.range_end[..] {
        [] => format!("`{kind} {key}`"),
        [0] => format!("`{kind} {key} --from-key`"),
        end if end == prefix_end(&permission.key) => format!("`{kind} {key} --prefix`"),
        end => format!("`{kind} {key} {}`", shell::word(end)),
    }
}
