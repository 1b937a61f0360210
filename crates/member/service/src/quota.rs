//! The space quota, as it is checked before a proposal. `apply::quota` has the costs, and checks them again
//! at every member.
//!
//! A member that reaches its quota raises the alarm NOSPACE, which stops all writes. But kube-apiserver
//! compacts only after it has written a counter, so a full database would stay full. The alarm is therefore
//! cleared in the log right before such a write, and raised right after it. All members execute the same
//! three entries, etcd's members too.

use std::time::Duration;

use api::Error as Etcd;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType, ResponseHeader, TxnRequest};
use apply::{Body, Rejection};
use futures_util::future::{join, join_all};
use parking_lot::Mutex;

use crate::consensus::{execute, propose_anonymously};
use crate::{Call, Error, ServiceHost, floors};

/// The minimum time between two writes that are exempt from the quota.
const EXCEPTION_INTERVAL: Duration = Duration::from_secs(1);

/// The time of the last write that was exempt from the quota.
#[derive(Default)]
pub(crate) struct QuotaExceptions(Mutex<Option<Duration>>);

impl QuotaExceptions {
    /// Claims an exemption. Returns true at most once per [`EXCEPTION_INTERVAL`].
    fn take(&self, now: Duration) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|last| now >= last + EXCEPTION_INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

fn has_room(host: &impl ServiceHost, cost: u64) -> bool {
    host.shared().quota.admits(cost, host.bytes_in_use())
}

fn alarm(member_id: u64, action: AlarmAction) -> AlarmRequest {
    AlarmRequest { member_id, action: action.into(), alarm: AlarmType::Nospace.into() }
}

/// The members that have raised the alarm.
fn alarmed(host: &impl ServiceHost) -> Vec<u64> {
    host.shared().alarms.get().get(AlarmType::Nospace.into()).map(|alarm| alarm.member_id).collect()
}

/// Refuses a request if the quota has less than `cost` bytes left, and raises the alarm, as etcd does.
pub(crate) async fn check(host: &impl ServiceHost, cost: u64) -> Result<(), Error> {
    if has_room(host, cost) || Box::pin(make_room(host, cost)).await? {
        return Ok(());
    }
    let id = host.service().settings.member_id;
    // If this member has raised the alarm already, another entry would only use more space.
    if !alarmed(host).contains(&id) {
        // The request is refused even if the alarm cannot be raised.
        let _ = Box::pin(propose_anonymously(host, alarm(id, AlarmAction::Activate))).await;
    }
    Err(Etcd::NoSpace.into())
}

/// Removes kept history (the versions that `--keep-history` retains) until `cost` bytes fit. Returns false if
/// they do not fit even after all of it is removed. The client's write waits meanwhile. This is needed only
/// if writes have outrun the background task that trims kept history
/// (`controllers/compaction/kept_history.rs`).
async fn make_room(host: &impl ServiceHost, cost: u64) -> Result<bool, Error> {
    let store = &host.shared().store;
    // Floors exist while history is kept for longer than clients have requested.
    while floors::has_floors(host) {
        // Waits until the rows of the last compaction are gone from the disk, which may free enough.
        host.remove_compacted(store.compact_revision(), true).await;
        if has_room(host, cost) {
            return Ok(true);
        }
        if !cut_history(host).await? {
            break;
        }
    }
    Ok(false)
}

/// Compacts the oldest part of the kept history. False if there is none.
pub(crate) async fn cut_history(host: &impl ServiceHost) -> Result<bool, Error> {
    let shared = host.shared();
    let cut = shared.cluster.get().tenancy.next_cut(&shared.store, "a member has reached its quota");
    // A *cut* compacts kept history early. It has two commands: one records the reason, and one compacts.
    let Some((cut_record, compaction)) = cut else { return Ok(false) };
    propose_anonymously(host, cut_record).await??;
    match propose_anonymously(host, compaction).await? {
        // `Compacted` means that a concurrent write has already made the same compaction.
        Ok(_) | Err(Rejection::Compacted) => Ok(true),
        Err(rejection) => Err(rejection.into()),
    }
}

/// Executes a transaction that writes. It must fit the quota, unless it only updates kube-apiserver's
/// compaction counter.
pub(crate) async fn execute_txn(
    host: &impl ServiceHost,
    call: &Call,
    request: TxnRequest,
) -> Result<(ResponseHeader, Body), Error> {
    let cost = apply::quota::txn_cost(&request);
    let is_full = || !has_room(host, cost) || host.shared().alarms.get().no_space();
    if apply::quota::is_counter_update(&request)
        && is_full()
        && host.service().quota_exceptions.take(host.now())
    {
        return Box::pin(execute_despite_alarm(host, call, request)).await;
    }
    check(host, cost).await?;
    execute(host, call, request).await
}

async fn execute_despite_alarm(
    host: &impl ServiceHost,
    call: &Call,
    request: TxnRequest,
) -> Result<(ResponseHeader, Body), Error> {
    let mut clear = Vec::new();
    let mut raise = Vec::new();
    for id in alarmed(host) {
        // Errors of these proposals are ignored. If the alarm is not cleared, the write is refused. If it is
        // not raised again, the next write raises it.
        clear.push(propose_anonymously(host, alarm(id, AlarmAction::Deactivate)));
        raise.push(propose_anonymously(host, alarm(id, AlarmAction::Activate)));
    }
    // Each proposal is submitted when it is first polled, so the entries enter the log in this order: clear,
    // write, raise. No other proposal from this thread comes between them.
    let ((_, outcome), _) = join(join(join_all(clear), execute(host, call, request)), join_all(raise)).await;
    outcome
}
