//! The permissions of a tenant's role after `tenant set`, which grants only what its flags ask for.

use api::authpb::Permission;
use api::authpb::permission::Type;
use api::cairnpb::Tenant;
use api::key_range::{KeyRange, prefix_end};
use api::tenants::compaction_counter;
use bytes::Bytes;

/// Which of the flags that concern access were given.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    pub(super) user: bool,
    pub(super) prefix: bool,
}

/// What a role may do with the tenant's prefix, if it has a permission for exactly that.
pub(super) fn on_prefix(role: &[Permission], tenant: &Tenant) -> Option<Type> {
    let end = prefix_end(&tenant.prefix);
    role.iter().find(|one| one.key == tenant.prefix && one.range_end == end).map(Permission::perm_type)
}

/// The permissions that replace `found`, in the order in which to grant them. `before` is the tenant, if it had a user.
pub(super) fn wanted(
    found: &[Permission],
    before: Option<&Tenant>,
    tenant: &Tenant,
    asked: Asked,
) -> Vec<Permission> {
    let range = |one: &Permission| KeyRange::from_request(&one.key, &one.range_end);
    let inside =
        |one: &Permission, tenant: &Tenant| range(one).intersection(&KeyRange::prefix(&tenant.prefix));
    let permission = |kind: Type, key, range_end| Permission { perm_type: kind.into(), key, range_end };
    let counter = compaction_counter(&tenant.name);
    let is_counter = |one: &Permission| one.key == counter && one.range_end.is_empty();
    // Any permission in the prefix shows that the role is as an operator wants it.
    let is_set_up = before
        .is_some_and(|before| found.iter().any(|one| !is_counter(one) && !inside(one, before).is_empty()));
    let is_new = asked.user && !is_set_up;
    let moved = before.filter(|_| asked.prefix).and_then(|before| on_prefix(found, before));
    let kind = on_prefix(found, tenant).or(moved).or(is_new.then_some(Type::Readwrite));

    let mut wanted = found.to_vec();
    // A role gets its prefix last, so one that has it is not left from an interrupted move.
    let is_in_place =
        before.is_some_and(|before| before.prefix == tenant.prefix) && on_prefix(found, tenant).is_some();
    if asked.prefix && !is_in_place || is_new {
        let is_former = |one: &Permission| {
            before.is_some_and(|before| {
                before.prefix != tenant.prefix && range(one) == KeyRange::prefix(&before.prefix)
            })
        };
        wanted.retain(|one| is_counter(one) || inside(one, tenant) == range(one) && !is_former(one));
    }
    // Before the prefix, so that a command that is interrupted in between can be repeated.
    if is_new && kind == Some(Type::Readwrite) && !found.iter().any(is_counter) {
        wanted.push(permission(Type::Readwrite, counter.clone(), Bytes::new()));
    }
    if on_prefix(&wanted, tenant).is_none() {
        wanted.extend(kind.map(|kind| permission(kind, tenant.prefix.clone(), prefix_end(&tenant.prefix))));
    }
    wanted
}
