//! Identifies the caller of a request, and checks its permissions.
//!
//! [`admit`] checks only what the method's [`Requirement`] demands: any user, or the role `root`. The keys of
//! a request are checked later.
//!
//! A write carries its user's name, and the auth revision at which its member identified the user. When the
//! write is applied, `apply::permission` lists everything that it needs: each key and range of each
//! comparison and operation, in both branches, and the keys of each lease that it names. The first missing
//! permission rejects it on every member, and so does an older auth revision.
//!
//! The permissions that a read needs are listed in the same way. They are checked after its read round and
//! again after reading ([`Reader`]). Each member decides by itself which signed tokens have expired. Expiry
//! therefore decides only who may start a call, and never what an entry does.

use api::key_range::KeyRange;
use api::tenants::compaction_counter;
use api::{Error as Etcd, Method, Requirement};
use apply::permission::{self, Need};
use auth::{Access, Caller, Identity};
use bytes::Bytes;

use crate::{Call, Credentials, Error, ServiceHost};

/// Refuses a method that a learner does not serve.
pub fn check_learner(host: &impl ServiceHost, method: Method) -> Result<(), Error> {
    let is_read = || matches!(method, Method::Watch | Method::RangeStream | Method::Authenticate);
    if !method.is_served_by_learners() && host.is_learner() && !(is_read() && host.serves_reads_as_learner())
    {
        return Err(Etcd::NotSupportedForLearner.into());
    }
    Ok(())
}

/// Checks that a call may start. A transport calls this before it reads the first request.
pub async fn admit(host: &impl ServiceHost, call: &Call) -> Result<(), Error> {
    // The gate refuses requests for keys while this process's data is known to be corrupt or abandoned.
    host.service().gate.check(call.method)?;
    if needs_current_users(host, call.method) {
        Box::pin(crate::consensus::catch_up(host)).await?;
    } else {
        await_token(host, &call.credentials).await;
    }
    if host.shared().auth.is_enabled() {
        match call.method.requirement() {
            Requirement::Open | Requirement::PerRequest => {}
            Requirement::User => require_user(host, &caller(host, call)?)?,
            Requirement::Root if call.method == Method::Compact => {
                allow_compaction(host, &host.shared().cluster.get(), &caller(host, call)?)?;
            }
            Requirement::Root => allow(host, &caller(host, call)?, &[Need::Root])?,
        }
    }
    Ok(())
}

/// Whether admission needs a read round, so that the caller is checked against the cluster's current users
/// and not a stale copy. Requests for keys need none here: writes are checked when they are applied, and
/// reads after their own read round.
fn needs_current_users(host: &impl ServiceHost, method: Method) -> bool {
    match method.requirement() {
        // These methods are declared to respond without waiting for the leader.
        _ if method.skips_auth_wait() => false,
        // The round runs even if authentication seems disabled, since this member may lag. Snapshots, hashes
        // and diffs also rely on this round to see every acknowledged write.
        Requirement::Root => true,
        // `Browse` must also work without a leader, so its handler has no read round. It relies on the round
        // in `admit`, which lets the call proceed if there is no leader.
        Requirement::User if method == Method::Browse => true,
        Requirement::User => host.shared().auth.is_enabled(),
        Requirement::Open | Requirement::PerRequest => {
            // The method belongs to the Auth service.
            method.service() == Method::AuthEnable.service() && host.shared().auth.is_enabled()
        }
    }
}

/// If the token is newer than this member's state, waits for a read round. The member that issued the token
/// may have applied more of the log.
pub async fn await_token(host: &impl ServiceHost, credentials: &Credentials) {
    let Some(token) = credentials.token.as_ref() else { return };
    let tokens = &host.service().settings.auth_token;
    if tokens.is_ahead(&host.shared().auth, token, host.status().applied(), host.now()) {
        // One round covers all tokens issued so far, so a forged index in a token cannot delay the call any
        // longer. If the round fails, the token is later refused as unknown.
        let _ = host.read_index().await;
    }
}

