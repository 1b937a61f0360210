//! `user add`, `delete`, `get`, `list`, `passwd`, `grant-role` and `revoke-role`.
//!
//! etcdctl has no timeout for these commands, so they use [`Call::connect_waiting`], which waits until a
//! member responds.

use api::authpb::UserAddOptions;
use api::etcdserverpb::{
    AuthRoleGetRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};

use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::output::{Printable, text};
use crate::base::password;

/// The name of the user, which is the only argument.
fn name(call: &Call, usage_error: &str) -> Result<String, Failure> {
    let [name] = &call.args[..] else { return Err(Failure::args(usage_error)) };
    Ok(name.clone())
}

/// Prompts twice for a password, or with `--interactive=false` reads it from standard input.
fn new_password(call: &Call, user: &str) -> Result<String, Failure> {
    if call.flags.is_set("interactive") { password::prompt_new(user) } else { Ok(password::read()) }
}

pub(crate) async fn add(mut call: Call) -> Result<(), Failure> {
    let given = name(&call, "user add command requires user name as its argument")?;
    let no_password = call.flags.is_set("no-password");
    let given_password = call.flags.text("new-user-password").to_owned();
    let (name, password) = match given.split_once(':') {
        _ if no_password => (given, String::new()),
        _ if !given_password.is_empty() => (given, given_password),
        Some(("", _)) => return Err(Failure::args("empty user name is not allowed")),
        Some((name, password)) => (name.to_owned(), password.to_owned()),
        None => {
            let password = new_password(&call, &given)?;
            (given, password)
        }
    };
    let connected = call.connect_waiting().await?;
    let request = AuthUserAddRequest {
        name: name.clone(),
        password,
        options: Some(UserAddOptions { no_password }),
        ..AuthUserAddRequest::default()
    };
    let response = connected.send(request).await?;
    connected.show(&Printable::UserAdd(&name, &response))
}

pub(crate) async fn delete(mut call: Call) -> Result<(), Failure> {
    let name = name(&call, "user delete command requires user name as its argument")?;
    let connected = call.connect_waiting().await?;
    let response = connected.send(AuthUserDeleteRequest { name: name.clone() }).await?;
    connected.show(&Printable::UserDelete(&name, &response))
}

pub(crate) async fn get(mut call: Call) -> Result<(), Failure> {
    let name = name(&call, "user get command requires user name as its argument")?;
    let connected = call.connect_waiting().await?;
    let response = connected.send(AuthUserGetRequest { name: name.clone() }).await?;
    if !call.flags.is_set("detail") {
        return connected.show(&Printable::UserGet(&name, &response));
    }
    text(&format!("User: {name}\n"))?;
    for role in &response.roles {
        text("\n")?;
        let response = connected.send(AuthRoleGetRequest { role: role.clone() }).await?;
        connected.show(&Printable::RoleGet(role, &response))?;
    }
    Ok(())
}

pub(crate) async fn list(mut call: Call) -> Result<(), Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("user list command requires no arguments"));
    }
    let connected = call.connect_waiting().await?;
    let response = connected.send(AuthUserListRequest {}).await?;
    connected.show(&Printable::UserList(&response))
}

pub(crate) async fn passwd(mut call: Call) -> Result<(), Failure> {
    let name = name(&call, "user passwd command requires user name as its argument")?;
    let password = new_password(&call, &name)?;
    let connected = call.connect_waiting().await?;
    let request = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    let response = connected.send(request).await?;
    connected.show(&Printable::UserPassword(&response))
}

pub(crate) async fn grant_role(mut call: Call) -> Result<(), Failure> {
    let [user, role] = &call.args[..] else {
        return Err(Failure::args("user grant command requires user name and role name as its argument"));
    };
    let user = user.clone();
    let role = role.clone();
    let connected = call.connect_waiting().await?;
    let request = AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() };
    let response = connected.send(request).await?;
    connected.show(&Printable::UserGrant(&user, &role, &response))
}

pub(crate) async fn revoke_role(mut call: Call) -> Result<(), Failure> {
    let [user, role] = &call.args[..] else {
        return Err(Failure::args("user revoke-role requires user name and role name as its argument"));
    };
    let user = user.clone();
    let role = role.clone();
    let connected = call.connect_waiting().await?;
    let request = AuthUserRevokeRoleRequest { name: user.clone(), role: role.clone() };
    let response = connected.send(request).await?;
    connected.show(&Printable::UserRevoke(&user, &role, &response))
}
