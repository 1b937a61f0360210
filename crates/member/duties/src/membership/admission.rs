//! This member as the leader that admits machines and promotes learners, for [`crate::joining`].

use apply::Member;
use bytes::Bytes;
use http::Request;

use super::{ChangeError, MembershipHost, checked_urls};
use crate::corruption::copies::is_leader_disputed;
use crate::joining::{AdmissionError, JoinRequest};
use crate::{LocalMember, RepairHost};

/// Lets a machine without data join, if this member leads. Returns the member list.
pub(crate) async fn admit(
    host: &impl RepairHost,
    request: &Request<Bytes>,
) -> Result<Vec<Member>, AdmissionError> {
    let is_signed = peer::is_signed(request);
    let request: JoinRequest =
        apply::from_json(request.body()).ok_or_else(|| refused("the request is malformed"))?;
    let peer_urls = checked_urls(&request.peer_urls).ok_or_else(|| refused("the peer URLs are invalid"))?;
    let refusal = match host.settings().auto_replace {
        true => missing_signature(host, is_signed),
        false => Some(
            "this cluster does not add machines automatically, because its members were started without \
             --join and --auto-replace, or with --auto-replace=false",
        ),
    };
    let request = JoinRequest { peer_urls, ..request };
    let Some(refusal) = refusal else {
        // Before the machine's former member is removed.
        if is_leader_disputed(host) {
            return Err(ChangeError::Disputed.into());
        }
        return crate::joining::admit(host, &request).await;
    };
    let why = format!(
        "{refusal}. To add this machine manually, run `cairn member add {} --peer-urls={}`",
        tty::shell::quoted(&request.name),
        tty::shell::quoted(&request.peer_urls.join(","))
    );
    if !host.raft().is_leader() && host.raft().leader() != 0 {
        return Err(AdmissionError::NotLeader);
    }
    crate::joining::admit_expected(host, &request, &why).await
}

/// Why a request to change the members, which no user has sent, needs a signature that it lacks.
pub(crate) fn missing_signature(host: &impl LocalMember, is_signed: bool) -> Option<&'static str> {
    let is_closed = host.engine().shared().auth.is_enabled();
    match host.settings().secret.is_set() {
        true if !is_signed => Some(
            "the members of this cluster share a secret, which this machine does not have: give this \
             machine the same ETCD_CLUSTER_SECRET",
        ),
        false if is_closed => Some(
            "authentication is on, so a machine needs the cluster secret to join: give the members and \
             this machine the same ETCD_CLUSTER_SECRET",
        ),
        _ => None,
    }
}

/// Gives learners their votes once they have caught up, while this member leads. Does nothing without `--auto-promote`.
pub(crate) async fn promote_learners(host: &impl MembershipHost) {
    if host.settings().auto_promote {
        crate::joining::promote_learners(host).await;
    }
}

fn refused(reason: &str) -> AdmissionError {
    AdmissionError::Refused(reason.to_owned())
}