/// Returns the user of these credentials. The caller is anonymous while authentication is disabled.
pub fn authenticate(host: &impl ServiceHost, credentials: &Credentials) -> Result<Caller, auth::Error> {
    let auth = &host.shared().auth;
    let settings = &host.service().settings;
    if !auth.is_enabled() {
        return Ok(Caller::default());
    }
    match (&credentials.token, &credentials.common_name) {
        (Some(token), _) => match settings.auth_token.caller(auth, token, host.now()) {
            // A signed token is revoked if it was issued before its user's password changed.
            Some(caller) if auth.is_revoked(&caller) => Err(auth::Error::OldRevision),
            Some(caller) => Ok(caller),
            None => {
                tracing::warn!("invalid auth token");
                Err(auth::Error::InvalidToken)
            }
        },
        (None, Some(name)) if settings.client_cert_auth => {
            Ok(Caller { revision: auth.revision(), user: name.clone() })
        }
        (None, _) => Ok(Caller::default()),
    }
}

/// The user of a call, by the current users and tokens.
pub(crate) fn caller(host: &impl ServiceHost, call: &Call) -> Result<Caller, auth::Error> {
    // The client of a lock or an election was identified once, when its call began.
    if let Some(identity) = &call.identity {
        return host.shared().auth.read(|store| store.caller(identity));
    }
    let caller = authenticate(host, &call.credentials)?;
    if !caller.user.is_empty() {
        call.record(|details| details.user.clone_from(&caller.user));
    }
    Ok(caller)
}

/// Whether the caller has the role root, or authentication is off.
pub fn is_root(host: &impl ServiceHost, call: &Call) -> bool {
    caller(host, call).is_ok_and(|caller| allow(host, &caller, &[Need::Root]).is_ok())
}

/// Identifies the caller once, for a call that may outlive its token.
pub fn identify(host: &impl ServiceHost, call: &Call) -> Result<Identity, auth::Error> {
    let credentials = &call.credentials;
    // The first argument is true if the call has no token, so that only a certificate can identify its user.
    let identity =
        host.shared().auth.identify(credentials.token.is_none(), || authenticate(host, credentials));
    call.record(|details| identity.as_ref().map_or("", Identity::user).clone_into(&mut details.user));
    identity
}

