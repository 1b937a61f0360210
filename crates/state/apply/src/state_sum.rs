//! A checksum of the users, roles, leases and members, and of the current revision.
//!
//! Members that have applied the same entries have the same checksum, whenever they started. So it also
//! reveals a difference that no recent entry has touched, such as that of a member that was restored from
//! another backup.
//!
//! The checksum is the sum of one hash per row, so updating it costs only as much as the rows that an entry
//! changes. A row's hash covers its meaning and not its bytes. It omits what may differ between healthy
//! members that were converted from etcd: the salts of passwords, the remaining time of leases, and the names
//! and client URLs of members.

use std::collections::BTreeMap;

use api::{authpb, leasepb};
use backend::{Table, TableOp};
use prost::Message as _;
use twox_hash::XxHash3_128;

use crate::member::{Member, from_json};
use crate::rejection::Failure;
use crate::tables::Tables;

/// The tables that are covered.
const TABLES: [Table; 5] = [Table::Auth, Table::AuthUsers, Table::AuthRoles, Table::Lease, Table::Members];

/// TTLs below this many seconds are hashed as this value, because they may differ between members. Each
/// member raises a shorter TTL to 1.5 times its own election timeout. An election timeout is at most 50 s, so
/// no TTL is raised above 75 s.
const COMPARABLE_TTL: i64 = 75;

/// The checksum, with what each row has added to it.
#[derive(Default)]
pub(crate) struct StateSum {
    sum: u64,
    /// What each row has added to `sum`, by the hash of the row's table and key.
    rows: BTreeMap<u64, u64>,
}

impl StateSum {
    /// Reads the stored rows.
    pub(crate) fn load(tables: &impl Tables) -> Result<StateSum, Failure> {
        let mut sum = StateSum::default();
        for table in TABLES {
            tables.scan(table, &mut |key, value| sum.set(table, key, Some(value)))?;
        }
        Ok(sum)
    }

    /// Updates the checksum with the table changes of an entry.
    pub(crate) fn change(&mut self, ops: &[TableOp]) {
        for op in ops.iter().filter(|op| TABLES.contains(&op.table)) {
            self.set(op.table, &op.key, op.value.as_deref());
        }
    }

    /// The checksum of a state with these rows at this revision.
    pub(crate) fn at(&self, revision: i64) -> u64 {
        self.sum.wrapping_add(revision.cast_unsigned())
    }

    /// Replaces what one row adds to the sum. A `value` of `None` deletes the row.
    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) {
        let id = pair(hash(table.name()), hash(key));
        let new =
            value.and_then(|value| contents_hash(table, value)).map(|contents_hash| pair(id, contents_hash));
        let old = match new {
            Some(new) => self.rows.insert(id, new),
            None => self.rows.remove(&id),
        };
        self.sum = self.sum.wrapping_sub(old.unwrap_or(0)).wrapping_add(new.unwrap_or(0));
    }
}

/// Hashes the fields of a row that must be equal on all members. `None` if the row is equivalent to a missing
/// row, or cannot be decoded; loading the table reports the latter.
fn contents_hash(table: Table, value: &[u8]) -> Option<u64> {
    match table {
        Table::AuthUsers => {
            let user = authpb::User::decode(value).ok()?;
            let no_password = user.options.is_some_and(|options| options.no_password);
            Some(pair(no_password.into(), set_of(user.roles.iter().map(hash))))
        }
        Table::AuthRoles => {
            let permissions = authpb::Role::decode(value).ok()?.key_permission;
            Some(set_of(permissions.iter().map(|permission| hash(permission.encode_to_vec()))))
        }
        Table::Lease => Some(leasepb::Lease::decode(value).ok()?.ttl.max(COMPARABLE_TTL).cast_unsigned()),
        Table::Members => {
            let member: Member = from_json(value)?;
            Some(pair(member.is_learner.into(), set_of(member.peer_urls.iter().map(hash))))
        }
        // The table `auth` has two rows: whether authentication is on, and its revision. A new store may lack
        // both, so their initial values count as missing.
        _ => (value != [0] && value != 1_u64.to_be_bytes()).then(|| hash(value)),
    }
}

