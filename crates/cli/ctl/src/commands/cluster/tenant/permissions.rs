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

/// The permissions that cover the tenant's prefix and further keys. An operator has granted them, or an interrupted move has left them.
pub(super) fn wider<'a>(role: &'a [Permission], tenant: &Tenant) -> impl Iterator<Item = &'a Permission> {
    let prefix = KeyRange::prefix(&tenant.prefix);
    role.iter().filter(move |one| range(one) != prefix && range(one).intersection(&prefix) == prefix)
}

fn range(permission: &Permission) -> KeyRange {
    KeyRange::from_request(&permission.key, &permission.range_end)
}

#[derive(Debug, PartialEq)]
pub(super) enum Change<'a> {
    Grant(&'a Permission),
    Revoke(&'a Permission),
}

/// The steps from `found` to `wanted`. Revocations come first, since a repeated command takes a role with the tenant's prefix for
/// complete. But running clients must keep the keys that are in both the old and the new prefix.
pub(super) fn changes<'a>(found: &'a [Permission], wanted: &'a [Permission]) -> Vec<Change<'a>> {
    let granted = || wanted.iter().filter(|one| !found.contains(one));
    let (late, early): (Vec<_>, Vec<_>) = found
        .iter()
        .filter(|one| !wanted.contains(one))
        .partition(|old| granted().any(|new| !range(old).intersection(&range(new)).is_empty()));
    let [early, late] = [early, late].map(|revoked| revoked.into_iter().map(Change::Revoke));
    early.chain(granted().map(Change::Grant)).chain(late).collect()
}

#[cfg(test)]
mod tests {
    use super::Change::{Grant, Revoke};
    use super::*;

    #[test]
    fn a_move_revokes_first_unless_the_prefixes_share_keys() {
        let [shop, orders, blog] = ["/shop/", "/shop/orders/", "/blog/"].map(|prefix| Permission {
            perm_type: Type::Readwrite.into(),
            key: prefix.into(),
            range_end: prefix_end(prefix.as_bytes()),
        });
        for (old, new) in [(&shop, &orders), (&orders, &shop)] {
            let (found, wanted) = ([old.clone(), blog.clone()], [new.clone()]);
            assert_eq!(changes(&found, &wanted), [Revoke(&blog), Grant(new), Revoke(old)]);
        }
        let interrupted = [shop.clone(), orders.clone(), blog];
        let tenant = Tenant { prefix: orders.key, ..Tenant::default() };
        assert_eq!(Vec::from_iter(wider(&interrupted, &tenant)), [&shop]);
    }
}
