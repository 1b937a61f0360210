//! The `--keep-history` of a member. A response also shows that the member knows tenants and floors.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use go::page::reply;
use http::{Response, StatusCode};
use peer::client;
use serde::{Deserialize, Serialize};

use super::{JSON, Signing, Transport, addressed};
use crate::LocalMember;

pub(super) const KEEP_HISTORY: &str = "/members/keep-history";

/// How long a member may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct Wish {
    member: u64,
    seconds: u64,
}

/// Why a member's `--keep-history` is not known.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// It would ignore tenants and floors.
    #[error("member {0} runs etcd or an earlier release of Cairn; upgrade it first")]
    TooOld(String),
    /// It might.
    #[error("member {0} does not respond; start it, or remove it from the cluster")]
    Silent(String),
}

/// The member's `--keep-history` in whole seconds.
pub(crate) fn own(member: &impl LocalMember) -> u64 {
    member.settings().keep_history.as_millis().div_ceil(1_000) as u64
}

pub(super) fn respond(member: &impl LocalMember) -> Response<Bytes> {
    let wish = Wish { member: member.id(), seconds: own(member) };
    reply(StatusCode::OK, JSON, serde_json::to_vec(&wish).expect("numbers make JSON"))
}

/// Asks all other members for their `--keep-history`, in seconds.
pub async fn request_all(host: &(impl LocalMember + Transport)) -> Vec<Result<u64, Obstacle>> {
    let cluster = host.cluster();
    let others: Vec<&apply::Member> =
        cluster.members.values().filter(|other| other.id != host.id()).collect();
    let mut requests = Vec::new();
    for other in others {
        requests.push(request(host, other));
    }
    join_all(requests).await
}

async fn request(transport: &impl Transport, other: &apply::Member) -> Result<u64, Obstacle> {
    let name = if other.name.is_empty() { format!("{:x}", other.id) } else { other.name.clone() };
    for url in &other.peer_urls {
        let request = addressed(other.id, client::get(KEEP_HISTORY));
        let Ok(response) = transport.send(url, request, Signing::Signed, TIMEOUT).await else { continue };
        match serde_json::from_slice(response.body()) {
            Ok(Wish { member, seconds }) if member == other.id => return Ok(seconds),
            _ if response.status() == StatusCode::NOT_FOUND => return Err(Obstacle::TooOld(name)),
            _ => {}
        }
    }
    Err(Obstacle::Silent(name))
}
