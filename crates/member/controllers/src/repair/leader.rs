//! The leader's side of repairs: the check of its command-line flags, its periodic task, and the alarm
//! `REPAIR_BLOCKED`. [`crate::joining`] makes the decisions.

use std::time::Duration;

use api::etcdserverpb::alarm_request::AlarmAction;
use apply::REPAIR_BLOCKED;

use super::RepairHost;
use crate::joining::{Grant, RepairError, RepairRequest};
use crate::local::{alarmed_members, set_alarm};
use crate::membership;

/// The interval at which the leader checks whether the log has an unfinished repair.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between those checks while a repair is under way.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);

/// Decides on the request of a damaged member.
///
/// # Errors
/// The repair is not granted.
pub(crate) async fn grant(host: &impl RepairHost, mut request: RepairRequest) -> Result<Grant, RepairError> {
    let config = host.settings();
    let refusal = (!config.auto_repair && !config.auto_replace)
        .then_some("the leader was started without --auto-repair");
    // An `obstacle` is a reason why the member cannot be repaired now. A request with one starts no repair:
    // it only raises the alarm, or continues a repair that the log already has.
    request.obstacle = request.obstacle.or(refusal.map(str::to_owned));
    crate::joining::grant_repair(host, &request).await
}

/// Continues any repair that the log records, while this member leads. This does not depend on
/// `--auto-repair`, since the cluster has already decided on that repair.
pub(crate) async fn continue_repairs(host: &impl RepairHost) {
    loop {
        let is_busy = crate::joining::continue_repairs(host).await;
        crate::sleep_until_aligned_tick(host, if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
    }
}

/// Raises the alarm `REPAIR_BLOCKED` for a member that has found damage on its disk, unless the member is
/// expected to repair itself (`is_expected`). A member without `--auto-repair` requests no repair, so
/// [`grant`] never raises the alarm for it. The alarm is cleared when the member is removed, or no longer
/// reports damage.
pub(crate) async fn report_unrepaired(host: &impl RepairHost, id: u64) {
    if blocked(host).contains(&id) || super::is_expected(host, id).await {
        return;
    }
    set_blocked(host, id, true).await;
    if blocked(host).contains(&id) {
        let reason =
            "the member reports damaged data, and is not being repaired; `cairn status` shows what to do";
        tracing::error!("member-id" = format!("{id:x}"), reason, "the repair of a member is blocked");
    }
}

/// Transfers the leadership of a damaged member, which must neither send its state to others nor decide on
/// its own repair. Returns true if the leadership was transferred.
pub(super) async fn hand_over(host: &impl RepairHost) -> bool {
    if !host.raft().is_leader() {
        return false;
    }
    let Some(to) = crate::joining::undamaged_voter(host).await else { return false };
    let moved = membership::transfer(host, to).await;
    moved
        .inspect_err(|error| tracing::warn!(%error, "the damaged leader cannot transfer its leadership"))
        .is_ok()
}

/// True if some member is known or suspected to run etcd. A cluster version below 3.6 is grounds for
/// suspicion, since a member that runs etcd may be down and therefore not known as such.
fn may_have_etcd(host: &impl RepairHost) -> bool {
    // The storage version is "3.5.0" for every cluster version below 3.6.
    host.oldest_etcd().is_some() || host.cluster().storage_version() == "3.5.0"
}

/// The number of learners that the cluster can have, including the successor of a repair.
pub(crate) fn learner_limit(host: &impl RepairHost) -> usize {
    // With `--auto-repair`, `learner_limit()` allows one learner more than `--max-learners`. A member that
    // runs etcd would refuse that extra learner when it applies the entry, and its member list would then
    // differ from that of the others.
    if may_have_etcd(host) { host.settings().max_learners } else { host.settings().learner_limit() }
}

/// The members that the alarm for blocked repairs names.
pub(crate) fn blocked(host: &impl RepairHost) -> Vec<u64> {
    alarmed_members(host, REPAIR_BLOCKED)
}

/// Raises or clears the alarm `REPAIR_BLOCKED` for a member. A failure is retried by a later call.
pub(crate) async fn set_blocked(host: &impl RepairHost, id: u64, is_blocked: bool) {
    // etcd 3.5 panics at an unknown alarm, and later versions fail their health checks.
    if is_blocked && may_have_etcd(host) {
        return;
    }
    let action = if is_blocked { AlarmAction::Activate } else { AlarmAction::Deactivate };
    if let Err(error) = set_alarm(host, REPAIR_BLOCKED, id, action).await {
        tracing::warn!("member-id" = format!("{id:x}"), %error, "cannot change the alarm REPAIR_BLOCKED");
    }
}
