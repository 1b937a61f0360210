//! The permissions that a request needs: one function lists them, another checks the list.
//!
//! The same lists apply to commands in the log and to reads that bypass the log. The list of a transaction
//! has its comparisons and both branches, nested transactions included, whichever branch will run: a caller
//! who lacks one of these permissions must not learn from the outcome which branch would have run. The order
//! is etcd's, since the first missing permission is the reported error.
//!
//! The list covers the indirect ways to access keys, which are known gaps in etcd's checks: a put or deletion
//! that returns the previous pair also reads; a comparison reads its whole range; nested transactions count;
//! a put with a lease needs permission for all keys of the lease, because revoking the lease deletes them.

use std::sync::Arc;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use auth::{Access, Auth, Caller, Error};
use bytes::Bytes;
use lease::{LeaseId, Lessor};
use parking_lot::Mutex;

use crate::Shared;
use crate::command::{self, Authentication, Command};

/// One required permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// Access to keys, given as in a request by a key and a range end.
    Keys(Access, &'a [u8], &'a [u8]),
    /// Access to all keys of a lease, if it exists.
    Lease(Access, LeaseId),
    /// The role `root`.
    Root,
    /// The caller is this user or has the role `root`.
    User(&'a str),
    /// The caller has this role or `root`.
    Role(&'a str),
}

/// The permissions that a command needs when it is applied. As in etcd, some commands need none here, because
/// the proposing member has checked the permissions, or because only members send them.
pub(crate) fn of_command(command: &Command) -> Vec<Need<'_>> {
    match command {
        Command::Range(request) => vec![range(request)],
        Command::Put(request) => put(request),
        Command::DeleteRange(request) => {
            // The order decides which error is returned. For a single deletion etcd checks the write
            // permission first, and in a transaction the read permission. `delete_range` returns the order
            // for a transaction, so it is reversed here.
            let mut needs = delete_range(request);
            needs.reverse();
            needs
        }
        Command::Txn(request) => txn(request),
        Command::LeaseRevoke(request) => vec![Need::Lease(Access::Write, LeaseId(request.id))],
        Command::Authentication(command) => of_authentication(command),
        Command::Compaction(_)
        | Command::LeaseGrant(_)
        | Command::LeaseCheckpoint(_)
        | Command::Alarm(_)
        | Command::ClusterVersionSet(_)
        | Command::ClusterMemberAttrSet(_)
        | Command::DowngradeInfoSet(_)
        | Command::SetIncarnation { .. }
        | Command::ChangeFence(_)
        | Command::Tenancy(_)
        | Command::Backups(_)
        | Command::DowngradeVersionTest
        | Command::Unsupported(_) => Vec::new(),
    }
}

/// Checks the permissions of an entry against the present state, as applying it would.
///
/// # Errors
/// The first missing permission.
pub fn check_entry(shared: &Shared, entry: &Arc<[u8]>) -> Result<(), Error> {
    // An entry that cannot be decoded names no permissions to check.
    let Ok(request) = command::read(entry) else { return Ok(()) };
    check(&shared.auth, &shared.lessor, &request.caller, &of_command(&request.command))
}

fn of_authentication(command: &Authentication) -> Vec<Need<'_>> {
    match command {
        // These calls need no token.
        Authentication::Authenticate(_) | Authentication::Status => Vec::new(),
        Authentication::UserGet(request) => vec![Need::User(&request.name)],
        Authentication::RoleGet(request) => vec![Need::Role(&request.role)],
        Authentication::Enable
        | Authentication::Disable
        | Authentication::UserAdd(_)
        | Authentication::UserDelete(_)
        | Authentication::UserChangePassword(_)
        | Authentication::UserGrantRole(_)
        | Authentication::UserRevokeRole(_)
        | Authentication::RoleAdd(_)
        | Authentication::RoleGrantPermission(_)
        | Authentication::RoleRevokePermission(_)
        | Authentication::RoleDelete(_)
        | Authentication::UserList
        | Authentication::RoleList => vec![Need::Root],
    }
}

/// The permission that a range needs.
pub fn range(request: &RangeRequest) -> Need<'_> {
    Need::Keys(Access::Read, &request.key, &request.range_end)
}

/// The permissions that a put needs.
pub fn put(request: &PutRequest) -> Vec<Need<'_>> {
    let mut needs = vec![Need::Keys(Access::Write, &request.key, &[])];
    // Lease 0 means none.
    if request.lease != 0 {
        needs.push(Need::Lease(Access::Write, LeaseId(request.lease)));
    }
    if request.prev_kv {
        needs.push(Need::Keys(Access::Read, &request.key, &[]));
    }
    needs
}

/// The permissions that a deletion needs.
pub fn delete_range(request: &DeleteRangeRequest) -> Vec<Need<'_>> {
    let keys = |access| Need::Keys(access, &request.key, &request.range_end);
    let read = request.prev_kv.then(|| keys(Access::Read));
    read.into_iter().chain([keys(Access::Write)]).collect()
}

