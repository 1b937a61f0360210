//! The `--keep-history` of a member. A response also shows that the member knows tenants and floors.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use go_compat::page::reply;
use http::{Response, StatusCode};
use peer::client;
use serde::{Deserialize, Serialize};

use super::JSON;
use crate::capabilities::{self, Obstacle};
use crate::{LocalMember, MembershipHost};

const KEEP_HISTORY: &str = api::access::Route::KeepHistory.path();

/// How long a member may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
pub(crate) struct Wish {
    member: u64,
    seconds: u64,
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
pub(crate) async fn request_all(host: &impl MembershipHost) -> Vec<Result<u64, Obstacle>> {
    let cluster = host.cluster();
    let others: Vec<&apply::Member> =
        cluster.members.values().filter(|other| other.id != host.id()).collect();
    let mut requests = Vec::new();
    for other in others {
        requests.push(request(host, other));
    }
    join_all(requests).await.into_iter().map(|wish| wish.map(|wish| wish.seconds)).collect()
}

pub(crate) async fn request(host: &impl MembershipHost, other: &apply::Member) -> Result<Wish, Obstacle> {
    let body = capabilities::probe(host, other, client::get(KEEP_HISTORY), TIMEOUT).await?;
    let wish = serde_json::from_slice::<Wish>(&body).ok().filter(|wish| wish.member == other.id);
    wish.ok_or_else(|| Obstacle::Silent(capabilities::name(other)))
}
