//! Checks for a mixed cluster of etcd and Cairn members. They keep requests out of the log that etcd would
//! apply differently from Cairn, or that would crash etcd.
//!
//! A request that Cairn rejects usually enters the log, and is rejected when it is applied. Some releases of
//! etcd apply such a request anyway. So while a member runs etcd, these requests get their error before they
//! are proposed. A cluster without etcd runs none of these checks. Another client's request can still come
//! between a check and its entry.
//!
//! `docs/reference/clusters.md` lists the bugs that etcd's patch releases have fixed. The table has the bugs
//! that no patch release fixes:
//!
//! | etcd | what it does | Cairn |
//! |---|---|---|
//! | 3.5, 3.6 | checks the reads of a transaction only at the member that received it | checks them before the log |
//! | 3.5, 3.6 | accepts names of users and roles that are not UTF-8, with which 3.7 cannot start | stores them, but refuses to use or change them |
//! | 3.5 | with both alarms `NOSPACE` and `CORRUPT` raised, accepts writes as soon as one of them is disarmed | does not imitate that |
//! | 3.5 | crashes at an alarm of an unknown type | refuses the alarm |
//! | all | can deny a range whose end is less than its start, if the user has several permissions | denies a transaction with such a range too |
//! | all | reorders a role's permissions if there are more than 12 (6 before Go 1.19), so a grant can add a second permission for a range instead of replacing the first | revokes the old permission first, which can cancel a watch |
//! | all | crashes at the update of a member to a peer URL that is no URL | refuses the update |
//! | all | crashes at a transaction that deletes a range without an end, and puts one of its keys with `ignore_value` | rejects it before the log |

use std::sync::Arc;

use api::authpb::Permission;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{AlarmRequest, AlarmType, TxnRequest};
use api::raw_text;
use apply::permission::{self, Need};
use apply::{Alarms, Rejection};
use mvcc::Cost;

use crate::flow::Flow;
use crate::{Call, Error, ServiceHost, access, cost};

/// Whether a transaction that writes needs [`check_txn`].
pub(crate) fn concerns_txn(host: &impl ServiceHost, request: &TxnRequest) -> bool {
    (host.shared().auth.is_enabled() || !is_plain(request)) && host.oldest_etcd().is_some()
}

/// Whether only a missing permission can make etcd and Cairn disagree on this transaction. That holds if it
/// has no nesting, no read at a given revision, and no put that keeps a value or a lease.
fn is_plain(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|op| match &op.request {
        Some(Request::RequestRange(range)) => range.revision == 0,
        Some(Request::RequestPut(put)) => !put.ignore_value && !put.ignore_lease,
        Some(Request::RequestTxn(_)) => false,
        Some(Request::RequestDeleteRange(_)) | None => true,
    })
}

/// Rejects a transaction that would be rejected if it were applied now.
///
/// etcd 3.5 and 3.6 skip the reads of a transaction that another member received, and so miss their errors.
/// Older releases do not check the permissions and the size of nested transactions. All releases panic at a
/// put with `ignore_value` whose key the transaction has deleted. An entry between this check and the
/// transaction can still change its outcome.
pub(crate) async fn check_txn(
    host: &impl ServiceHost,
    call: &Call,
    request: &TxnRequest,
    cost: Cost,
) -> Result<(), Error> {
    let shared = host.shared();
    let is_plain = is_plain(request);
    if !is_plain {
        host.read_index().await?;
        let alarms = shared.alarms.get();
        if alarms.corrupt() {
            return Err(Rejection::Corrupt.into());
        }
        if alarms.no_space() && apply::quota::txn_cost(request) > 0 {
            return Err(Rejection::NoSpace.into());
        }
    }
    let needs = permission::txn(request);
    // The permissions are checked before the stored keys are, so that an error reveals nothing about keys
    // that the caller may not access.
    access::allow_before_limit(host, call, &needs).await?;
    let caller = access::caller(host, call)?;
    // For a range whose end is less than its start, etcd's permission lookup can fail if the user has several
    // permissions. Such a transaction is denied here, so that no member applies it.
    let is_reversed =
        |need: &Need<'_>| matches!(*need, Need::Keys(_, key, end) if !matches!(end, [] | [0]) && end < key);
    if needs.iter().any(is_reversed)
        && shared
            .auth
            .read(|store| store.check_root(&caller).is_err() && store.count_permissions(&caller.user) > 1)
    {
        return Err(auth::Error::PermissionDenied.into());
    }
    if is_plain {
        return Ok(());
    }
    let flow = Flow::of(host, call, cost::first_key(request));
    let shared = shared.clone();
    let request = request.clone();
    Ok(flow
        .read(cost.keys, move || apply::txn::check_against(&shared.store, &shared.lessor, &request))
        .await??)
}

/// Whether a member would apply entries without checking their permissions, as etcd before 3.5.36 does during
/// an alarm.
pub(crate) fn skips_permissions(host: &impl ServiceHost) -> bool {
    let has_alarm = |alarms: &Alarms| alarms.no_space() || alarms.corrupt();
    host.shared().auth.is_enabled()
        && has_alarm(&host.shared().alarms.get())
        && host.oldest_etcd().is_some_and(|version| version < (3, 5, 36))
}

/// Rejects an entry for which its user lacks a permission.
pub(crate) async fn check_entry(host: &impl ServiceHost, entry: Arc<[u8]>) -> Result<(), Error> {
    // The permission may have been granted through another member.
    host.read_index().await?;
    Ok(permission::check_entry(host.shared(), &entry)?)
}

/// Rejects the grant of a permission whose range is empty, which etcd before 3.5.8 would accept.
pub(crate) fn check_permission(host: &impl ServiceHost, call: &Call, new: &Permission) -> Result<(), Error> {
    if host.oldest_etcd().is_none() || auth::is_grantable(&new.key, &new.range_end) {
        return Ok(());
    }
    access::allow(host, &access::caller(host, call)?, &[Need::Root])?;
    Err(auth::Error::InvalidManagement.into())
}

/// Refuses to raise an alarm of an unknown type, at which etcd 3.5 panics.
pub(crate) fn check_alarm(host: &impl ServiceHost, request: &AlarmRequest) -> Result<(), Error> {
    let is_unknown =
        request.action == AlarmAction::Activate as i32 && AlarmType::try_from(request.alarm).is_err();
    match host.oldest_etcd() {
        Some((3, ..=5, _)) if is_unknown => {
            Err(Error::RefusedInMixedCluster("an alarm of an unknown type cannot be raised"))
        }
        _ => Ok(()),
    }
}

/// While a member runs etcd, refuses a user or role name that is not valid UTF-8. Cairn holds such a name in
/// [escaped](raw_text) form, which etcd would treat as a different name.
pub(crate) fn check_name(host: &impl ServiceHost, name: &str) -> Result<(), Error> {
    if raw_text::is_escaped(name) && host.oldest_etcd().is_some() {
        return Err(Error::RefusedInMixedCluster(
            "a user or role whose name is not valid UTF-8 can only be managed through an etcd member",
        ));
    }
    Ok(())
}
