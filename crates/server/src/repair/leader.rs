//! This member as the leader that decides on repairs, for [`joining`].

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::AlarmRequest;
use api::etcdserverpb::alarm_request::AlarmAction;
use apply::{REPAIR_BLOCKED, Repair};
use futures_util::future::join_all;
use joining::{AdmissionError, Condition, Grant, RepairError, RepairLeader, RepairRequest};
use raft::Term;

use crate::calls::repair::ask_condition;
use crate::joining::admission::{ThisMember, admission_error};
use crate::member::Member;
use crate::waiting::next_look;

/// How often the leader checks for a repair in the log, and how often while there is one.
const IDLE: Duration = Duration::from_secs(2);
const BUSY: Duration = Duration::from_millis(250);

/// Decides on the request of a damaged member.
///
/// # Errors
/// The repair is not granted.
pub(crate) async fn grant(
    member: &Arc<Member>,
    mut request: RepairRequest,
    is_signed: bool,
) -> Result<Grant, RepairError> {
    let config = member.config();
    let lack = match config.auto_repair || config.auto_replace {
        true => member.lacks_secret(is_signed),
        false => Some("the leader was started without --auto-repair"),
    };
    // The request then only raises the alarm, or leads to a place that the log already has.
    request.obstacle = request.obstacle.or(lack.map(str::to_owned));
    joining::grant_repair(&ThisMember(member), member.admissions(), &request).await
}

/// Continues the repair in the log while this member leads. It needs no flag: the cluster has decided on that repair.
pub(super) async fn continue_repairs(member: &Arc<Member>) {
    loop {
        let is_busy = joining::continue_repairs(&ThisMember(member), member.admissions()).await;
        next_look(if is_busy { BUSY } else { IDLE }).await;
    }
}

/// Raises the alarm for a member that has found damage on its disk, unless its repair is under way. Without `--auto-repair` it
/// asks for none. The alarm ends when the member is removed, or reports no damage any more.
pub(crate) async fn report_unrepaired(member: &Arc<Member>, id: u64) {
    let leader = ThisMember(member);
    if leader.blocked().contains(&id) || super::is_left_to_itself(member, id).await {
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
pub(super) async fn hand_over(member: &Arc<Member>) -> bool {
    if !member.raft().is_leader() {
        return false;
    }
    let Some(to) = joining::undamaged_voter(&ThisMember(member)).await else { return false };
    let moved = member.move_leader(to).await;
    moved
        .inspect_err(|error| tracing::warn!(%error, "the damaged leader cannot transfer its leadership"))
        .is_ok()
}

/// True if a member may run etcd. A cluster version below 3.6 shows one that is down, too.
fn may_have_etcd(member: &Member) -> bool {
    member.peers().any_is_etcd() || member.cluster().storage_version() == "3.5.0"
}

/// True if a connected member other than `damaged` does not report its condition, as earlier releases do not.
async fn has_earlier_release(member: &Member, damaged: u64) -> bool {
    let cluster = member.cluster();
    let others = cluster.members.values().filter(|other| ![member.id(), damaged].contains(&other.id));
    for other in others.filter(|other| member.active_since(other.id).is_some()).collect::<Vec<_>>() {
        let answers = join_all(other.peer_urls.iter().map(|url| ask_condition(member.peer_tls(), url))).await;
        if answers.iter().all(Option::is_none) {
            return true;
        }
    }
    false
}

impl RepairLeader for ThisMember<'_> {
    fn now(&self) -> Duration {
        self.0.now()
    }

    fn is_damaged(&self) -> bool {
        self.0.damage().is_some()
    }

    fn learner_limit(&self) -> usize {
        // etcd checks its own limit when it applies the entry, and would then have other members than the rest.
        if may_have_etcd(self.0) { self.0.config().max_learners } else { self.0.config().learner_limit() }
    }

    async fn condition(&self, url: &str) -> Option<Condition> {
        ask_condition(self.0.peer_tls(), url).await
    }

    async fn remove_for_repair(&self, term: Term, id: u64, repair: &Repair) -> Result<(), AdmissionError> {
        self.0.remove_for_repair(term, id, repair).await.map(drop).map_err(admission_error)
    }

    async fn add_successor(&self, repair: &Repair) -> Result<(), AdmissionError> {
        self.0.add_successor(repair, self.learner_limit()).await.map(drop).map_err(admission_error)
    }

    fn blocked(&self) -> Vec<u64> {
        self.0.alarms().get(REPAIR_BLOCKED).map(|alarm| alarm.member_id).collect()
    }

    async fn set_blocked(&self, id: u64, is_blocked: bool) {
        // etcd 3.5 panics at an unknown alarm, and later versions and earlier releases of Cairn fail their health checks.
        if is_blocked && (may_have_etcd(self.0) || has_earlier_release(self.0, id).await) {
            return;
        }
        let action = if is_blocked { AlarmAction::Activate } else { AlarmAction::Deactivate };
        let alarm = AlarmRequest { member_id: id, action: action.into(), alarm: REPAIR_BLOCKED };
        if let Err(error) = self.0.propose(alarm).await {
            tracing::warn!("member-id" = format!("{id:x}"), %error, "cannot change the alarm REPAIR_BLOCKED");
        }
    }
}
