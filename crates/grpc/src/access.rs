//! The caller of a method, and whether the call may begin.
//!
//! Every method has a line in [`gate`]; others are refused. Most calls are checked twice: here only for a user, or for
//! the role `root`; and against the keys of the request where it is read or applied.

use std::net::SocketAddr;

use apply::permission::Need;
use auth::{Access, Caller, Identity};
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderName};
use server::{Credentials, Member};
use tonic::Status;

use crate::{facts, status};

/// The name in a client's certificate, which the handshake has verified. The gateway puts it among the extensions of the
/// client's requests. It counts only with `--client-cert-auth`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The subject's common name; empty if it has none.
    pub common_name: String,
}

/// Where a call comes from. The gateway puts it among the extensions of the client's requests, unless it is a Unix socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientAddress(pub SocketAddr);

/// The headers that hold a token: the Go client's, and the JSON gateway's.
const TOKENS: [HeaderName; 2] = [HeaderName::from_static("token"), AUTHORIZATION];

/// Marks a call that came through a JSON gateway: its certificate is the gateway's, not the client's.
const GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// What a caller must be before a call begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gate {
    /// Anybody: there may be no token yet, or the answer is public.
    Open,
    /// The service checks the caller against the request, or the request is checked where it is applied.
    CheckedLater,
    /// Any user.
    User,
    /// The role `root`.
    Root,
}

/// The gate of a method; none for unknown methods.
pub(crate) fn gate(service: &str, method: &str) -> Option<Gate> {
    Some(match (service, method) {
        // Read at a revision of users and roles, or applied under the caller's name.
        ("etcdserverpb.KV", "Range" | "RangeStream" | "Put" | "DeleteRange" | "Txn") => Gate::CheckedLater,
        ("etcdserverpb.KV", "Compact") => Gate::Root,
        // Each watcher, and each renewal, by itself.
        ("etcdserverpb.Watch", "Watch") => Gate::CheckedLater,
        ("etcdserverpb.Lease", "LeaseKeepAlive") => Gate::CheckedLater,
        ("etcdserverpb.Lease", "LeaseGrant") => Gate::User,
        // The keys of the lease are checked later.
        ("etcdserverpb.Lease", "LeaseRevoke" | "LeaseTimeToLive" | "LeaseLeases") => Gate::User,
        ("etcdserverpb.Cluster", "MemberAdd" | "MemberRemove" | "MemberUpdate" | "MemberPromote") => {
            Gate::Root
        }
        // After a linearizable read: the user may be new.
        ("etcdserverpb.Cluster", "MemberList") => Gate::CheckedLater,
        // Changing one takes the role `root`, which the service checks.
        ("etcdserverpb.Maintenance", "Alarm") => Gate::User,
        ("etcdserverpb.Maintenance", "Status") => Gate::User,
        ("etcdserverpb.Maintenance", "Defragment" | "Hash" | "HashKV" | "Snapshot") => Gate::Root,
        ("etcdserverpb.Maintenance", "MoveLeader" | "Downgrade") => Gate::Root,
        ("etcdserverpb.Auth", "Authenticate") => Gate::Open,
        // Checked where they are applied.
        ("etcdserverpb.Auth", "AuthEnable" | "AuthDisable" | "AuthStatus") => Gate::CheckedLater,
        ("etcdserverpb.Auth", "UserAdd" | "UserGet" | "UserList" | "UserDelete") => Gate::CheckedLater,
        ("etcdserverpb.Auth", "UserChangePassword" | "UserGrantRole" | "UserRevokeRole") => {
            Gate::CheckedLater
        }
        ("etcdserverpb.Auth", "RoleAdd" | "RoleGet" | "RoleList" | "RoleDelete") => Gate::CheckedLater,
        ("etcdserverpb.Auth", "RoleGrantPermission" | "RoleRevokePermission") => Gate::CheckedLater,
        // They call the KV and lease services in the caller's name.
        ("v3lockpb.Lock", "Lock" | "Unlock") => Gate::CheckedLater,
        ("v3electionpb.Election", "Campaign" | "Proclaim" | "Leader" | "Observe" | "Resign") => {
            Gate::CheckedLater
        }
        // The key is checked later.
        ("cairnpb.Inspect", "Render") => Gate::User,
        ("cairnpb.Inspect", "Largest" | "Search" | "Members") => Gate::Root,
        ("cairnpb.Inspect", "BackUp") => Gate::Root,
        // They tell of all keys.
        ("cairnpb.Inspect", "Overview" | "Usage" | "History" | "Moment") => Gate::Root,
        ("cairnpb.Inspect", "Diff" | "Log" | "Locks" | "Top" | "Curves") => Gate::Root,
        ("grpc.health.v1.Health", "Check" | "List" | "Watch") => Gate::Open,
        // The descriptors of the API are public.
        (service, _) if service.starts_with(crate::reflection::PREFIX) => Gate::Open,
        _ => return None,
    })
}

