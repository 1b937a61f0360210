//! The Auth service: users, roles, permissions and logins.
//!
//! As in etcd, everything goes through the log, reads included, and permissions are checked when the entry is
//! applied. Passwords are hashed and the random letters of a simple (not JWT) token are generated before the
//! proposal. No password enters the Raft log or the server log.

use api::authpb::permission::Type;
use api::etcdserverpb::{self as pb, InternalAuthenticateRequest, ResponseHeader};
use api::limits::NAME_BYTES;
use api::raft_request::Command;
use apply::permission::Need;
use apply::{AuthReply, Body};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::join;

use crate::access::Reader;
use crate::consensus::{execute, propose_anonymously};
use crate::{Call, Error, ServiceHost, flow, header, mixed_cluster};

/// The most attempts of a login. It is repeated if users or roles change while the password is checked.
const LOGIN_ATTEMPTS: usize = 16;

/// Defines the RPCs that only pass their request through the log. Each line has the function's name, the
/// request type with the fields that name a changed user or role, the expected reply, and the response with
/// the fields that it takes from that reply.
macro_rules! logged_rpcs {
    ($($name:ident($request:ident $(, $changed:ident)*): $reply:pat => $response:ident { $($field:ident),* };)+) => {$(
        #[doc = concat!("Executes an `", stringify!($request), "`.")]
        pub async fn $name(host: &impl ServiceHost, call: &Call, request: pb::$request) -> Result<pb::$response, Error> {
            let _in_flight = flow::admit_call(host, call, b"", || 0)?;
            $(mixed_cluster::check_name(host, &request.$changed)?;)*
            match execute(host, call, request).await? {
                (header, Body::Auth($reply)) => Ok(pb::$response { header: Some(header), $($field),* }),
                _ => Err(Error::UnexpectedReply),
            }
        }
    )+};
}

logged_rpcs! {
    enable(AuthEnableRequest): AuthReply::Done => AuthEnableResponse {};
    disable(AuthDisableRequest): AuthReply::Done => AuthDisableResponse {};
    user_delete(AuthUserDeleteRequest, name): AuthReply::Done => AuthUserDeleteResponse {};
    user_grant_role(AuthUserGrantRoleRequest, user, role): AuthReply::Done => AuthUserGrantRoleResponse {};
    user_revoke_role(AuthUserRevokeRoleRequest, name, role): AuthReply::Done => AuthUserRevokeRoleResponse {};
    role_delete(AuthRoleDeleteRequest, role): AuthReply::Done => AuthRoleDeleteResponse {};
    role_revoke_permission(AuthRoleRevokePermissionRequest, role):
        AuthReply::Done => AuthRoleRevokePermissionResponse {};
    status(AuthStatusRequest):
        AuthReply::Status { enabled, revision: auth_revision } => AuthStatusResponse { enabled, auth_revision };
    user_get(AuthUserGetRequest): AuthReply::UserRoles(roles) => AuthUserGetResponse { roles };
    user_list(AuthUserListRequest): AuthReply::Users(users) => AuthUserListResponse { users };
    role_get(AuthRoleGetRequest): AuthReply::Permissions(perm) => AuthRoleGetResponse { perm };
    role_list(AuthRoleListRequest): AuthReply::Roles(roles) => AuthRoleListResponse { roles };
}

/// Executes a command whose response is only a header.
async fn change(
    host: &impl ServiceHost,
    call: &Call,
    command: impl Command,
) -> Result<Option<ResponseHeader>, Error> {
    let _in_flight = flow::admit_call(host, call, b"", || 0)?;
    match execute(host, call, command).await? {
        (header, Body::Auth(AuthReply::Done)) => Ok(Some(header)),
        _ => Err(Error::UnexpectedReply),
    }
}

fn check_new_name(host: &impl ServiceHost, name: &str) -> Result<(), Error> {
    // While a member runs etcd, names that are not UTF-8 are refused.
    mixed_cluster::check_name(host, name)?;
    if name.len() > NAME_BYTES { Err(Error::NameTooLong(name.len())) } else { Ok(()) }
}

/// Removes a password from a request, and returns its hash as the log stores it. If `current` is already a
/// hash of this password with the configured cost, that hash is reused.
async fn hash(
    host: &impl ServiceHost,
    call: &Call,
    password: &mut String,
    current: Option<String>,
) -> Result<String, Error> {
    let _in_flight = flow::admit_call(host, call, b"", || password.len())?;
    Ok(BASE64_STANDARD.encode(host.hash_password(std::mem::take(password), current).await?))
}

/// `Auth/UserAdd`.
pub async fn user_add(
    host: &impl ServiceHost,
    call: &Call,
    mut request: pb::AuthUserAddRequest,
) -> Result<pb::AuthUserAddResponse, Error> {
    check_new_name(host, &request.name)?;
    if request.options.is_some_and(|options| options.no_password) {
        request.password.clear();
    } else {
        request.hashed_password = hash(host, call, &mut request.password, None).await?;
    }
    Ok(pb::AuthUserAddResponse { header: change(host, call, request).await? })
}

