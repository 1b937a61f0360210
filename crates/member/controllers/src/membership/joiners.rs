//! Checks the permission and the flags for a machine's request to join, and for the promotion of learners.
//! [`crate::joining`] then makes the decisions.

use api::access::{self, AccessDecision, Route};
use apply::Member;
use bytes::Bytes;
use http::Request;

use super::{ChangeError, MembershipHost, checked_urls};
use crate::RepairHost;
use crate::corruption::copies::is_leader_disputed;
use crate::joining::{JoinRequest, JoinRequestError};

/// Lets a machine without data join, if this member leads. Returns the member list.
pub(crate) async fn admit(
    host: &impl RepairHost,
    request: &Request<Bytes>,
) -> Result<Vec<Member>, JoinRequestError> {
    let access_decision = access::decide(Route::Join, peer::caller(request), crate::calls::policy(host));
    let request: JoinRequest =
        apply::from_json(request.body()).ok_or_else(|| refused("the request is malformed"))?;
    let peer_urls = checked_urls(&request.peer_urls).ok_or_else(|| refused("the peer URLs are invalid"))?;
    if !host.raft().is_leader() && host.raft().leader() != 0 {
        return Err(JoinRequestError::NotLeader);
    }
    let refusal = match access_decision {
        _ if !host.settings().auto_replace => Some(
            "this cluster does not add machines automatically, because its members were started without \
             --join and --auto-replace, or with --auto-replace=false",
        ),
        AccessDecision::Limit(reason) | AccessDecision::Refuse(reason) => Some(reason),
        AccessDecision::Serve => None,
    };
    let request = JoinRequest { peer_urls, ..request };
    let Some(refusal) = refusal else {
        // The leader is *disputed* while the alarm `CORRUPT` may concern it. No new member may then copy the
        // leader's data, so the addition would fail. That is checked first, because `admit` may remove the
        // member that the machine was before.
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
    // The machine must not be added automatically. It is admitted only if the operator has added a member
    // with its URLs, and is otherwise refused with the message `why`.
    crate::joining::admit_expected(host, &request, &why).await
}

/// Promotes learners once they have caught up, while this member leads. Does nothing without
/// `--auto-promote`.
pub(crate) async fn promote_learners(host: &impl MembershipHost) {
    if host.settings().auto_promote {
        crate::joining::promote_learners(host).await;
    }
}

fn refused(reason: &str) -> JoinRequestError {
    JoinRequestError::Refused(reason.to_owned())
}
