//! Plans the writes of `tenant set`, as a pure function of the cluster's state. A tenant can have a user, who
//! gets access to the tenant's prefix through the tenant's *role*. The command grants only the access that
//! its flags request. A *move* is a change of the tenant's prefix.
//!
//! The writes are separate requests, and the command can be interrupted after each. Their order makes that
//! harmless:
//!
//! 1. A previous user loses the role, before the role gains anything.
//! 2. The role changes. It keeps its former prefix until it has the new one, so that a repeated command still
//!    finds whether the permission was read-only.
//! 3. The prefix and the user are saved. Until then, a repeated command sees what the first one saw.
//! 4. The new user gains the role, only after the role's other permissions are revoked.
//!
//! Between steps 2 and 3, the role has a prefix that the tenant lacks, which looks like a permission that the
//! operator has granted. So a move first stores that prefix in a [record](move_record). After an
//! interruption, any later `tenant set` finds the record, and moves the role to the prefix that this later
//! command saves.
//!
//! Each change of users or roles raises the auth revision, which makes clients' requests in flight fail. So
//! the plan leaves out every write that would change nothing.

#[cfg(test)]
mod tests;

use api::authpb::Permission;
use api::authpb::permission::Type;
use api::cairnpb::ChangeTenantRequest;
use api::key_range::{KeyRange, prefix_end};
use api::tenants::compaction_counter;
use apply::tenancy::{Tenant, Tenants};
use bytes::Bytes;

use crate::base::shell;

/// The name of a tenant's role.
pub(super) fn role(tenant: &str) -> String {
    format!("tenant-{tenant}")
}

/// The name of the role that records an unfinished move of a tenant. This role has the permissions that moves
/// were about to grant, and is granted to no user.
pub(super) fn move_record(tenant: &str) -> String {
    format!("moving-tenant-{tenant}")
}

/// A valid request, with the tenant before and after it.
#[derive(Debug)]
pub(super) struct Change {
    request: ChangeTenantRequest,
    before: Option<Tenant>,
    pub(super) after: Tenant,
}

/// The tenant's role and user before the change.
#[derive(Debug, Default)]
pub(super) struct Access {
    /// The permissions of the tenant's role; `None` if the role does not exist.
    pub(super) role: Option<Vec<Permission>>,
    /// The users that have the role. Only the new user and the users that the change
    /// [replaces](Change::replaces) need to be listed.
    pub(super) holders: Vec<String>,
    /// Whether the tenant's new user exists.
    pub(super) has_user: bool,
    /// The permissions in the [record](move_record) of a move; none if there is no record.
    pub(super) record: Option<Vec<Permission>>,
}

/// One request that writes.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// Saves the tenant itself.
    Save(ChangeTenantRequest),
    /// Revokes the tenant's role from this user.
    RevokeRole(String),
    AddRole,
    Revoke(Permission),
    Grant(Permission),
    AddUser,
    GrantRole,
    /// This step and the next two create, extend and delete the [record](move_record) of a move.
    AddRecord,
    Record(Permission),
    DeleteRecord,
}

impl Change {
    /// Validates a request as a member would. The role is changed before the request is sent, so a member's
    /// own refusal would come too late.
    pub(super) fn new(tenants: &Tenants, mut request: ChangeTenantRequest) -> Result<Change, String> {
        let before = tenants.named(&request.name).cloned();
        let user = request.user.as_ref().or(before.as_ref().map(|before| &before.user));
        if let Some(prefix) = &request.prefix
            && user.is_some_and(|user| !user.is_empty())
            && before.as_ref().is_none_or(|before| before.user.is_empty() || before.prefix != *prefix)
            // A prefix such as `/cp1` looks like an `--etcd-prefix`, to which kube-apiserver appends a slash.
            // So a slash is appended here too, when a user first gets access to that prefix.
            && prefix.starts_with(b"/")
            && prefix.last().is_some_and(u8::is_ascii_alphanumeric)
        {
            request.prefix = Some([&prefix[..], b"/"].concat().into());
        }
        let after = tenants
            .check_proposal(&request)
            .map_err(|error| error.to_string())?
            .ok_or("tenant set removes no tenant")?;
        Ok(Change { request, before, after })
    }

    /// Whether `--user` was given.
    pub(super) fn sets_user(&self) -> bool {
        self.request.user.is_some()
    }

    /// The tenant before the change, if it had a user. Otherwise the role is not in use, and can only be a
    /// leftover, such as from a removed tenant.
    fn in_use(&self) -> Option<&Tenant> {
        self.before.as_ref().filter(|before| !before.user.is_empty())
    }

    /// Whether this change takes the role away from `user`. That affects the tenant's previous user. If the
    /// tenant gets its first user, it affects every other holder of the leftover role.
    pub(super) fn replaces(&self, user: &str) -> bool {
        let is_previous = self.in_use().map_or(!self.after.user.is_empty(), |before| before.user == user);
        is_previous && user != self.after.user
    }

    /// The writes, in their order.
    pub(super) fn steps(&self, access: &Access) -> Result<Vec<Step>, String> {
        let replaced = access.holders.iter().filter(|user| self.replaces(user));
        let mut steps = Vec::from_iter(replaced.cloned().map(Step::RevokeRole));
        let grants = self.sets_user() && !self.after.user.is_empty();
        steps.extend((grants && access.role.is_none()).then_some(Step::AddRole));
        if !self.after.user.is_empty() {
            steps.extend(self.permissions(access)?);
        }
        if !steps.is_empty() {
            steps.splice(..0, self.support_probe().map(Step::Save));
        }
        let has_record = access.record.is_some() || steps.contains(&Step::AddRecord);
        steps.push(Step::Save(self.request.clone()));
        steps.extend(has_record.then_some(Step::DeleteRecord));
        steps.extend((grants && !access.has_user).then_some(Step::AddUser));
        steps.extend((grants && !access.holders.contains(&self.after.user)).then_some(Step::GrantRole));
        Ok(steps)
    }

