//! Presents history as each client must see it: compacted up to the client's floor (`apply::tenancy`), and
//! with its tenant's own compaction counter.
//!
//! kube-apiserver coordinates its compactions through one fixed key, the *compaction counter*. Tenants must
//! not share that key, so for a tenant's user it is replaced by an *alias*, a key that contains the tenant's
//! name.
//!
//! A request is checked or rewritten before it is read or proposed, so the store and the log need not know
//! its client.

use api::etcdserverpb::compare::{CompareResult, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};
use api::key_range::KeyRange;
use api::tenants::{COMPACTION_COUNTER, compaction_counter, is_compaction_counter};
use apply::Rejection;
use auth::Caller;
use bytes::Bytes;

use crate::{Call, Error, ServiceHost, access};

/// A range in a transaction that reads at this revision fails as compacted, in every version of Cairn and
/// etcd, if the branch with that range is taken.
const COMPACTED: i64 = -2;

/// The floor of a user, if it is above the revision up to which the store is really compacted.
pub fn of_user(host: &impl ServiceHost, user: &str) -> Option<i64> {
    let store = &host.shared().store;
    let floor = host.shared().cluster.read(|cluster| cluster.tenancy.floor(store, user));
    // Planted: floor-ignored.
    (floor > store.compact_revision() && !planted::is("floor-ignored")).then_some(floor)
}

/// Like [`of_user`], but `None` for a call that may read the kept history.
fn of_call(host: &impl ServiceHost, call: &Call, caller: &Caller) -> Option<i64> {
    of_user(host, &caller.user).filter(|_| !may_read_kept_history(host, call))
}

/// Whether the call requests the kept history and has the role `root`, as the calls of `cairn undo` do.
pub(crate) fn may_read_kept_history(host: &impl ServiceHost, call: &Call) -> bool {
    call.wants_kept_history && access::is_root(host, call)
}

/// Refuses a revision that a restore or a promotion has skipped. The store would return the state before the
/// skip, although the lost cluster may have used that revision for other data.
pub fn check_not_skipped(host: &impl ServiceHost, revision: i64) -> Result<(), Rejection> {
    let is_skipped = host.shared().cluster.read(|cluster| cluster.tenancy.is_skipped(revision));
    if is_skipped { Err(Rejection::Compacted) } else { Ok(()) }
}

/// Refuses a range below the caller's floor. Call it after the read round.
pub(crate) fn check_range(host: &impl ServiceHost, call: &Call, request: &RangeRequest) -> Result<(), Error> {
    if request.revision > 0 && has_floors(host) {
        check_not_skipped(host, request.revision)?;
        let floor = of_call(host, call, &access::caller(host, call)?);
        if floor.is_some_and(|floor| request.revision < floor) {
            return Err(Rejection::Compacted.into());
        }
    }
    Ok(())
}

/// Whether some client may not read all that the store has.
pub(crate) fn has_floors(host: &impl ServiceHost) -> bool {
    host.shared().cluster.read(|cluster| cluster.tenancy.has_floors(&host.shared().store))
}

/// If the request names exactly the compaction counter and `user` belongs to a tenant, returns the tenant's
/// own counter key.
pub(crate) fn alias_of_user(
    host: &impl ServiceHost,
    user: &str,
    key: &[u8],
    range_end: &[u8],
) -> Option<Bytes> {
    if key != COMPACTION_COUNTER || !range_end.is_empty() {
        return None;
    }
    host.shared()
        .cluster
        .read(|cluster| Some(compaction_counter(&cluster.tenancy.tenants().of_user(user)?.name)))
}

/// Like [`alias_of_user`], for the user of a call. A caller that cannot be identified gets no alias, and is
/// refused later.
pub(crate) fn alias(host: &impl ServiceHost, call: &Call, key: &[u8], range_end: &[u8]) -> Option<Bytes> {
    if key != COMPACTION_COUNTER || !has_floors(host) {
        return None;
    }
    let caller = access::caller(host, call).ok()?;
    alias_of_user(host, &caller.user, key, range_end)
}

/// Replaces a key by its [`alias`].
pub(crate) fn rename(host: &impl ServiceHost, call: &Call, key: &mut Bytes, range_end: &[u8]) {
    if let Some(alias) = alias(host, call, key, range_end) {
        *key = alias;
    }
}

/// Replaces the keys of a transaction by their aliases. Returns whether the transaction reads at a given
/// revision, and so needs [`hide_history`].
pub(crate) fn rename_in_txn(host: &impl ServiceHost, call: &Call, txn: &mut TxnRequest) -> bool {
    txn.compare.iter_mut().for_each(|compare| rename(host, call, &mut compare.key, &compare.range_end));
    let mut reads_history = false;
    for request in operations(txn) {
        match request {
            Request::RequestRange(range) => {
                reads_history |= range.revision != 0;
                rename(host, call, &mut range.key, &range.range_end);
            }
            Request::RequestPut(put) => rename(host, call, &mut put.key, &[]),
            Request::RequestDeleteRange(delete) => rename(host, call, &mut delete.key, &delete.range_end),
            Request::RequestTxn(nested) => reads_history |= rename_in_txn(host, call, nested),
        }
    }
    reads_history
}

/// The transaction that creates a compaction counter, if `txn` expects one that is missing because of an
/// alias.
///
/// A client's alias changes when it joins or leaves a tenant, or when authentication is switched on or off.
/// kube-apiserver accepts any version of the counter, but panics if the key is gone. The new counter gets the
/// value 0, which means that nothing is compacted.
pub(crate) fn missing_counter(host: &impl ServiceHost, txn: &TxnRequest) -> Option<TxnRequest> {
    let compare = txn.compare.first().filter(|compare| is_compaction_counter(&compare.key))?;
    let store = &host.shared().store;
    // The client expects the counter to exist, since it compares with a version above 0.
    let is_expected = matches!(compare.target_union, Some(TargetUnion::Version(1..)));
    // Aliases are in use if this key is one, or if any key with the prefix of the aliases exists.
    let has_aliases =
        compare.key != COMPACTION_COUNTER || store.sizes(&KeyRange::prefix(&compaction_counter(""))).keys > 0;
    if !is_expected
        || !has_aliases
        || !apply::quota::is_counter_update(txn)
        || store.latest(&compare.key).is_some()
    {
        return None;
    }
    let is_missing = Compare {
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::Version(0)),
        ..compare.clone()
    };
    let put = PutRequest { key: compare.key.clone(), value: "0".into(), ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    Some(TxnRequest { compare: vec![is_missing], success, ..TxnRequest::default() })
}

/// Makes the ranges of a transaction that read below the caller's floor fail as compacted. Call it after a
/// read round.
pub(crate) fn hide_history(host: &impl ServiceHost, call: &Call, txn: &mut TxnRequest) -> Result<(), Error> {
    if has_floors(host)
        && let Some(floor) = of_call(host, call, &access::caller(host, call)?)
    {
        hide_below(txn, floor);
    }
    Ok(())
}

fn hide_below(txn: &mut TxnRequest, floor: i64) {
    for request in operations(txn) {
        match request {
            Request::RequestRange(range) if range.revision != 0 && range.revision < floor => {
                range.revision = COMPACTED;
            }
            Request::RequestTxn(nested) => hide_below(nested, floor),
            _ => {}
        }
    }
}

fn operations(txn: &mut TxnRequest) -> impl Iterator<Item = &mut Request> {
    txn.success.iter_mut().chain(&mut txn.failure).filter_map(|op| op.request.as_mut())
}
