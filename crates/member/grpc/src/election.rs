//! The responses of the Election service that contain a leader's value. A long response keeps its memory
//! reserved until it is written.

use std::sync::Arc;

use api::v3electionpb::{LeaderRequest, LeaderResponse};
use bytes::Bytes;
use futures_util::StreamExt as _;
use prost::Message as _;
use server::Member;
use service::Call;
use service::locks::election;
use tonic::Status;

use crate::messages::RpcOutput;
use crate::sections::{PREFIX, prefix};
use crate::{outgoing, status};

pub(crate) async fn leader(
    member: &Arc<Member>,
    call: &Call,
    request: LeaderRequest,
) -> Result<RpcOutput, Status> {
    let (response, permit) = election::leader(member, call, request).await.map_err(status::of)?;
    // Only a long response has a permit.
    let Some(permit) = permit else { return RpcOutput::message(&response) };
    Ok(RpcOutput::Body(outgoing::whole(encode(vec![response])?, permit)))
}

pub(crate) fn observe(
    member: &Arc<Member>,
    call: &Call,
    request: LeaderRequest,
) -> Result<RpcOutput, Status> {
    let leaders = election::observe(member, call, request).map_err(status::of)?;
    Ok(RpcOutput::Body(outgoing::body(leaders.map(|leaders| {
        let (responses, permit) = leaders.map_err(status::of)?;
        // `charge` ties the permit to the bytes, so the memory stays reserved until they are sent.
        Ok(outgoing::charge(encode(responses)?, permit.unwrap_or_default()))
    }))))
}

/// Encodes responses with gRPC's framing.
fn encode(responses: Vec<LeaderResponse>) -> Result<Bytes, Status> {
    let length = responses.iter().map(|response| PREFIX + response.encoded_len()).sum();
    let mut framed = Vec::with_capacity(length);
    for response in responses {
        framed.extend(prefix(response.encoded_len())?);
        response.encode_raw(&mut framed);
    }
    Ok(framed.into())
}
