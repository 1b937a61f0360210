//! Identifies the caller of a request, and checks its permissions.
//!
//! [`admit`] checks only what the method's row requires: a user, or the role `root`. The keys of a request are checked later.
//!
//! A write carries its user's name, and the auth revision at which its member identified the user. Where it is applied,
//! `apply::permission` lists everything that it needs: each key and range of each comparison and operation, in both branches, and
//! the keys of each lease that it names. The first unmet need rejects it on every member, and so does an older auth revision.
//!
//! A read is checked against the same lists, after its read round and again after reading ([`Reader`]). Each member decides by itself
//! which signed tokens have expired. That decides who may start a call, and never what an entry does.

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

/// Whether the caller must be checked against the cluster's current users, and not those that this member has applied. Requests
/// for keys need not wait: writes are checked where they are applied, and reads after their read round.
fn needs_current_users(host: &impl ServiceHost, method: Method) -> bool {
    match method.requirement() {
        _ if method.skips_auth_wait() => false,
        // Authentication may have been enabled since. Snapshots, hashes and diffs also rely on this round to
        // see every acknowledged write.
        Requirement::Root => true,
        // It has no read round of its own, so that it also works without a leader.
        Requirement::User if method == Method::Browse => true,
        Requirement::User => host.shared().auth.is_enabled(),
        Requirement::Open | Requirement::PerRequest => {
            method.service() == Method::AuthEnable.service() && host.shared().auth.is_enabled()
        }
    }
}

/// Waits until this member can know a token. The member that issued it may have applied more of the log.
pub async fn await_token(host: &impl ServiceHost, credentials: &Credentials) {
    let Some(token) = credentials.token.as_ref() else { return };
    let tokens = &host.service().settings.auth_token;
    if tokens.is_ahead(&host.shared().auth, token, host.status().applied(), host.now()) {
        // One round covers all tokens issued so far, so an invented index cannot delay the call. Without a leader the token is
        // unknown.
        let _ = host.read_index().await;
    }
}

/// The user of these credentials. It is anonymous while authentication is disabled.
pub fn authenticate(host: &impl ServiceHost, credentials: &Credentials) -> Result<Caller, auth::Error> {
    let (auth, settings) = (&host.shared().auth, &host.service().settings);
    if !auth.is_enabled() {
        return Ok(Caller::default());
    }
    match (&credentials.token, &credentials.common_name) {
        (Some(token), _) => match settings.auth_token.caller(auth, token, host.now()) {
            // A signed token from before a change of its user's password.
            Some(caller) if auth.has_ended(&caller) => Err(auth::Error::OldRevision),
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

/// The lasting identity of a caller, for a call that may outlive its token.
pub fn identify(host: &impl ServiceHost, call: &Call) -> Result<Identity, auth::Error> {
    let credentials = &call.credentials;
    let identity =
        host.shared().auth.identify(credentials.token.is_none(), || authenticate(host, credentials));
    call.record(|details| identity.as_ref().map_or("", Identity::user).clone_into(&mut details.user));
    identity
}

/// Checks that a caller has all of these permissions now.
pub(crate) fn allow(host: &impl ServiceHost, caller: &Caller, needs: &[Need<'_>]) -> Result<(), auth::Error> {
    permission::check(&host.shared().auth, &host.shared().lessor, caller, needs)
}

/// Checks the permissions of a write before a limit that depends on stored keys, whose refusal would reveal them. The check in the
/// log still decides whether the write is applied.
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

/// Checks that a caller may compact: it has the role `root`, or a tenant with a floor of its own.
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
    if host.shared().auth.is_enabled() && caller.is_nobody() { Err(auth::Error::UserEmpty) } else { Ok(()) }
}

/// Checks that the token of a request that another member has forwarded belongs to a user with the role `root`.
pub async fn require_root(host: &impl ServiceHost, token: Option<&str>) -> Result<(), auth::Error> {
    let credentials = Credentials { token: token.map(str::to_owned), common_name: None };
    await_token(host, &credentials).await;
    allow(host, &authenticate(host, &credentials)?, &[Need::Root])
}

/// Checks that the caller has the role `root`, by the users that this process has. A login needs a quorum, so the caller may
/// send its password instead of a token.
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

/// The caller of a read that does not go through the log. Create it after the read round, and check it again after reading.
pub struct Reader(pub(crate) Caller);

impl Reader {
    /// The caller, if all of `needs` is permitted.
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

    /// Checks that users and roles have not changed since the first check, so that what was read may be returned.
    pub fn check_again(&self, host: &impl ServiceHost) -> Result<(), Error> {
        if self.0.revision != 0 && self.0.revision != host.shared().auth.revision() {
            return Err(auth::Error::OldRevision.into());
        }
        Ok(())
    }
}

/// The caller of a long stream. The stream ends when the caller loses its right, and ignores other changes of users.
pub struct LongCall {
    identity: Identity,
    right: Right,
    /// [`auth::Auth::changes`] at the last check.
    seen: u64,
}

/// What a long stream needs.
pub enum Right {
    /// The role `root`.
    Root,
    /// The permission to read from a key to a range end.
    Read(Bytes, Bytes),
}

impl LongCall {
    /// The caller, if it has the right.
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

    /// Checks the right again if users or roles have changed.
    pub fn check_again(&mut self, host: &impl ServiceHost) -> Result<(), Error> {
        let changes = host.shared().auth.changes();
        if self.seen != changes {
            self.check(host)?;
            self.seen = changes;
        }
        Ok(())
    }
}
