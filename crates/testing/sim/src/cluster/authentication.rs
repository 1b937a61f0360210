//! Clients of authentication: an administrator changes a user's password and permission, while that user logs
//! in at one member and uses its tokens at others.
//!
//! Each result must be right for some state of the user between the last entry that was applied anywhere when
//! the request began, and the last one when it ended.

use std::time::Duration;

use api::Method;
use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    PutRequest, RangeRequest, WatchCreateRequest,
};
use apply::Rejection;
use auth::{ROOT_ROLE, ROOT_USER};
use bytes::Bytes;
use service::watches::{self, HubStream as _};
use service::{Credentials, Error, access, kv, range, users};

use super::checks::Violation;
use super::env::Login;
use super::event::Event;
use super::permissions::{USER, UserState};
use super::plan::{MILLISECOND, Time};
use super::request_handler::{admit, admit_root};
use super::sim_thread::Thread;
use super::streams::Stream;
use super::world::World;

/// The only key of the user.
const KEY: Bytes = Bytes::from_static(b"secret");

/// The longest pause between two requests.
const PAUSE: Time = 500 * MILLISECOND;

impl World {
    /// Sends a random request to a random member. Once faults have ended, the user loses neither its
    /// permission nor its password.
    pub(crate) fn step_authentication(&mut self) {
        if self.clients_stopped {
            return;
        }
        let pause = self.env.random.below(PAUSE);
        self.env.queue.after(pause, Event::Authentication);
        let choice = self.env.random.below(18);
        let password = self.env.random.next_u64().to_string();
        let is_enabled = self.env.checks.permissions.current().is_auth_enabled;
        let healed = self.healed;
        self.run_at_any_member(async move |thread| {
            // The log shows what the administrator's requests have done.
            let _ = match choice {
                _ if !is_enabled => enable(thread, password).await,
                0 if !healed => change_password(thread, password).await,
                1 if !healed => revoke(thread).await,
                0..4 => grant(thread).await,
                4..8 => log_in(thread).await,
                8..10 => watch(thread).await,
                _ => use_token(thread, choice % 2 == 0, healed).await,
            };
        });
    }
}

/// Creates the users and their roles, and enables authentication. Several of these may run at once.
async fn enable(thread: &Thread<'_>, password: String) -> Result<(), Error> {
    add_user(thread, ROOT_USER, ROOT_ROLE, &password).await?;
    add_user(thread, USER, USER, &password).await?;
    users::enable(thread, &admit_root(thread, Method::AuthEnable).await?, AuthEnableRequest {})
        .await
        .map(drop)
}

/// Grants a role to a user, and creates each of them unless it exists.
pub(crate) async fn add_user(
    thread: &Thread<'_>,
    user: &str,
    role: &str,
    password: &str,
) -> Result<(), Error> {
    fn exists<T>(result: Result<T, Error>) -> Result<(), Error> {
        use auth::Error::{RoleAlreadyExist, UserAlreadyExist};
        match result {
            Ok(_) | Err(Error::Rejected(Rejection::Auth(UserAlreadyExist | RoleAlreadyExist))) => Ok(()),
            Err(error) => Err(error),
        }
    }
    let user = user.to_owned();
    let role = role.to_owned();
    let add = AuthUserAddRequest { name: user.clone(), password: password.to_owned(), ..Default::default() };
    exists(users::user_add(thread, &admit_root(thread, Method::UserAdd).await?, add).await)?;
    let add = AuthRoleAddRequest { name: role.clone() };
    exists(users::role_add(thread, &admit_root(thread, Method::RoleAdd).await?, add).await)?;
    let call = admit_root(thread, Method::UserGrantRole).await?;
    users::user_grant_role(thread, &call, AuthUserGrantRoleRequest { user, role }).await.map(drop)
}

async fn change_password(thread: &Thread<'_>, password: String) -> Result<(), Error> {
    let request = AuthUserChangePasswordRequest { name: USER.to_owned(), password, ..Default::default() };
    let call = admit_root(thread, Method::UserChangePassword).await?;
    users::user_change_password(thread, &call, request).await.map(drop)
}

async fn grant(thread: &Thread<'_>) -> Result<(), Error> {
    let permission = Permission { perm_type: Type::Readwrite.into(), key: KEY, range_end: Bytes::new() };
    let request = AuthRoleGrantPermissionRequest { name: USER.to_owned(), perm: Some(permission) };
    let call = admit_root(thread, Method::RoleGrantPermission).await?;
    users::role_grant_permission(thread, &call, request).await.map(drop)
}

