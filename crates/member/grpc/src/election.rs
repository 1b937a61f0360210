//! The responses of the Election service that contain a leader's value. A long one keeps its memory until it is written.

use std::sync::Arc;

use admission::Permit;
use api::v3electionpb::{LeaderRequest, LeaderResponse};
use bytes::Bytes;
use futures_util::StreamExt as _;
use prost::Message as _;
use server::Member;
use service::Call;
use service::flow::Flow;
use service::locks::election;
use tonic::Status;

use crate::messages::RpcOutput;
use crate::segments::{PREFIX, prefix};
use crate::{outgoing, status};

pub(crate) async fn leader(
    member: &Arc<Member>,
    call: &Call,
    request: LeaderRequest,
) -> Result<RpcOutput, Status> {
    let (response, permit) = election::leader(member, call, request).await.map_err(status::of)?;
    let Some(mut permit) = permit else { return RpcOutput::message(&response) };
    let (piece, flow) = (encode(vec![response], &mut permit)?, Flow::of(&**member, call, b""));
    Ok(RpcOutput::Body(outgoing::whole(member, flow.connection(), piece, permit)))
}

pub(crate) fn observe(
    member: &Arc<Member>,
    call: &Call,
    request: LeaderRequest,
) -> Result<RpcOutput, Status> {
    let leaders = election::observe(member, call, request).map_err(status::of)?;
    let connection = Flow::of(&**member, call, b"").connection().clone();
    Ok(RpcOutput::Body(outgoing::watched(member, connection, |windows| {
        outgoing::body(leaders.map(move |leaders| {
            let (responses, permit) = leaders.map_err(status::of)?;
            let mut permit = permit.unwrap_or_default();
            Ok(windows.charge(encode(responses, &mut permit)?, permit))
        }))
    })))
}

/// Encodes responses with gRPC's framing, and shrinks their permit to that.
fn encode(responses: Vec<LeaderResponse>, permit: &mut Permit) -> Result<Bytes, Status> {
    let length = responses.iter().map(|response| PREFIX + response.encoded_len()).sum();
    let mut framed = Vec::with_capacity(length);
    for response in responses {
        framed.extend(prefix(response.encoded_len())?);
        response.encode_raw(&mut framed);
    }
    permit.resize(length);
    Ok(framed.into())
}
