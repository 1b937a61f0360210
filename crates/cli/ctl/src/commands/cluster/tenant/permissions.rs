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

/// The permission that a role has only during a move, for a key that nobody writes. Without it, a repeated command could not tell what
/// an interrupted one has left from an operator's grants.
pub(super) fn move_marker() -> Permission {
    let key = Bytes::from_static(b"cairn-tenant-move-unfinished");
    Permission { perm_type: Type::Read.into(), key, range_end: Bytes::new() }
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
    let marker = move_marker();
    // Any permission in the prefix shows that the role is as an operator wants it.
    let is_set_up = before.is_some_and(|before| {
        found.iter().any(|one| !is_counter(one) && *one != marker && !inside(one, before).is_empty())
    });
    let is_new = asked.user && !is_set_up;
    let moved = before.filter(|_| asked.prefix).and_then(|before| on_prefix(found, before));
    let kind = on_prefix(found, tenant).or(moved).or(is_new.then_some(Type::Readwrite));

    let mut wanted = found.to_vec();
    let is_in_place =
        before.is_some_and(|before| before.prefix == tenant.prefix) && on_prefix(found, tenant).is_some();
    let is_resumed = (asked.prefix || asked.user) && found.contains(&marker);
    if asked.prefix && !is_in_place || is_new || is_resumed {
        let is_former = |one: &Permission| {
            before.is_some_and(|before| {
                before.prefix != tenant.prefix && range(one) == KeyRange::prefix(&before.prefix)
            })
        };
        wanted.retain(|one| {
            is_counter(one) || inside(one, tenant) == range(one) && !is_former(one) && *one != marker
        });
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

fn range(permission: &Permission) -> KeyRange {
    KeyRange::from_request(&permission.key, &permission.range_end)
}

#[derive(Debug)]
pub(super) enum Change {
    Grant(Permission),
    Revoke(Permission),
}

/// The steps from `found` to `wanted`. Grants come first, so that running clients keep the keys that are in both the old and the new
/// prefix. The [`move_marker`] lasts until the last revocation.
pub(super) fn changes(found: &[Permission], wanted: &[Permission]) -> Vec<Change> {
    let marker = move_marker();
    let only_in = |these: &[Permission], others: &[Permission]| {
        Vec::from_iter(these.iter().filter(|one| !others.contains(one) && **one != marker).cloned())
    };
    let (mut granted, mut revoked) = (only_in(wanted, found), only_in(found, wanted));
    let needs_marker = !granted.is_empty() && !revoked.is_empty() && !found.contains(&marker);
    if needs_marker {
        granted.insert(0, marker.clone());
    }
    if needs_marker || found.contains(&marker) && !wanted.contains(&marker) {
        revoked.push(marker);
    }
    granted.into_iter().map(Change::Grant).chain(revoked.into_iter().map(Change::Revoke)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIXES: [&str; 4] = ["/shop/", "/shop/orders/", "/blog/", "c"];
    const WHOLE_LINE: Asked = Asked { user: true, prefix: true };

    fn tenant(prefix: &'static str) -> Tenant {
        Tenant { name: "shop".to_owned(), prefix: prefix.into(), ..Tenant::default() }
    }

    fn permission(kind: Type, prefix: &'static str) -> Permission {
        Permission { perm_type: kind.into(), key: prefix.into(), range_end: prefix_end(prefix.as_bytes()) }
    }

    /// The role before a command, and after each of its steps.
    fn states(role: &[Permission], before: &Tenant, tenant: &Tenant, asked: Asked) -> Vec<Vec<Permission>> {
        let (mut role, mut states) = (role.to_vec(), vec![role.to_vec()]);
        for change in changes(&role, &wanted(&role, Some(before), tenant, asked)) {
            match change {
                Change::Grant(granted) => role.push(granted),
                Change::Revoke(revoked) => role.retain(|one| *one != revoked),
            }
            states.push(role.clone());
        }
        states
    }

    fn covers(role: &[Permission], keys: &KeyRange) -> bool {
        keys.is_empty() || role.iter().any(|one| range(one).intersection(keys) == *keys)
    }

    #[test]
    fn a_move_that_is_interrupted_anywhere_and_repeated_leaves_nothing_outside_the_new_prefix() {
        let moves = PREFIXES.into_iter().flat_map(|old| PREFIXES.map(|new| (old, new)));
        for (old, new) in moves.filter(|(old, new)| old != new) {
            let (before, after, keys) = (tenant(old), tenant(new), KeyRange::prefix(&new.into()));
            let shared = keys.intersection(&KeyRange::prefix(&old.into()));
            let role = [permission(Type::Readwrite, old), permission(Type::Read, "/shared/")];
            for interrupted in states(&role, &before, &after, WHOLE_LINE) {
                let mut end = states(&interrupted, &after, &after, WHOLE_LINE).pop().unwrap_or_default();
                end.retain(|one| one.key != compaction_counter("shop"));
                let case = format!("{old} to {new}: {interrupted:?}, and then {end:?}");
                assert!(covers(&interrupted, &shared), "running clients fail: {case}");
                assert!(end.iter().all(|one| range(one).intersection(&keys) == range(one)), "{case}");
                assert!(!end.contains(&move_marker()), "{case}");
                // Before the grant, a role with a permission in the prefix counts as set up, and the command prints the grant.
                let is_set_up = !shared.is_empty() && on_prefix(&interrupted, &after).is_none();
                assert!(covers(&end, &keys) || is_set_up, "{case}");
            }
        }
    }

    #[test]
    fn a_role_that_has_its_prefix_keeps_a_wider_permission_and_other_flags_resume_no_move() {
        let orders = tenant("/shop/orders/");
        let mut role = vec![permission(Type::Read, "/shop/"), permission(Type::Readwrite, "/shop/orders/")];
        assert_eq!(states(&role, &orders, &orders, WHOLE_LINE), [role.clone()]);
        role.push(move_marker());
        assert_eq!(states(&role, &orders, &orders, Asked { user: false, prefix: false }), [role]);
    }
}
