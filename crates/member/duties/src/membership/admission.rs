//! This member as the leader that admits machines and promotes learners, for [`joining`].

use std::sync::Arc;
use std::time::Duration;

use apply::{Cluster, Member};
use bytes::Bytes;
use engine::Error;
use http::Request;
use joining::{AdmissionError, JoinRequest, Leader, RepairError, RepairRequest};

use super::{ChangeError, MembershipHost, checked_urls};
use crate::corruption::copies::is_leader_disputed;
use crate::{LocalMember, RepairHost, repair};

/// How often the leader checks whether a learner has caught up.
const LEARNER_INTERVAL: Duration = Duration::from_secs(1);

/// Lets a machine without data join, if this member leads. Returns the member list.
pub(crate) async fn admit(
    host: &impl RepairHost,
    request: &Request<Bytes>,
) -> Result<Vec<Member>, AdmissionError> {
    let is_signed = peer::is_signed(request);
    let request: JoinRequest =
        apply::from_json(request.body()).ok_or_else(|| refused("unreadable request"))?;
    let peer_urls = checked_urls(&request.peer_urls).ok_or_else(|| refused("bad peer URLs"))?;
    if request.repairs != 0 {
        let request = RepairRequest { member: request.repairs, peer_urls, process: None, obstacle: None };
        return match repair::leader::grant(host, request, is_signed).await {
            Ok(grant) => Ok(grant.members),
            Err(RepairError::NotLeader) => Err(AdmissionError::NotLeader),
            Err(RepairError::Blocked(reason) | RepairError::Removed(reason)) => Err(refused(&reason)),
        };
    }
    let refusal = match host.settings().auto_replace {
        true => missing_signature(host, is_signed),
        false => Some(
            "the members of this cluster take no machines by themselves: they were started without --join and \
                 --auto-replace, or with --auto-replace=false",
        ),
    };
    let (leader, request) = (AsLeader(host), JoinRequest { peer_urls, ..request });
    let Some(refusal) = refusal else {
        // Before the machine's former member is removed.
        if is_leader_disputed(host) {
            return Err(admission_error(ChangeError::Disputed));
        }
        return joining::admit(&leader, host.admissions(), &request).await;
    };
    let why = format!(
        "{refusal}; or add this machine by `etcdctl member add {} --peer-urls={}`, and it joins",
        request.name,
        request.peer_urls.join(",")
    );
    if !host.raft().is_leader() && host.raft().leader() != 0 {
        return Err(AdmissionError::NotLeader);
    }
    joining::admit_expected(&leader, host.admissions(), &request, &why).await
}

/// Why a request to change the members, which no user has sent, needs a signature that it lacks.
pub(crate) fn missing_signature(host: &impl LocalMember, is_signed: bool) -> Option<&'static str> {
    let is_closed = host.engine().shared().auth.is_enabled();
    match host.settings().secret.is_set() {
        true if !is_signed => Some(
            "the members of this cluster share a secret, which this machine does not know: give it the same \
                 ETCD_CLUSTER_SECRET",
        ),
        false if is_closed => Some(
            "authentication is on, so machines join with a secret that all share: give the members and this machine \
                 the same ETCD_CLUSTER_SECRET",
        ),
        _ => None,
    }
}

/// Gives learners their votes once they have caught up, while this member leads. Does nothing without `--auto-promote`.
pub(crate) async fn promote_learners(host: &impl MembershipHost) {
    if host.settings().auto_promote {
        joining::promote_learners(&AsLeader(host)).await;
    }
}

/// A member as the leader that [`joining`] needs.
pub(crate) struct AsLeader<'a, H>(pub(crate) &'a H);

impl<H: MembershipHost> Leader for AsLeader<'_, H> {
    fn id(&self) -> u64 {
        self.0.id()
    }

    fn is_leader(&self) -> bool {
        self.0.raft().is_leader()
    }

    fn cluster(&self) -> Arc<Cluster> {
        self.0.cluster()
    }

    fn connected_for(&self, id: u64) -> Option<Duration> {
        super::uptime(self.0, id)
    }

    fn max_learners(&self) -> usize {
        self.0.settings().max_learners
    }

    fn promotes_learners(&self) -> bool {
        self.0.settings().auto_promote
    }

    fn raft_status(&self) -> raft::Status {
        self.0.raft_status()
    }

    async fn linearize(&self) -> Result<(), AdmissionError> {
        self.0.linearize().await.map_err(|error| refused(&error.to_string()))
    }

    async fn remove(&self, id: u64) -> Result<(), AdmissionError> {
        super::remove(self.0, id).await.map(drop).map_err(admission_error)
    }

    async fn add_learner(&self, peer_urls: &[String]) -> Result<(Member, Vec<Member>), AdmissionError> {
        super::add(self.0, peer_urls, true).await.map_err(admission_error)
    }

    async fn promote(&self, id: u64) -> Result<(), AdmissionError> {
        super::promote_as_leader(self.0, id).await.map(drop).map_err(admission_error)
    }

    async fn pause(&self) {
        crate::sleep_until_aligned_tick(self.0, LEARNER_INTERVAL).await;
    }
}

fn refused(reason: &str) -> AdmissionError {
    AdmissionError::Refused(reason.to_owned())
}

pub(crate) fn admission_error(error: ChangeError) -> AdmissionError {
    match error {
        ChangeError::Failed(Error::NotLeader) => AdmissionError::NotLeader,
        error => AdmissionError::Refused(error.to_string()),
    }
}
