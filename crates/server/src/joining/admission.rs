//! This member as the leader that admits machines and promotes learners, for [`joining`].

use std::sync::Arc;
use std::time::Duration;

use apply::{Cluster, Member as Other};
use bytes::Bytes;
use engine::Error;
use http::Request;
use joining::{AdmissionError, JoinRequest, Leader, RepairError, RepairRequest};

use crate::corruption::copies::is_leader_disputed;
use crate::member::Member;
use crate::membership::{ChangeError, checked_urls};
use crate::repair;
use crate::waiting::next_look;

/// How often the leader looks whether a learner has caught up.
const LEARNER_INTERVAL: Duration = Duration::from_secs(1);

impl Member {
    /// Lets a machine without data join, if this member leads; the members then.
    ///
    /// # Errors
    /// The machine cannot join now.
    pub async fn admit(self: &Arc<Self>, request: &Request<Bytes>) -> Result<Vec<Other>, AdmissionError> {
        let is_signed = peer::is_signed(request);
        let request: JoinRequest =
            apply::from_json(request.body()).ok_or_else(|| refused("unreadable request"))?;
        let peer_urls = checked_urls(&request.peer_urls).ok_or_else(|| refused("bad peer URLs"))?;
        if request.repairs != 0 {
            let request = RepairRequest { member: request.repairs, peer_urls, process: None, obstacle: None };
            return match repair::leader::grant(self, request, is_signed).await {
                Ok(grant) => Ok(grant.members),
                Err(RepairError::NotLeader) => Err(AdmissionError::NotLeader),
                Err(RepairError::Blocked(reason) | RepairError::Removed(reason)) => Err(refused(&reason)),
            };
        }
        let lack = match self.config().auto_replace {
            true => self.lacks_secret(is_signed),
            false => Some(
                "the members of this cluster take no machines by themselves: they were started without --join and \
                 --auto-replace, or with --auto-replace=false",
            ),
        };
        let (leader, request) = (ThisMember(self), JoinRequest { peer_urls, ..request });
        let Some(lack) = lack else {
            // Before the machine's former member is removed.
            if is_leader_disputed(self) {
                return Err(admission_error(ChangeError::Disputed));
            }
            return joining::admit(&leader, self.admissions(), &request).await;
        };
        let why = format!(
            "{lack}; or add this machine by `etcdctl member add {} --peer-urls={}`, and it joins",
            request.name,
            request.peer_urls.join(",")
        );
        if !self.raft().is_leader() && self.raft().leader() != 0 {
            return Err(AdmissionError::NotLeader);
        }
        joining::admit_expected(&leader, self.admissions(), &request, &why).await
    }

    /// Why a request to change the members, which no user has sent, needs a signature that it lacks.
    pub(crate) fn lacks_secret(&self, is_signed: bool) -> Option<&'static str> {
        let is_closed = self.shared().auth.is_enabled();
        match self.config().secret.is_set() {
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
}

/// Gives learners their votes once they have caught up, while this member leads. Does nothing without `--auto-promote`.
pub(crate) async fn promote_learners(member: &Arc<Member>) {
    if member.config().auto_promote {
        joining::promote_learners(&ThisMember(member)).await;
    }
}

pub(crate) struct ThisMember<'a>(pub(crate) &'a Arc<Member>);

impl Leader for ThisMember<'_> {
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
        self.0.connected_for(id)
    }

    fn max_learners(&self) -> usize {
        self.0.config().max_learners
    }

    fn promotes_learners(&self) -> bool {
        self.0.config().auto_promote
    }

    fn raft_status(&self) -> raft::Status {
        self.0.raft_status()
    }

    async fn linearize(&self) -> Result<(), AdmissionError> {
        self.0.linearize().await.map_err(|error| refused(&error.to_string()))
    }

    async fn remove(&self, id: u64) -> Result<(), AdmissionError> {
        self.0.remove_member(id).await.map(drop).map_err(admission_error)
    }

    async fn add_learner(&self, peer_urls: &[String]) -> Result<(Other, Vec<Other>), AdmissionError> {
        self.0.add_member(peer_urls, true).await.map_err(admission_error)
    }

    async fn promote(&self, id: u64) -> Result<(), String> {
        self.0.promote_here(id).await.map(drop).map_err(|error| error.to_string())
    }

    async fn pause(&self) {
        next_look(LEARNER_INTERVAL).await;
    }
}

fn refused(words: &str) -> AdmissionError {
    AdmissionError::Refused(words.to_owned())
}

pub(crate) fn admission_error(error: ChangeError) -> AdmissionError {
    match error {
        ChangeError::Failed(Error::NotLeader) => AdmissionError::NotLeader,
        error => AdmissionError::Refused(error.to_string()),
    }
}
