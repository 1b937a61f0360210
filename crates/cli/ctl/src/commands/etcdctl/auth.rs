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
    let answer = connected.ask(AuthStatusRequest {}).await?;
    connected.show(&Printable::AuthStatus(&answer))
}

/// Creates what root lacks: the role, as etcdctl does, and the user too if the command line logs in as root with a password. So one
/// command that can be repeated at any time turns authentication on.
pub(crate) async fn enable(mut call: Call) -> Result<(), Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("auth enable command does not accept any arguments"));
    }
    let connected = call.connect().await?;
    let (user, password) = (&connected.settings.user, &connected.settings.password);
    let root = || "root".to_owned();
    while let Err(error) = connected.ask(AuthEnableRequest {}).await {
        if error.is(api::Error::RootUserNotExist) && user == "root" && !password.is_empty() {
            let question =
                AuthUserAddRequest { name: root(), password: password.clone(), ..Default::default() };
            unless_there(connected.ask(question).await, api::Error::UserAlreadyExist)?;
        } else if error.is(api::Error::RootRoleNotExist) {
            let role = connected.ask(AuthRoleAddRequest { name: root() }).await;
            unless_there(role, api::Error::RoleAlreadyExist)?;
            connected.ask(AuthUserGrantRoleRequest { user: root(), role: root() }).await?;
        } else {
            return Err(error.into());
        }
    }
    line("Authentication Enabled")
}

/// Passes over the error that says that something is there already: an earlier call that was interrupted may have made it.
fn unless_there<A>(answer: Result<A, Error>, there: api::Error) -> Result<(), Error> {
    match answer {
        Err(error) if !error.is(there) => Err(error),
        _ => Ok(()),
    }
}

pub(crate) async fn disable(mut call: Call) -> Result<(), Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("auth disable command does not accept any arguments"));
    }
    let connected = call.connect().await?;
    connected.ask(AuthDisableRequest {}).await?;
    line("Authentication Disabled")
}