    /// The part of the request that the cluster refuses unless the releases of all members support it: the
    /// creation of a tenant, or a write rate. This part changes no access, so it is saved first, and a
    /// refusal leaves the role untouched.
    fn support_probe(&self) -> Option<ChangeTenantRequest> {
        let without_user = ChangeTenantRequest { user: None, ..self.request.clone() };
        match self.before {
            None => Some(without_user),
            Some(_) => without_user.write_rate.is_some_and(|rate| rate > 0).then_some(ChangeTenantRequest {
                prefix: None,
                quota: None,
                ..without_user
            }),
        }
    }

    /// The steps that change the role's permissions. A role without access to any of the tenant's keys is
    /// *set up*: it gets the tenant's prefix. After a change of the prefix, the role is moved. In all other
    /// cases, there are no steps.
    fn permissions(&self, access: &Access) -> Result<Vec<Step>, String> {
        let found = access.role.as_deref().unwrap_or_default();
        let recorded = access.record.as_deref().unwrap_or_default();
        let Tenant { name, prefix, .. } = &self.after;
        // The key with which the tenant's Kubernetes API servers coordinate compactions. It lies outside of
        // the prefix, and its permission never moves.
        let counter = compaction_counter(name);
        let (counters, found): (Vec<Permission>, Vec<Permission>) =
            found.iter().cloned().partition(|one| one.key == counter && one.range_end.is_empty());
        // The keys that a permission and a prefix have in common.
        let shared = |one: &Permission, prefix| range(one).intersection(&KeyRange::prefix(prefix));
        let is_inside = |one: &Permission| shared(one, prefix) == range(one);
        // Whether the role already has access to any of the tenant's keys.
        let is_set_up = self.in_use().is_some_and(|before| {
            found.iter().any(|one| is_inside(one) || !shared(one, &before.prefix).is_empty())
        });
        // The permissions of interrupted moves to other prefixes than the one that this change saves.
        let abandoned =
            Vec::from_iter(recorded.iter().filter(|one| self.in_use().is_some() && !is_on(one, prefix)));
        let former = self.in_use().map(|before| &before.prefix).filter(|former| *former != prefix);
        let is_moved = former.is_some() || !abandoned.is_empty();
        let recorded_kind = recorded.first().filter(|_| is_moved).map(Permission::perm_type);
        // Whether this change sets the role up.
        let is_new = self.sets_user() && !is_set_up && recorded_kind.is_none();
        if !is_new && !is_moved {
            return Ok(Vec::new());
        }
        let is_former = |one: &Permission| {
            former.is_some_and(|former| is_on(one, former))
                || abandoned.iter().any(|other| is_on(one, &other.key))
        };
        // The permission type for the new prefix: that of the former prefix, or the recorded one, or
        // `readwrite` for a new role.
        let kind = former.and_then(|former| on_prefix(&found, former)).or(recorded_kind);
        let kind = kind.or(is_new.then_some(Type::Readwrite));
        if self.sets_user() && kind.is_none() && !found.iter().any(is_inside) {
            // This move would leave the role empty, and a repetition of the command would then set it up with
            // `readwrite`. So it is refused.
            let role = role(name);
            let prefix = shell::word(prefix);
            return Err(format!(
                "role {role} has no permission for exactly the tenant's prefix, so it cannot be moved; first \
                 grant it what it needs in the new prefix, as with `cairn role grant-permission {role} read \
                 {prefix} --prefix`"
            ));
        }
        let permission = |kind: Type, key, range_end| Permission { perm_type: kind.into(), key, range_end };
        // A setup or a change of the prefix also revokes the role's permissions outside of the new prefix.
        let clears = is_new || former.is_some();
        let elsewhere = found.iter().filter(|one| clears && !is_inside(one) && !is_former(one));
        let mut steps = Vec::from_iter(elsewhere.cloned().map(Step::Revoke));
        let present = on_prefix(&found, prefix);
        // The compaction counter is granted before the prefix, because a role with the prefix counts as set
        // up. After an interruption between the two grants, a repeated command would otherwise never grant
        // the counter.
        if is_new && counters.is_empty() && present.or(kind) == Some(Type::Readwrite) {
            steps.push(Step::Grant(permission(Type::Readwrite, counter, Bytes::new())));
        }
        let wanted = kind.map(|kind| permission(kind, prefix.clone(), prefix_end(prefix)));
        if let Some(wanted) =
            wanted.clone().filter(|_| former.is_some() && on_prefix(recorded, prefix).is_none())
        {
            steps.extend(access.record.is_none().then_some(Step::AddRecord));
            steps.push(Step::Record(wanted));
        }
        steps.extend(wanted.filter(|_| present.is_none()).map(Step::Grant));
        // The former prefix is revoked last, so that running clients keep access to the keys that are in both
        // prefixes.
        steps.extend(found.iter().filter(|one| is_former(one)).cloned().map(Step::Revoke));
        Ok(steps)
    }
}

/// What a role may do with a prefix, if it has a permission for exactly that.
pub(super) fn on_prefix(role: &[Permission], prefix: &Bytes) -> Option<Type> {
    role.iter().find(|one| is_on(one, prefix)).map(Permission::perm_type)
}

fn is_on(permission: &Permission, prefix: &Bytes) -> bool {
    permission.key == prefix && permission.range_end == prefix_end(prefix)
}

fn range(permission: &Permission) -> KeyRange {
    KeyRange::from_request(&permission.key, &permission.range_end)
}