/// Revokes the permission, and then writes the key, which the user's watchers must not see.
async fn revoke(thread: &Thread<'_>) -> Result<(), Error> {
    let request =
        AuthRoleRevokePermissionRequest { role: USER.to_owned(), key: KEY, range_end: Bytes::new() };
    let call = admit_root(thread, Method::RoleRevokePermission).await?;
    users::role_revoke_permission(thread, &call, request).await?;
    kv::put(thread, &admit_root(thread, Method::Put).await?, PutRequest { key: KEY, ..PutRequest::default() })
        .await
        .map(drop)
}

/// Logs in with the current password, or with that of an earlier login.
async fn log_in(thread: &Thread<'_>) -> Result<(), Error> {
    let (began, password) = thread.env(|env| {
        let earlier = env.logins.last().filter(|_| env.random.one_in(3)).map(|login| &login.password);
        (env.checks.last(), earlier.unwrap_or(&env.checks.permissions.current().password).clone())
    });
    let call = admit(thread, Method::Authenticate, Credentials::default()).await?;
    let request = AuthenticateRequest { name: USER.to_owned(), password: password.clone() };
    match users::authenticate(thread, &call, request).await {
        Ok(response) => {
            expect_state(thread, began, "accepts an old password", |state| state.password == password);
            thread.env(|env| env.logins.push(Login { password, token: response.token }));
        }
        Err(Error::Rejected(Rejection::Auth(auth::Error::AuthFailed))) => {
            expect_state(thread, began, "refuses the right password", |state| state.password != password);
        }
        Err(_) => {}
    }
    Ok(())
}

/// Writes or reads the user's key with one of its last tokens, or without a token.
async fn use_token(thread: &Thread<'_>, writes: bool, healed: bool) -> Result<(), Error> {
    let (began, login) = thread.env(|env| {
        let age = env.random.below(4) as usize;
        let login = env.logins.iter().nth_back(age).filter(|_| !env.random.one_in(10));
        (env.checks.last(), login.cloned())
    });
    let credentials =
        Credentials { token: login.as_ref().map(|login| login.token.clone()), common_name: None };
    let result = if writes {
        let call = admit(thread, Method::Put, credentials).await?;
        kv::put(thread, &call, PutRequest { key: KEY, ..PutRequest::default() }).await.map(drop)
    } else {
        let call = admit(thread, Method::Range, credentials).await?;
        range::range_whole(thread, &call, &RangeRequest { key: KEY, ..RangeRequest::default() })
            .await
            .map(drop)
    };
    match result {
        Ok(()) => {
            let is_valid =
                |state: &UserState| login.as_ref().is_some_and(|login| login.password == state.password);
            let what = "serves a user without a permission or without a valid token";
            expect_state(thread, began, what, |state| state.is_permitted && is_valid(state));
            thread.env(|env| env.user_was_served |= healed);
        }
        Err(Error::Rejected(Rejection::Auth(auth::Error::PermissionDenied))) => {
            expect_state(thread, began, "denies a permission that is granted", |state| !state.is_permitted);
        }
        Err(_) => {}
    }
    Ok(())
}

/// Watches the user's key for some seconds. An event is sent only if the user may read the key then, or
/// later.
async fn watch(thread: &Thread<'_>) -> Result<(), Error> {
    let token = thread.env(|env| env.logins.last().map(|login| login.token.clone()));
    let call = admit(thread, Method::Watch, Credentials { token, common_name: None }).await?;
    let stream = Stream::open(thread, thread.shard());
    let request = WatchCreateRequest { key: KEY, ..WatchCreateRequest::default() };
    watches::create(thread, &stream, access::identify(thread, &call), &request, |_| true);
    let receive = async {
        while let Some(frame) = std::future::poll_fn(|context| stream.poll_next(context)).await {
            for pair in frame.to_message().events.into_iter().filter_map(|event| event.kv) {
                let written = thread.env(|env| env.checks.index_of(pair.mod_revision));
                let what = "sends an event to a user without the permission";
                expect_state(thread, written, what, |state| state.is_permitted || !state.is_auth_enabled);
            }
        }
    };
    clock::timeout(thread, Duration::from_secs(5), receive).await;
    stream.close();
    Ok(())
}

/// Checks that some state of the user since the entry `began` explains a result.
fn expect_state(thread: &Thread<'_>, began: u64, otherwise: &str, explains: impl Fn(&UserState) -> bool) {
    thread.env(|env| {
        if !env.checks.permissions.since(began).any(explains) {
            let id = thread.member.id;
            let ended = env.checks.last();
            env.check(Err(Violation(format!(
                "member {id} {otherwise}, between entries {began} and {ended}"
            ))));
        }
    });
}
