//! This member as the leader that decides on repairs, for [`joining`].

use std::time::Duration;

use api::etcdserverpb::alarm_request::AlarmAction;
use apply::{REPAIR_BLOCKED, Repair};
use futures_util::future::join_all;
use joining::{AdmissionError, Condition, Grant, RepairError, RepairLeader, RepairRequest};
use raft::Term;

use super::RepairHost;
use crate::calls::repair::request_condition;
use crate::local::{alarmed_members, set_alarm};
use crate::membership;
use crate::membership::admission::{AsLeader, admission_error, missing_signature};

/// How often the leader checks for a repair in the log, and how often while there is one.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const BUSY_INTERVAL: Duration = Duration::from_millis(250);

/// Decides on the request of a damaged member.
///
/// # Errors
/// The repair is not granted.
pub(crate) async fn grant(
    host: &impl RepairHost,
    mut request: RepairRequest,
    is_signed: bool,
) -> Result<Grant, RepairError> {
    let config = host.settings();
    let refusal = match config.auto_repair || config.auto_replace {
        true => missing_signature(host, is_signed),
        false => Some("the leader was started without --auto-repair"),
    };
    // The request then only raises the alarm, or leads to a place that the log already has.
    request.obstacle = request.obstacle.or(refusal.map(str::to_owned));
    joining::grant_repair(&AsLeader(host), host.admissions(), &request).await
}

/// Continues the repair in the log while this member leads. It needs no flag: the cluster has decided on that repair.
pub(crate) async fn continue_repairs(host: &impl RepairHost) {
    loop {
        let is_busy = joining::continue_repairs(&AsLeader(host), host.admissions()).await;
        crate::sleep_until_aligned_tick(host, if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
    }
}

/// Raises the alarm for a member that has found damage on its disk, unless its repair is under way. Without `--auto-repair` it
/// asks for none. The alarm ends when the member is removed, or reports no damage any more.
pub(crate) async fn report_unrepaired(host: &impl RepairHost, id: u64) {
    let leader = AsLeader(host);
    if leader.blocked().contains(&id) || super::is_expected(host, id).await {
        return;
    }
    leader.set_blocked(id, true).await;
    if leader.blocked().contains(&id) {
        let reason = "it reports damaged data, and is not being repaired; `cairn status` shows what to do";
        tracing::error!("member-id" = format!("{id:x}"), reason, "the repair of a member is blocked");
    }
}

/// Transfers the leadership of a damaged member, which must neither send its state to others nor decide on its own repair.
/// Returns true if it has done so.
pub(super) async fn hand_over(host: &impl RepairHost) -> bool {
    if !host.raft().is_leader() {
        return false;
    }
    let Some(to) = joining::undamaged_voter(&AsLeader(host)).await else { return false };
    let moved = membership::move_leader(host, to).await;
    moved
        .inspect_err(|error| tracing::warn!(%error, "the damaged leader cannot transfer its leadership"))
        .is_ok()
}

/// True if a member may run etcd. A cluster version below 3.6 shows one that is down, too.
fn may_have_etcd(host: &impl RepairHost) -> bool {
    host.has_etcd_peer() || host.cluster().storage_version() == "3.5.0"
}

/// True if a connected member other than `damaged` does not report its condition, as earlier releases do not.
async fn has_earlier_release(host: &impl RepairHost, damaged: u64) -> bool {
    let cluster = host.cluster();
    let others = cluster.members.values().filter(|other| ![host.id(), damaged].contains(&other.id));
    for other in others.filter(|other| host.connected_for(other.id).is_some()).collect::<Vec<_>>() {
        let responses = join_all(other.peer_urls.iter().map(|url| request_condition(host, url))).await;
        if responses.iter().all(Option::is_none) {
            return true;
        }
    }
    false
}

impl<H: RepairHost> RepairLeader for AsLeader<'_, H> {
    fn now(&self) -> Duration {
        self.0.now()
    }

    fn is_damaged(&self) -> bool {
        self.0.damage().is_some()
    }

    fn learner_limit(&self) -> usize {
        // etcd checks its own limit when it applies the entry, and would then have other members than the rest.
        if may_have_etcd(self.0) { self.0.settings().max_learners } else { self.0.settings().learner_limit }
    }

    async fn condition(&self, url: &str) -> Option<Condition> {
        request_condition(self.0, url).await
    }

    async fn remove_for_repair(&self, term: Term, id: u64, repair: &Repair) -> Result<(), AdmissionError> {
        membership::remove_for_repair(self.0, term, id, repair).await.map(drop).map_err(admission_error)
    }

    async fn add_successor(&self, repair: &Repair) -> Result<(), AdmissionError> {
        membership::add_successor(self.0, repair, self.learner_limit())
            .await
            .map(drop)
            .map_err(admission_error)
    }

    fn blocked(&self) -> Vec<u64> {
        alarmed_members(self.0, REPAIR_BLOCKED)
    }

    async fn set_blocked(&self, id: u64, is_blocked: bool) {
        // etcd 3.5 panics at an unknown alarm, and later versions and earlier releases of Cairn fail their health checks.
        if is_blocked && (may_have_etcd(self.0) || has_earlier_release(self.0, id).await) {
            return;
        }
        let action = if is_blocked { AlarmAction::Activate } else { AlarmAction::Deactivate };
        if let Err(error) = set_alarm(self.0, REPAIR_BLOCKED, id, action).await {
            tracing::warn!("member-id" = format!("{id:x}"), %error, "cannot change the alarm REPAIR_BLOCKED");
        }
    }
}
