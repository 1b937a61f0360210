//! The RPCs of the Cluster service that change the members.

use api::etcdserverpb::{
    Member as MemberMessage, MemberAddRequest, MemberAddResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest,
    MemberUpdateResponse, ResponseHeader,
};
use controllers::membership;
use server::Member;
use service::Call;
use tonic::Status;

use crate::status;

/// The header of a membership response. As in etcd, it has no revision, because members are not part of the
/// key space.
fn header(member: &Member) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: 0, ..member.header(0) })
}

fn messages<'a>(members: impl IntoIterator<Item = &'a apply::Member>) -> Vec<MemberMessage> {
    members.into_iter().map(MemberMessage::from).collect()
}

pub(crate) async fn member_add(
    member: &Member,
    call: &Call,
    MemberAddRequest { peer_ur_ls, is_learner }: MemberAddRequest,
) -> Result<MemberAddResponse, Status> {
    call.record(|details| {
        details.request = format!("member_add:<peerURLs:{peer_ur_ls:?} isLearner:{is_learner}>");
    });
    let added = membership::add(member, &peer_ur_ls, is_learner).await;
    let (added, members) = added.map_err(status::change)?;
    Ok(MemberAddResponse {
        header: header(member),
        member: Some(MemberMessage::from(&added)),
        members: messages(&members),
    })
}

pub(crate) async fn member_remove(
    member: &Member,
    call: &Call,
    MemberRemoveRequest { id }: MemberRemoveRequest,
) -> Result<MemberRemoveResponse, Status> {
    call.record(|details| details.request = format!("member_remove:<ID:{id:x}>"));
    let members = membership::remove(member, id).await.map_err(status::change)?;
    Ok(MemberRemoveResponse { header: header(member), members: messages(&members) })
}

pub(crate) async fn member_update(
    member: &Member,
    call: &Call,
    MemberUpdateRequest { id, peer_ur_ls }: MemberUpdateRequest,
) -> Result<MemberUpdateResponse, Status> {
    call.record(|details| {
        details.request = format!("member_update:<ID:{id:x} peerURLs:{peer_ur_ls:?}>");
    });
    let members = membership::update(member, id, &peer_ur_ls).await.map_err(status::change)?;
    Ok(MemberUpdateResponse { header: header(member), members: messages(&members) })
}

pub(crate) async fn member_promote(
    member: &Member,
    call: &Call,
    MemberPromoteRequest { id }: MemberPromoteRequest,
) -> Result<MemberPromoteResponse, Status> {
    call.record(|details| details.request = format!("member_promote:<ID:{id:x}>"));
    let token = call.credentials.token.as_deref();
    let members = membership::promote(member, id, token).await.map_err(status::change)?;
    Ok(MemberPromoteResponse { header: header(member), members: messages(&members) })
}
