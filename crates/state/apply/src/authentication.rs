//! Applies commands about users, roles and authentication, after the caller's permissions have been checked.

use std::time::Duration;

use api::etcdserverpb::InternalAuthenticateRequest;
use auth::{Error, Revocation};

use crate::command::Authentication;
use crate::machine::Machine;
use crate::rejection::Rejection;
use crate::reply::AuthReply;

impl Machine {
    /// etcd 3.4 puts passwords into Raft entries in plain text. If `command` has such a password, replaces it
    /// by its hash, with a salt that derives from the request `id` and the applied index. Hashing is slow, so
    /// it is skipped for a command that will be rejected.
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

    /// Applies a command about users, roles or logins. `now` only sets the expiry of a token, which is kept
    /// in memory.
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
                let revocation =
                    |was_on: &bool| if *was_on { Revocation::AllTokens } else { Revocation::Nothing };
                auth.change_and_revoke(|store| store.disable(), revocation);
                Ok(AuthReply::Done)
            }
            A::UserAdd(request) => auth.change(|store| done(store.add_user(request))),
            A::UserDelete(request) => {
                done(auth.change_and_revoke(
                    |store| store.delete_user(&request.name),
                    revocation_of(&request.name),
                ))
            }
            A::UserChangePassword(request) => done(
                auth.change_and_revoke(|store| store.change_password(request), revocation_of(&request.name)),
            ),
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
        // The auth store has collected the rows that the command changed. They are written with the next
        // seal.
        self.ops.extend(auth.change(|store| store.take_ops()));
        Ok(reply?)
    }

    /// Applies a login: assigns the user a simple token, which is etcd's name for a token that members keep
    /// in memory. The member that received the request checked the password and generated the token's random
    /// part.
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
        // The random part is empty if the member issues signed tokens, which are not stored. `index` is the
        // index of the entry that is being applied, which becomes part of the token.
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

/// Returns a function that maps the result of a change of `user` to the tokens to revoke: the user's tokens
/// on success, and none on failure.
fn revocation_of<'a>(user: &'a str) -> impl FnOnce(&Result<(), Error>) -> Revocation<'a> {
    move |changed| if changed.is_ok() { Revocation::TokensOf(user) } else { Revocation::Nothing }
}
