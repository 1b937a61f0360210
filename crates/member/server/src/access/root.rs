//! Enables authentication before the first client is accepted.

use std::fmt;

use api::Method;
use api::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use apply::Rejection;
use duties::waits::{self, Work};
use service::{Call, Credentials, Error, users};

use super::passwords::LONGEST;
use crate::Member;

/// The password that the user `root` gets if it does not exist yet.
#[derive(Clone, PartialEq, Eq)]
pub struct RootPassword(String);

impl RootPassword {
    /// # Errors
    /// It is empty, or too long for bcrypt.
    pub fn new(password: &str) -> Result<Self, String> {
        match password.len() {
            1..=LONGEST => Ok(Self(password.to_owned())),
            _ => Err(format!("a password needs 1 to {LONGEST} bytes")),
        }
    }
}

impl fmt::Debug for RootPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Returns once authentication is enabled. Each step can be repeated, so all members may do this at once.
pub(crate) async fn enable_authentication(member: &Member, password: &RootPassword) {
    while !member.auth().is_enabled() {
        if member.raft().leader() != 0
            && let Err(error) = propose(member, password).await
            && !member.auth().is_enabled()
        {
            tracing::warn!(%error, "cannot enable authentication yet, so no client is accepted");
            waits::report(member, Work::Authentication, Some(&error));
        }
        tokio::time::sleep(member.config().duties.heartbeat).await;
    }
    waits::report(member, Work::Authentication, None);
}

async fn propose(member: &Member, RootPassword(password): &RootPassword) -> Result<(), Error> {
    let (call, root) = (Call::new(Method::AuthEnable, Credentials::default()), || "root".to_owned());
    let user = AuthUserAddRequest { name: root(), password: password.clone(), ..Default::default() };
    match users::user_add(member, &call, user).await {
        Ok(_) | Err(Error::Rejected(Rejection::Auth(auth::Error::UserAlreadyExist))) => {}
        Err(error) => return Err(error),
    }
    users::user_grant_role(member, &call, AuthUserGrantRoleRequest { user: root(), role: root() }).await?;
    users::enable(member, &call, AuthEnableRequest {}).await.map(drop)
}