fn hash(bytes: impl AsRef<[u8]>) -> u64 {
    XxHash3_128::oneshot(bytes.as_ref()) as u64
}

/// Combines two hashes so that their order matters.
fn pair(first: u64, second: u64) -> u64 {
    hash((u128::from(first) << 64 | u128::from(second)).to_be_bytes())
}

/// Combines hashes so that their order does not matter.
fn set_of(hashes: impl Iterator<Item = u64>) -> u64 {
    hashes.fold(0, u64::wrapping_add)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::to_json;

    fn user(password: &'static str, roles: &[&str], no_password: Option<bool>) -> TableOp {
        let roles = roles.iter().map(|role| (*role).to_owned()).collect();
        let options = no_password.map(|no_password| authpb::UserAddOptions { no_password });
        let user = authpb::User { name: "ann".into(), password: password.into(), roles, options };
        TableOp::put(Table::AuthUsers, "ann", user.encode_to_vec())
    }

    fn role(perm_type: i32, range_end: &'static str) -> TableOp {
        let permission = authpb::Permission { perm_type, key: "team/0".into(), range_end: range_end.into() };
        let role = authpb::Role { name: "one".into(), key_permission: vec![permission] };
        TableOp::put(Table::AuthRoles, "one", role.encode_to_vec())
    }

    fn lease(id: i64, ttl: i64, remaining_ttl: i64) -> TableOp {
        let lease = leasepb::Lease { id, ttl, remaining_ttl };
        TableOp::put(Table::Lease, id.to_be_bytes().to_vec(), lease.encode_to_vec())
    }

    fn member(url: &str, is_learner: bool, name: &str) -> TableOp {
        let member =
            Member { id: 1, peer_urls: vec![url.into()], is_learner, name: name.into(), ..Member::default() };
        TableOp::put(Table::Members, "1", to_json(&member))
    }

    fn auth(key: &'static str, value: &[u8]) -> TableOp {
        TableOp::put(Table::Auth, key, value.to_vec())
    }

    fn sum(ops: &[TableOp]) -> u64 {
        let mut sum = StateSum::default();
        sum.change(ops);
        sum.at(1)
    }

    #[test]
    fn every_field_that_decides_a_response_changes_the_sum() {
        let rows = [
            user("x", &[], None),
            user("x", &["one"], None),
            user("x", &["root"], None),
            user("x", &["one"], Some(true)),
            role(0, "team/a"),
            role(0, "team/q"),
            role(2, "team/a"),
            lease(1, 3600, 0),
            lease(1, 1552, 0),
            lease(2, 3600, 0),
            member("http://a:2380", false, ""),
            member("http://b:2380", false, ""),
            member("http://a:2380", true, ""),
            auth("authEnabled", &[1]),
            auth("authRevision", &2_u64.to_be_bytes()),
            auth("authRevision", &3_u64.to_be_bytes()),
        ];
        let mut sums = std::collections::BTreeSet::from([sum(&[]), StateSum::default().at(2)]);
        for row in &rows {
            assert!(sums.insert(sum(std::slice::from_ref(row))), "{row:?}");
        }
    }

    #[test]
    fn what_differs_between_healthy_members_does_not_change_the_sum() {
        let same = [
            (user("salt 1", &["a", "b"], None), user("salt 2", &["b", "a"], Some(false))),
            (lease(1, 2, 0), lease(1, 75, 0)),
            (lease(1, 3600, 0), lease(1, 3600, 3300)),
            (member("http://a:2380", false, ""), member("http://a:2380", false, "a")),
            (auth("authEnabled", &[0]), auth("authRevision", &1_u64.to_be_bytes())),
        ];
        for (one, other) in same {
            assert_eq!(sum(std::slice::from_ref(&one)), sum(&[other]), "{one:?}");
        }
    }

    #[test]
    fn the_sum_depends_on_the_rows_and_not_on_their_history() {
        let revoke = TableOp::delete(Table::Lease, 2_i64.to_be_bytes().to_vec());
        let history = [lease(2, 99, 0), role(0, "team/q"), lease(1, 99, 0), revoke, role(0, "team/a")];
        assert_eq!(sum(&history), sum(&[role(0, "team/a"), lease(1, 99, 0)]));
    }
}