/// The permissions that a transaction needs, with all its parts.
pub fn txn(request: &TxnRequest) -> Vec<Need<'_>> {
    let mut needs = Vec::new();
    flatten(request, &mut needs);
    needs
}

fn flatten<'a>(request: &'a TxnRequest, needs: &mut Vec<Need<'a>>) {
    let read =
        |compare: &'a api::etcdserverpb::Compare| Need::Keys(Access::Read, &compare.key, &compare.range_end);
    needs.extend(request.compare.iter().map(read));
    for RequestOp { request: op } in request.success.iter().chain(&request.failure) {
        match op {
            Some(Request::RequestRange(request)) => needs.push(range(request)),
            Some(Request::RequestPut(request)) => needs.extend(put(request)),
            Some(Request::RequestDeleteRange(request)) => needs.extend(delete_range(request)),
            Some(Request::RequestTxn(request)) => flatten(request, needs),
            None => {}
        }
    }
}

/// Checks that the caller has all these permissions.
///
/// # Errors
/// The first one that is missing.
pub fn check(auth: &Auth, lessor: &Mutex<Lessor>, caller: &Caller, needs: &[Need<'_>]) -> Result<(), Error> {
    if !auth.is_enabled() {
        return Ok(());
    }
    needs.iter().try_for_each(|need| match *need {
        Need::Keys(access, key, end) => auth.read(|store| store.check(caller, access, key, end)),
        Need::Lease(access, id) => lease(auth, lessor, caller, access, id),
        Need::Root => auth.read(|store| store.check_root(caller)),
        Need::User(name) => auth.read(|store| match store.check_root(caller) {
            Err(_) if name == caller.user => Ok(()),
            result => result,
        }),
        Need::Role(name) => auth.read(|store| match store.check_root(caller) {
            Err(_) if store.has_role(&caller.user, name) => Ok(()),
            result => result,
        }),
    })
}

/// Checks that the caller has `access` to all keys of the lease `id`.
fn lease(
    auth: &Auth,
    lessor: &Mutex<Lessor>,
    caller: &Caller,
    access: Access,
    id: LeaseId,
) -> Result<(), Error> {
    if auth.read(|store| store.check_root(caller)).is_ok() {
        return Ok(());
    }
    // The keys of the lease are not checked one by one. `next_denied` fails if `key` is not permitted, and
    // otherwise returns the end of the permitted range that contains `key`, or `None` if that range has no
    // end. The search continues at that end, so `unchecked` is where the unchecked keys begin.
    let mut unchecked = Some(Bytes::new());
    while let Some(key) = unchecked.and_then(|from| lessor.lock().first_key_from(id, &from)) {
        unchecked = auth.read(|store| store.next_denied(caller, access, &key))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::Compare;

    use super::*;

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    /// Every operation of a transaction is in its list.
    #[test]
    fn a_transaction_needs_the_permissions_of_all_its_operations() {
        let range =
            |key: &'static str| RangeRequest { key: key.into(), range_end: "z".into(), ..Default::default() };
        let put =
            |key: &'static str| PutRequest { key: key.into(), prev_kv: true, lease: 7, ..Default::default() };
        let delete =
            |key: &'static str| DeleteRangeRequest { key: key.into(), range_end: "y".into(), prev_kv: true };
        let compare =
            |key: &'static str| Compare { key: key.into(), range_end: "x".into(), ..Default::default() };
        let inner = TxnRequest {
            compare: vec![compare("e")],
            success: vec![op(Request::RequestRange(range("f")))],
            failure: vec![op(Request::RequestPut(put("g"))), RequestOp { request: None }],
        };
        let middle = TxnRequest {
            compare: vec![compare("d")],
            success: Vec::new(),
            failure: vec![op(Request::RequestTxn(inner))],
        };
        let request = TxnRequest {
            compare: vec![compare("a"), compare("b")],
            success: vec![op(Request::RequestDeleteRange(delete("c"))), op(Request::RequestTxn(middle))],
            failure: vec![op(Request::RequestRange(range("h")))],
        };
        use Access::{Read, Write};
        let keys =
            |access, key: &'static str, end: &'static str| Need::Keys(access, key.as_bytes(), end.as_bytes());
        assert_eq!(
            txn(&request),
            [
                keys(Read, "a", "x"),
                keys(Read, "b", "x"),
                keys(Read, "c", "y"),
                keys(Write, "c", "y"),
                keys(Read, "d", "x"),
                keys(Read, "e", "x"),
                keys(Read, "f", "z"),
                keys(Write, "g", ""),
                Need::Lease(Write, LeaseId(7)),
                keys(Read, "g", ""),
                keys(Read, "h", "z"),
            ]
        );
    }
}
