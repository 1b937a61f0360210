//! The member list.

use bytes::Bytes;
use go::page::reply;
use http::{Response, StatusCode};

use super::{CLUSTER_ID, JSON};
use crate::joining::Known;

/// The path of the member list. A machine that is not a member yet responds there with its own state.
pub const MEMBERS: &str = "/members";

/// The reason why a response is not a member list.
#[derive(Debug, thiserror::Error)]
pub enum MemberListError {
    /// The status is not 200.
    #[error("unexpected status {0}")]
    Status(StatusCode),
    /// The body is invalid.
    #[error("unreadable members")]
    Body,
    /// The header with the cluster ID is missing or invalid.
    #[error("no cluster id")]
    ClusterId,
}

/// Encodes members as one line of JSON, with their IDs as numbers.
pub(super) fn encode<'a>(members: impl IntoIterator<Item = &'a apply::Member>) -> Response<Bytes> {
    let mut text = apply::to_json(&members.into_iter().collect::<Vec<_>>()).to_vec();
    text.push(b'\n');
    reply(StatusCode::OK, JSON, text)
}

/// Decodes a member's response.
pub fn decode(response: &Response<Bytes>) -> Result<Known, MemberListError> {
    if response.status() != StatusCode::OK {
        return Err(MemberListError::Status(response.status()));
    }
    let members = apply::from_json(response.body()).ok_or(MemberListError::Body)?;
    let id = response.headers().get(CLUSTER_ID).and_then(|id| id.to_str().ok());
    let cluster_id = id.and_then(|id| u64::from_str_radix(id, 16).ok()).ok_or(MemberListError::ClusterId)?;
    Ok(Known { cluster_id, members })
}