/// Whether the caller must be checked by the users and roles of now, and not by those that this member has applied. Requests
/// for keys need not wait: writes are checked again where they are applied, and reads once they have asked the leader.
pub(crate) fn needs_current_users(member: &Member, service: &str, method: &str, gate: Gate) -> bool {
    match (service, method) {
        // It must be answered without a leader, at once.
        ("etcdserverpb.Maintenance", "Status") | ("cairnpb.Inspect", "Overview" | "Top" | "Curves") => false,
        ("cairnpb.Inspect", "Members") => false,
        ("etcdserverpb.Auth", "Authenticate" | "AuthStatus") => false,
        // Authentication may have been enabled.
        _ if gate == Gate::Root => true,
        ("etcdserverpb.Auth", _) => member.auth().is_enabled(),
        _ => gate == Gate::User && member.auth().is_enabled(),
    }
}

/// The credentials that a call brings.
pub(crate) fn credentials(headers: &HeaderMap, extensions: &Extensions) -> Credentials {
    let token = TOKENS.iter().find_map(|name| headers.get(name)).map(|value| {
        // A value that is no text is an invalid token, not a missing one.
        let token = value.to_str().unwrap_or_default();
        token.strip_prefix("Bearer ").unwrap_or(token).to_owned()
    });
    let certificate = extensions.get::<ClientCertificate>().filter(|_| !headers.contains_key(GATEWAY));
    Credentials { token, common_name: certificate.map(|certificate| certificate.common_name.clone()) }
}

/// The user who makes a call, by the current users and tokens. Locks and elections have identified theirs before.
pub(crate) fn caller(member: &Member, extensions: &Extensions) -> Result<Caller, Status> {
    if let Some(identity) = extensions.get::<Identity>() {
        return member.auth().read(|store| store.caller(identity)).map_err(status::auth);
    }
    let nobody = Credentials::default();
    identified(member, extensions.get::<Credentials>().unwrap_or(&nobody), extensions).map_err(status::auth)
}

/// The user of these credentials, which is noted as that of the call.
fn identified(
    member: &Member,
    credentials: &Credentials,
    extensions: &Extensions,
) -> Result<Caller, auth::Error> {
    let caller = member.caller(credentials)?;
    if !caller.user.is_empty() {
        facts::note(extensions, |learned| learned.user.clone_from(&caller.user));
    }
    Ok(caller)
}

/// The caller of a read that does not go through the log. Its permissions are checked once everything is applied that the
/// read must see, and again after reading: users and roles may have changed in between.
pub(crate) struct Reader(Caller);

impl Reader {
    /// The caller, if all of `needs` is permitted.
    pub(crate) fn of(member: &Member, extensions: &Extensions, needs: &[Need<'_>]) -> Result<Self, Status> {
        let caller = caller(member, extensions)?;
        member.allow(&caller, needs).map_err(status::auth)?;
        Ok(Self(caller))
    }

    /// Checks that the caller may read these keys, too.
    pub(crate) fn may_read(&self, member: &Member, keys: &[Bytes]) -> Result<(), Status> {
        let root = member.allow(&self.0, &[Need::Root]);
        if keys.is_empty() || root.is_ok() {
            return Ok(());
        }
        let needs: Vec<Need<'_>> = keys.iter().map(|key| Need::Keys(Access::Read, key, &[])).collect();
        member.allow(&self.0, &needs).map_err(status::auth)
    }

    /// Checks that users and roles have not changed since the first check.
    pub(crate) fn check_again(&self, member: &Member) -> Result<(), Status> {
        member.check_auth_unchanged(&self.0).map_err(status::auth)
    }
}

/// The caller of a call whose answer is long. The call ends when the caller loses the right to it, and other changes of users do
/// not matter to it.
pub(crate) struct LongCall {
    identity: Identity,
    right: Right,
    /// [`auth::Auth::changes`] when it was last checked.
    seen: u64,
}

/// What a long call takes.
pub(crate) enum Right {
    /// The role `root`.
    Root,
    /// Reading these keys, given by a key and a range end.
    Read(Bytes, Bytes),
}

impl LongCall {
    /// The caller, if the right is there.
    pub(crate) fn of(member: &Member, extensions: &Extensions, right: Right) -> Result<Self, Status> {
        let seen = member.auth().changes();
        let nobody = Credentials::default();
        let identity = member.identify(extensions.get::<Credentials>().unwrap_or(&nobody));
        let identity = identity.map_err(status::auth)?;
        facts::note(extensions, |learned| identity.user().clone_into(&mut learned.user));
        let call = Self { identity, right, seen };
        call.check(member)?;
        Ok(call)
    }

