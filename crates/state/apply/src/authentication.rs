//! Applies commands about users, roles and authentication, whose permissions were checked before.

use std::time::Duration;

use api::etcdserverpb::InternalAuthenticateRequest;
use auth::{Ends, Error};

use crate::command::Authentication;
use crate::machine::Machine;
use crate::rejection::Rejection;
use crate::reply::AuthReply;

impl Machine {
    /// Hashes the plain password in a command of etcd 3.4 with this request ID. That is slow, so a command that fails is left alone.
    pub(crate) fn hash_plain_password(&self, command: &mut Authentication, id: u64) {
        let exists = |name: &str| self.auth.read(|store| store.has_user(name));
        let (password, hashed) = match command {
            Authentication::UserAdd(add)
                if !exists(&add.name) && !add.options.is_some_and(|one| one.no_password) =>
            {
                (&mut add.password, &mut add.hashed_password)
            }
            Authentication::UserChangePassword(change) if exists(&change.name) => {
                (&mut change.password, &mut change.hashed_password)
            }
            _ => return,
        };
        auth::hash_plain_password(password, hashed, [id, self.applied().0.0]);
    }

    /// `now` only affects when a token expires, in memory.
    pub(crate) fn authenticate(
        &mut self,
        command: Authentication,
        now: Duration,
    ) -> Result<AuthReply, Rejection> {
        use Authentication as A;
        let auth = self.auth.clone();
        let done = |result: Result<(), Error>| result.map(|()| AuthReply::Done);
        let reply = match &command {
            A::Authenticate(request) => return self.token(request, now),
            A::Status => Ok(AuthReply::Status { enabled: auth.is_enabled(), revision: auth.revision() }),
            A::Enable => auth.change(|store| done(store.enable().map(drop))),
            A::Disable => {
                let ends = |was_on: &bool| if *was_on { Ends::AllTokens } else { Ends::Nothing };
                auth.change_and_end(|store| store.disable(), ends);
                Ok(AuthReply::Done)
            }
            A::UserAdd(request) => auth.change(|store| done(store.add_user(request))),
            A::UserDelete(request) => {
                done(auth.change_and_end(|store| store.delete_user(&request.name), ends_of(&request.name)))
            }
            A::UserChangePassword(request) => {
                done(auth.change_and_end(|store| store.change_password(request), ends_of(&request.name)))
            }
            A::UserGrantRole(request) => {
                auth.change(|store| done(store.grant_role(&request.user, &request.role)))
            }
            A::UserGet(request) => {
                auth.read(|store| store.user_roles(&request.name)).map(AuthReply::UserRoles)
            }
            A::UserRevokeRole(request) => {
                auth.change(|store| done(store.revoke_role(&request.name, &request.role)))
            }
            A::RoleAdd(request) => auth.change(|store| done(store.add_role(&request.name))),
            A::RoleGrantPermission(request) => auth.change(|store| done(store.grant_permission(request))),
            A::RoleGet(request) => {
                auth.read(|store| store.role_permissions(&request.role)).map(AuthReply::Permissions)
            }
            A::RoleRevokePermission(request) => auth.change(|store| done(store.revoke_permission(request))),
            A::RoleDelete(request) => auth.change(|store| done(store.delete_role(&request.role))),
            A::UserList => Ok(AuthReply::Users(auth.read(|store| store.users()))),
            A::RoleList => Ok(AuthReply::Roles(auth.read(|store| store.roles()))),
        };
        self.ops.extend(auth.change(|store| store.take_ops()));
        Ok(reply?)
    }

    /// Assigns a simple token to its user. The member that received the request checked the password and drew
    /// the token's letters.
    fn token(
        &mut self,
        request: &InternalAuthenticateRequest,
        now: Duration,
    ) -> Result<AuthReply, Rejection> {
        if !self.auth.is_enabled() {
            return Err(Error::NotEnabled.into());
        }
        if self.auth.read(|store| store.password_hash(&request.name)).is_none() {
            return Err(Error::AuthFailed.into());
        }
        let letters = &request.simple_token;
        let index = self.applied().0.next().0;
        let token = if letters.is_empty() {
            String::new()
        } else {
            self.auth.tokens(|tokens| tokens.assign(&request.name, letters, index, now))
        };
        Ok(AuthReply::Authenticated { user: request.name.clone(), token, revision: self.auth.revision() })
    }
}

/// The tokens that end if a change of this user succeeds.
fn ends_of<'a>(user: &'a str) -> impl FnOnce(&Result<(), Error>) -> Ends<'a> {
    move |changed| if changed.is_ok() { Ends::TokensOf(user) } else { Ends::Nothing }
}