/// Checks that a caller has all of these permissions now.
pub(crate) fn allow(host: &impl ServiceHost, caller: &Caller, needs: &[Need<'_>]) -> Result<(), auth::Error> {
    permission::check(&host.shared().auth, &host.shared().lessor, caller, needs)
}

/// Checks the permissions of a write early. Call it before enforcing a limit that depends on stored keys,
/// because that refusal would reveal something about the keys. The check at apply time still decides whether
/// the write takes effect.
pub(crate) async fn allow_before_limit(
    host: &impl ServiceHost,
    call: &Call,
    needs: &[Need<'_>],
) -> Result<(), Error> {
    if allow(host, &caller(host, call)?, needs).is_err() {
        // The permission may have been granted through another member.
        Box::pin(host.read_index()).await?;
        allow(host, &caller(host, call)?, needs)?;
    }
    Ok(())
}

/// Checks that a caller may compact. A tenant's user, who only raises its own floor, needs write permission
/// for the tenant's compaction counter, the key with which its kube-apiservers agree on compactions. All
/// others need the role `root`.
pub(crate) fn allow_compaction(
    host: &impl ServiceHost,
    cluster: &apply::Cluster,
    caller: &Caller,
) -> Result<(), auth::Error> {
    match cluster.tenancy.tenants().of_user(&caller.user) {
        Some(tenant) => {
            allow(host, caller, &[Need::Keys(Access::Write, &compaction_counter(&tenant.name), &[])])
        }
        None => allow(host, caller, &[Need::Root]),
    }
}

/// Checks that there is a user, if authentication is enabled.
pub(crate) fn require_user(host: &impl ServiceHost, caller: &Caller) -> Result<(), auth::Error> {
    if host.shared().auth.is_enabled() && caller.is_anonymous() {
        Err(auth::Error::UserEmpty)
    } else {
        Ok(())
    }
}

/// Checks that the token of a request that another member has forwarded belongs to a user with the role
/// `root`.
pub async fn require_root(host: &impl ServiceHost, token: Option<&str>) -> Result<(), auth::Error> {
    let credentials = Credentials { token: token.map(str::to_owned), common_name: None };
    await_token(host, &credentials).await;
    allow(host, &authenticate(host, &credentials)?, &[Need::Root])
}

/// Checks that the caller has the role `root`, according to this process's copy of the users. A login needs a
/// quorum, so the caller may send its password instead of a token.
pub async fn require_root_locally(
    host: &impl ServiceHost,
    call: &Call,
    user: &str,
    password: String,
) -> Result<(), Error> {
    let auth = &host.shared().auth;
    if user.is_empty() || !auth.is_enabled() {
        return Ok(allow(host, &caller(host, call)?, &[Need::Root])?);
    }
    let revision = crate::users::check_password(host, call, user, &password).await?;
    call.record(|details| user.clone_into(&mut details.user));
    Ok(allow(host, &Caller { user: user.to_owned(), revision }, &[Need::Root])?)
}

/// The caller of a read that does not go through the log. Create it after the read round, and check it again
/// after reading.
pub struct Reader(pub(crate) Caller);

impl Reader {
    /// Identifies the caller, and checks that it has all permissions in `needs`.
    pub fn of(host: &impl ServiceHost, call: &Call, needs: &[Need<'_>]) -> Result<Self, Error> {
        let caller = caller(host, call)?;
        allow(host, &caller, needs)?;
        Ok(Self(caller))
    }

    /// Whether the caller has the role `root`, or authentication is disabled.
    pub fn is_root(&self, host: &impl ServiceHost) -> bool {
        allow(host, &self.0, &[Need::Root]).is_ok()
    }

    /// The parts of a range to which the caller has access, in order.
    pub fn permitted(&self, host: &impl ServiceHost, access: Access, range: &KeyRange) -> Vec<KeyRange> {
        host.shared().auth.read(|store| store.permitted(&self.0, access, range))
    }

    /// Checks that the caller may read these keys, too.
    pub(crate) fn may_read(&self, host: &impl ServiceHost, keys: &[Bytes]) -> Result<(), Error> {
        if keys.is_empty() || self.is_root(host) {
            return Ok(());
        }
        let needs: Vec<Need<'_>> = keys.iter().map(|key| Need::Keys(Access::Read, key, &[])).collect();
        Ok(allow(host, &self.0, &needs)?)
    }

    /// The caller's floor, if it is above the real compaction and the caller lacks the role `root`.
    pub fn floor(&self, host: &impl ServiceHost) -> Option<i64> {
        crate::floors::of_user(host, &self.0.user).filter(|_| !self.is_root(host))
    }

    /// Checks that users and roles have not changed since the first check, so that what was read may be
    /// returned.
    pub fn check_again(&self, host: &impl ServiceHost) -> Result<(), Error> {
        // The auth revision is 0 for an anonymous caller, as while authentication is disabled.
        if self.0.revision != 0 && self.0.revision != host.shared().auth.revision() {
            return Err(auth::Error::OldRevision.into());
        }
        Ok(())
    }
}

/// The caller of a long-lived stream. The stream is closed when the caller loses the permission that it
/// needs, and is not affected by other changes of users.
pub struct LongCall {
    identity: Identity,
    right: Right,
    /// [`auth::Auth::changes`] at the last check.
    seen: u64,
}

/// The permission that a long-lived stream needs.
pub enum Right {
    /// The role `root`.
    Root,
    /// The permission to read from a key to a range end.
    Read(Bytes, Bytes),
}

impl LongCall {
    /// Identifies the caller, and checks that it has the permission `right`.
    pub fn of(host: &impl ServiceHost, call: &Call, right: Right) -> Result<Self, Error> {
        let seen = host.shared().auth.changes();
        let call = Self { identity: identify(host, call)?, right, seen };
        call.check(host)?;
        Ok(call)
    }

    fn check(&self, host: &impl ServiceHost) -> Result<(), auth::Error> {
        let need = match &self.right {
            Right::Root => Need::Root,
            Right::Read(key, range_end) => Need::Keys(Access::Read, key, range_end),
        };
        allow(host, &host.shared().auth.read(|store| store.caller(&self.identity))?, &[need])
    }

    /// Checks the permission again if users or roles have changed.
    pub fn check_again(&mut self, host: &impl ServiceHost) -> Result<(), Error> {
        let changes = host.shared().auth.changes();
        if self.seen != changes {
            self.check(host)?;
            self.seen = changes;
        }
        Ok(())
    }
}