    fn check(&self, member: &Member) -> Result<(), Status> {
        let need = match &self.right {
            Right::Root => Need::Root,
            Right::Read(key, range_end) => Need::Keys(Access::Read, key, range_end),
        };
        let caller = member.auth().read(|store| store.caller(&self.identity)).map_err(status::auth)?;
        member.allow(&caller, &[need]).map_err(status::auth)
    }

    /// Checks the right again if users or roles have changed.
    pub(crate) fn check_again(&mut self, member: &Member) -> Result<(), Status> {
        let changes = member.auth().changes();
        if self.seen != changes {
            self.check(member)?;
            self.seen = changes;
        }
        Ok(())
    }
}

/// Checks the caller of a call before it begins.
pub(crate) fn admit(
    member: &Member,
    gate: Gate,
    credentials: &Credentials,
    extensions: &Extensions,
) -> Result<(), Status> {
    if !member.auth().is_enabled() {
        return Ok(());
    }
    if matches!(gate, Gate::Open | Gate::CheckedLater) {
        return Ok(());
    }
    let caller = identified(member, credentials, extensions).map_err(status::auth)?;
    let allowed = match gate {
        Gate::Root => member.allow(&caller, &[Need::Root]),
        _ => member.require_somebody(&caller),
    };
    allowed.map_err(status::auth)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn every_method_has_a_permission_check() {
        for (service, method, _) in ports::calls::METHODS {
            assert!(gate(service, method).is_some(), "{service}/{method}");
        }
        for (service, method) in [
            ("etcdserverpb.KV", "Drop"),
            ("etcdserverpb.Lease", ""),
            ("etcdserverpb.Auth", "UserPromote"),
            ("", ""),
        ] {
            assert_eq!(gate(service, method), None, "{service}/{method}");
        }
    }

    /// As in etcd since an advisory: some of these methods had no check before.
    #[test]
    fn maintenance_methods_need_the_root_role() {
        let root: Vec<String> = ports::calls::METHODS
            .iter()
            .filter(|(service, method, _)| gate(service, method) == Some(Gate::Root))
            .map(|(service, method, _)| format!("{}/{method}", service.split('.').nth(1).unwrap()))
            .collect();
        assert_eq!(
            root.join(" "),
            "KV/Compact Cluster/MemberAdd Cluster/MemberRemove Cluster/MemberUpdate Cluster/MemberPromote \
             Maintenance/Defragment Maintenance/Hash Maintenance/HashKV Maintenance/Snapshot \
             Maintenance/MoveLeader Maintenance/Downgrade Inspect/Overview Inspect/BackUp Inspect/Usage \
             Inspect/Largest Inspect/Search Inspect/Members Inspect/History \
             Inspect/Moment Inspect/Diff Inspect/Log Inspect/Locks Inspect/Top Inspect/Curves"
        );
    }

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn a_token_is_found_in_both_headers() {
        let token = |pairs| credentials(&headers(pairs), &Extensions::new()).token;
        assert_eq!(token(&[("token", "a.1")]).as_deref(), Some("a.1"));
        assert_eq!(token(&[("authorization", "a.1")]).as_deref(), Some("a.1"));
        assert_eq!(token(&[("authorization", "Bearer a.1")]).as_deref(), Some("a.1"));
        assert_eq!(token(&[("authorization", "b.2"), ("token", "a.1")]).as_deref(), Some("a.1"));
        assert_eq!(token(&[("token", "")]).as_deref(), Some(""), "an empty token is invalid, not missing");
        assert_eq!(token(&[]), None);
    }

    #[test]
    fn the_gateways_certificate_is_not_its_clients() {
        let mut extensions = Extensions::new();
        extensions.insert(ClientCertificate { common_name: "ann".into() });
        let name = |pairs| credentials(&headers(pairs), &extensions).common_name;
        assert_eq!(name(&[]).as_deref(), Some("ann"));
        assert_eq!(name(&[("grpcgateway-accept", "*/*")]), None);
    }
}
