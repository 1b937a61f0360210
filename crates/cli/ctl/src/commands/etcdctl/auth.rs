//! `auth enable`, `disable` and `status`.

use api::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest,
};

use crate::base::client::Error;
use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::output::{Printable, line};

pub(crate) async fn status(mut call: Call) -> Result<(), Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("auth status command does not accept any arguments"));
    }
    let connected = call.connect().await?;
    let response = connected.send(AuthStatusRequest {}).await?;
    connected.show(&Printable::AuthStatus(&response))
}

/// Enables authentication. If the role `root` is missing, it is created first, as etcdctl does. A missing
/// user `root` is created too, if the command line logs in as root with a password. So a single command,
/// which is safe to repeat, turns authentication on.
pub(crate) async fn enable(mut call: Call) -> Result<(), Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("auth enable command does not accept any arguments"));
    }
    let connected = call.connect().await?;
    let user = &connected.settings.user;
    let password = &connected.settings.password;
    let root = || "root".to_owned();
    while let Err(error) = connected.send(AuthEnableRequest {}).await {
        if error.is(api::Error::RootUserNotExist) && user == "root" && !password.is_empty() {
            let request =
                AuthUserAddRequest { name: root(), password: password.clone(), ..Default::default() };
            ignore_already_exists(connected.send(request).await, api::Error::UserAlreadyExist)?;
        } else if error.is(api::Error::RootRoleNotExist) {
            let role = connected.send(AuthRoleAddRequest { name: root() }).await;
            ignore_already_exists(role, api::Error::RoleAlreadyExist)?;
            connected.send(AuthUserGrantRoleRequest { user: root(), role: root() }).await?;
        } else {
            return Err(error.into());
        }
    }
    line("Authentication Enabled")
}

/// Ignores the error `already_exists`, which means that the user or role already exists. An earlier,
/// interrupted run may have created it.
fn ignore_already_exists<A>(response: Result<A, Error>, already_exists: api::Error) -> Result<(), Error> {
    match response {
        Err(error) if !error.is(already_exists) => Err(error),
        _ => Ok(()),
    }
}

pub(crate) async fn disable(mut call: Call) -> Result<(), Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("auth disable command does not accept any arguments"));
    }
    let connected = call.connect().await?;
    connected.send(AuthDisableRequest {}).await?;
    line("Authentication Disabled")
}
