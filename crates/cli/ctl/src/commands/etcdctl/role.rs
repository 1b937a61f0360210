//! `role add`, `delete`, `get`, `list`, `grant-permission` and `revoke-permission`.
//!
//! etcdctl has no timeout for these commands, so they use [`Call::connect_waiting`], which waits until a
//! member responds.

use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest,
};
use api::key_range::prefix_end;
use bytes::Bytes;
use go_compat::flags::Flags;
use go_compat::text;

use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::output::Printable;

/// The name of the role, which is the only argument. `what` is the subcommand, for the error message.
fn name(call: &Call, what: &str) -> Result<String, Failure> {
    let [name] = &call.args[..] else {
        return Err(Failure::args(format!("role {what} command requires role name as its argument")));
    };
    Ok(name.clone())
}

pub(crate) async fn add(mut call: Call) -> Result<(), Failure> {
    let name = name(&call, "add")?;
    let connected = call.connect_waiting().await?;
    let response = connected.send(AuthRoleAddRequest { name: name.clone() }).await?;
    connected.show(&Printable::RoleAdd(&name, &response))
}

pub(crate) async fn delete(mut call: Call) -> Result<(), Failure> {
    let role = name(&call, "delete")?;
    let connected = call.connect_waiting().await?;
    let response = connected.send(AuthRoleDeleteRequest { role: role.clone() }).await?;
    connected.show(&Printable::RoleDelete(&role, &response))
}

pub(crate) async fn get(mut call: Call) -> Result<(), Failure> {
    let role = name(&call, "get")?;
    let connected = call.connect_waiting().await?;
    let response = connected.send(AuthRoleGetRequest { role: role.clone() }).await?;
    connected.show(&Printable::RoleGet(&role, &response))
}

pub(crate) async fn list(mut call: Call) -> Result<(), Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("role list command requires no arguments"));
    }
    let connected = call.connect_waiting().await?;
    let response = connected.send(AuthRoleListRequest {}).await?;
    connected.show(&Printable::RoleList(&response))
}

pub(crate) async fn grant_permission(mut call: Call) -> Result<(), Failure> {
    let [name, kind, range @ ..] = &call.args[..] else { return Err(missing_grant_arguments()) };
    if range.is_empty() {
        return Err(missing_grant_arguments());
    }
    let perm_type = match kind.to_uppercase().as_str() {
        "READ" => Type::Read,
        "WRITE" => Type::Write,
        "READWRITE" => Type::Readwrite,
        _ => return Err(Failure::args(format!("invalid permission type: {kind}"))),
    };
    let (key, range_end) = self::range(range, &call.flags)?;
    let name = name.clone();
    let connected = call.connect_waiting().await?;
    let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
    let request = AuthRoleGrantPermissionRequest { name: name.clone(), perm };
    let response = connected.send(request).await?;
    connected.show(&Printable::RoleGrant(&name, &response))
}

fn missing_grant_arguments() -> Failure {
    Failure::args("role grant command requires role name, permission type, and key [endkey] as its argument")
}

pub(crate) async fn revoke_permission(mut call: Call) -> Result<(), Failure> {
    let (role, range) = match &call.args[..] {
        [role, range @ ..] if !range.is_empty() => (role.clone(), range),
        _ => {
            let message =
                "role revoke-permission command requires role name and key [endkey] as its argument";
            return Err(Failure::args(message));
        }
    };
    let given_key = range[0].clone();
    let (key, range_end) = self::range(range, &call.flags)?;
    let connected = call.connect_waiting().await?;
    let request = AuthRoleRevokePermissionRequest { role: role.clone(), key, range_end: range_end.clone() };
    let response = connected.send(request).await?;
    connected.show(&Printable::RoleRevoke(&role, &text::bytes(&given_key), &range_end, &response))
}

/// The range of a permission, from arguments and flags.
fn range(args: &[String], flags: &Flags) -> Result<(Bytes, Bytes), Failure> {
    // As a range end, `\0` leaves the range open. As a key, it is the lowest key.
    let open = Bytes::from_static(b"\0");
    let is_prefix = flags.is_set("prefix");
    let from_key = flags.is_set("from-key");
    let both = || Failure::args("--from-key and --prefix flags are mutually exclusive");
    let key = text::bytes(&args[0]);
    // As in etcdctl, an empty key is sent as `\0`, and means all keys with `--prefix` or `--from-key`.
    if key.is_empty() {
        return match (is_prefix, from_key) {
            (true, true) => Err(both()),
            (false, false) => Ok((open, Bytes::new())),
            _ => Ok((open.clone(), open)),
        };
    }
    let end = match args.get(1) {
        Some(_) if is_prefix => return Err(Failure::args("unexpected endkey argument with --prefix flag")),
        Some(_) if from_key => return Err(Failure::args("unexpected endkey argument with --from-key flag")),
        Some(end) => text::bytes(end),
        None if is_prefix && from_key => return Err(both()),
        None if is_prefix => prefix_end(&key),
        None if from_key => open,
        None => Bytes::new(),
    };
    Ok((key, end))
}