/// `Auth/UserChangePassword`.
///
/// A user's open streams are closed when its hash changes. So setting the same password again keeps the
/// current hash. The entry remains an ordinary one, which all releases of Cairn and etcd apply alike.
pub async fn user_change_password(
    host: &impl ServiceHost,
    call: &Call,
    mut request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse, Error> {
    mixed_cluster::check_name(host, &request.name)?;
    if !request.password.is_empty() {
        // Only root gets the comparison with the current hash. Other callers are refused when the entry is
        // applied, and must not learn from the latency whether they have guessed the password.
        let root = Reader::of(host, call, &[Need::Root]).ok();
        let current = root.and_then(|_| host.shared().auth.read(|store| store.password_hash(&request.name)));
        let current = current.and_then(|hash| String::from_utf8(hash.to_vec()).ok());
        request.hashed_password = hash(host, call, &mut request.password, current).await?;
    }
    Ok(pb::AuthUserChangePasswordResponse { header: change(host, call, request).await? })
}

/// `Auth/RoleAdd`.
pub async fn role_add(
    host: &impl ServiceHost,
    call: &Call,
    request: pb::AuthRoleAddRequest,
) -> Result<pb::AuthRoleAddResponse, Error> {
    check_new_name(host, &request.name)?;
    Ok(pb::AuthRoleAddResponse { header: change(host, call, request).await? })
}

/// `Auth/RoleGrantPermission`.
///
/// A grant, as etcd applies it, updates only the first permission with the same start key, and otherwise adds
/// a new one. So an old permission for the same range could remain. If that one permits more than the new
/// one, an extra entry revokes it right before the grant.
///
/// A revocation is avoided where possible, because the role lacks the permission between the two entries,
/// which can cancel watches. But a revocation is also needed if another member may hold the role's
/// permissions in a different order. That is possible for any role while a member runs etcd, and for a large
/// role in every cluster.
pub async fn role_grant_permission(
    host: &impl ServiceHost,
    call: &Call,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Result<pb::AuthRoleGrantPermissionResponse, Error> {
    host.read_index().await?;
    let new = request.perm.clone().unwrap_or_default();
    mixed_cluster::check_name(host, &request.name)?;
    request.perm.iter().try_for_each(|new| mixed_cluster::check_permission(host, call, new))?;
    let has_etcd = host.oldest_etcd().is_some();
    // `kept` is the type of an old permission for the same range that the grant would leave in place.
    // `unordered` has the types of the old permissions for that range if their order on other members is
    // unknown.
    let (kept, unordered) = host.shared().auth.read(|store| {
        (
            store.permission_kept_by_grant(&request.name, &new),
            store.permissions_in_unknown_order(&request.name, &new, has_etcd),
        )
    });
    let header = if kept == Some(new.perm_type) || unordered == [new.perm_type] {
        // The role has this permission already, and applying the grant could add a duplicate. So nothing is
        // proposed.
        Reader::of(host, call, &[Need::Root])?;
        Some(header(host, 0))
    } else if kept.is_some() && new.perm_type() != Type::Readwrite || !unordered.is_empty() {
        let role = request.name.clone();
        let key = new.key;
        let range_end = new.range_end;
        let revoke = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
        // The revocation's error is ignored: it fails if another client has revoked the permission first.
        join(change(host, call, revoke), change(host, call, request)).await.1?
    } else {
        change(host, call, request).await?
    };
    Ok(pb::AuthRoleGrantPermissionResponse { header })
}

/// `Auth/Authenticate`. Neither the response nor its latency shows whether the user exists.
pub async fn authenticate(
    host: &impl ServiceHost,
    call: &Call,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Error> {
    let pb::AuthenticateRequest { name, password } = request;
    call.record(|details| details.request = format!("authenticate:<name:{name}>"));
    let _in_flight = flow::admit_call(host, call, b"", || name.len() + password.len())?;
    log_in(host, call, &name, &password).await
}

/// Checks a password against this process's copy of the users, and returns the auth revision of that copy.
/// Logs a wrong password.
pub(crate) async fn check_password(
    host: &impl ServiceHost,
    call: &Call,
    user: &str,
    password: &str,
) -> Result<u64, Error> {
    let (revision, hash) = host.shared().auth.read(|store| (store.revision(), store.password_hash(user)));
    let hash = hash.and_then(|hash| String::from_utf8(hash.to_vec()).ok());
    let address = call.observer.as_ref().and_then(|observer| observer.address());
    let name = user.to_owned();
    let remote = call.remote();
    let log =
        move || tracing::warn!(user = name, "remote-addr" = remote, "invalid authentication was requested");
    let is_right = host.verify_password(address, password.to_owned(), hash, log).await;
    if is_right == Err(engine::Error::TooManyRequests) {
        flow::Flow::of(host, call, b"").count_refusal(admission::Resource::Calls);
    }
    if !is_right? {
        // `refusal` chooses the error of a failed login for this user.
        return Err(host.shared().auth.read(|store| store.refusal(user)).into());
    }
    Ok(revision)
}

async fn log_in(
    host: &impl ServiceHost,
    call: &Call,
    name: &str,
    password: &str,
) -> Result<pb::AuthenticateResponse, Error> {
    let auth = &host.shared().auth;
    let tokens = &host.service().settings.auth_token;
    // Planted: stale-password-accepted.
    let is_planted = planted::is("stale-password-accepted");
    if !is_planted {
        host.read_index().await?;
    }
    for _ in 0..LOGIN_ATTEMPTS {
        if !auth.is_enabled() {
            return Err(auth::Error::NotEnabled.into());
        }
        let checked = check_password(host, call, name, password).await?;
        let simple_token = tokens.letters(|bytes| host.fill_random(bytes)).ok_or(engine::Error::Stopped)?;
        let request =
            InternalAuthenticateRequest { name: name.to_owned(), password: String::new(), simple_token };
        let reply = propose_anonymously(host, request).await??;
        // If the auth revision has changed, the password may have changed before the token became valid, so
        // the login is repeated.
        if checked == auth.revision() || is_planted {
            let Body::Auth(AuthReply::Authenticated { user, token, revision }) = reply.body else {
                return Err(auth::Error::AuthFailed.into());
            };
            let token = tokens.token(&user, revision, token)?;
            return Ok(pb::AuthenticateResponse { header: Some(header(host, reply.revision)), token });
        }
    }
    Err(auth::Error::OldRevision.into())
}
