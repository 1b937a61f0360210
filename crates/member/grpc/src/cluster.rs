//! The Cluster service: lists and changes the members.

use std::sync::Arc;

use api::etcdserverpb::cluster_server::Cluster;
use api::etcdserverpb::{
    Member as MemberMessage, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, ResponseHeader,
};
use duties::membership;
use server::Member;
use tonic::{Request, Response};

use crate::{RpcResult, access, status};

/// Lists and changes the members.
pub(crate) struct ClusterService {
    pub(crate) member: Arc<Member>,
}

impl ClusterService {
    /// As in etcd, without a revision: members are not part of the key space.
    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: 0, ..self.member.header(0) })
    }
}

fn messages<'a>(members: impl IntoIterator<Item = &'a apply::Member>) -> Vec<MemberMessage> {
    members.into_iter().map(MemberMessage::from).collect()
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_add(&self, request: Request<MemberAddRequest>) -> RpcResult<MemberAddResponse> {
        let (_, extensions, MemberAddRequest { peer_ur_ls, is_learner }) = request.into_parts();
        access::call(&extensions).record(|details| {
            details.request = format!("member_add:<peerURLs:{peer_ur_ls:?} isLearner:{is_learner}>");
        });
        let added = membership::add(&*self.member, &peer_ur_ls, is_learner).await;
        let (added, members) = added.map_err(status::change)?;
        Ok(Response::new(MemberAddResponse {
            header: self.header(),
            member: Some(MemberMessage::from(&added)),
            members: messages(&members),
        }))
    }

    async fn member_remove(&self, request: Request<MemberRemoveRequest>) -> RpcResult<MemberRemoveResponse> {
        let (_, extensions, MemberRemoveRequest { id }) = request.into_parts();
        access::call(&extensions).record(|details| details.request = format!("member_remove:<ID:{id:x}>"));
        let members = membership::remove(&*self.member, id).await.map_err(status::change)?;
        Ok(Response::new(MemberRemoveResponse { header: self.header(), members: messages(&members) }))
    }

    async fn member_update(&self, request: Request<MemberUpdateRequest>) -> RpcResult<MemberUpdateResponse> {
        let (_, extensions, MemberUpdateRequest { id, peer_ur_ls }) = request.into_parts();
        access::call(&extensions).record(|details| {
            details.request = format!("member_update:<ID:{id:x} peerURLs:{peer_ur_ls:?}>");
        });
        let members = membership::update(&*self.member, id, &peer_ur_ls).await.map_err(status::change)?;
        Ok(Response::new(MemberUpdateResponse { header: self.header(), members: messages(&members) }))
    }

    async fn member_list(&self, request: Request<MemberListRequest>) -> RpcResult<MemberListResponse> {
        let (_, extensions, request) = request.into_parts();
        let response = service::cluster::member_list(&*self.member, access::call(&extensions), request).await;
        response.map(Response::new).map_err(status::of)
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> RpcResult<MemberPromoteResponse> {
        let (_, extensions, request) = request.into_parts();
        access::call(&extensions)
            .record(|details| details.request = format!("member_promote:<ID:{:x}>", request.id));
        let token = access::call(&extensions).credentials.token.as_deref();
        let members = membership::promote(&*self.member, request.id, token).await.map_err(status::change)?;
        Ok(Response::new(MemberPromoteResponse { header: self.header(), members: messages(&members) }))
    }
}
