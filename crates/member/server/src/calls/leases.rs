//! The peer requests that renew leases and read their remaining time. Only the leader measures the time of
//! leases, so followers forward these requests to it. This module has both sides.

use std::time::Duration;

use api::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    ResponseHeader,
};
use api::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use bytes::{Buf as _, Bytes};
use controllers::calls::addressed;
use engine::Error;
use futures_util::{StreamExt as _, stream};
use go_compat::page::{error, reply};
use http::{Response, StatusCode, Uri};
use peer::client::{self, ClientError, Credentials};
use prost::Message;
use service::leases::{LeaseError, time_to_live_as_leader};
use service::renewals::{MAX_FORWARDED, Renewed, renew_as_leader, renew_one_as_leader};
use tokio::time::timeout;

use super::PROTOBUF;
use crate::member::Member;

const LEASES: &str = api::access::Route::Leases.path();
/// The path that renews several leases in one request. etcd does not have it.
const LEASES_BATCH: &str = api::access::Route::LeasesBatch.path();
/// The path that returns the remaining time of a lease.
const LEASES_INTERNAL: &str = api::access::Route::LeasesInternal.path();

/// The query parameter with a Raft term. The sender promises to confirm by its own read round that the
/// receiver leads in that term, so the leader can skip its read round. etcd ignores the query parameter. In
/// this file, variables named `confirms` hold this term.
const CONFIRMS: &str = "confirms=";

/// The longest request, in bytes (etcd's number).
const MAX_REQUEST: usize = 64 * 1024;

/// The most bytes that one lease ID occupies in a batch: a length, a tag, and the varint of a negative
/// number.
const LONGEST_ID: usize = 1 + 1 + 10;
const _: () = assert!(MAX_FORWARDED * LONGEST_ID <= MAX_REQUEST);

/// The most concurrent requests to a leader that lacks [`LEASES_BATCH`].
const SINGLES_AT_ONCE: usize = 64;

// ---------------------------------------------------------------- the leader's side

/// Responds to a lease request. A member that does not lead responds with etcd's error.
pub(super) async fn respond(member: &Member, uri: &Uri, request: &Bytes) -> Response<Bytes> {
    let path = uri.path();
    let confirms = uri.query().and_then(|query| query.strip_prefix(CONFIRMS)?.parse().ok());
    if request.len() > MAX_REQUEST {
        return error(StatusCode::PAYLOAD_TOO_LARGE, "request body too large");
    }
    let response = async {
        match path {
            LEASES => renew(member, request.clone(), confirms).await,
            LEASES_BATCH => renew_all(member, request.clone(), confirms).await,
            _ => time_to_live(member, request.clone()).await,
        }
    };
    match timeout(member.config().request_timeout(), response).await.unwrap_or(Err(Error::Timeout.into())) {
        Ok(Some(message)) => reply(StatusCode::OK, PROTOBUF, message),
        Ok(None) => error(StatusCode::BAD_REQUEST, "error unmarshalling request"),
        Err(LeaseError::NotFound) => error(StatusCode::NOT_FOUND, "lease not found"),
        Err(LeaseError::NotPrimary) => {
            let status = if path == LEASES_INTERNAL {
                StatusCode::INTERNAL_SERVER_ERROR
            } else {
                StatusCode::BAD_REQUEST
            };
            error(status, "not a primary lessor")
        }
        Err(LeaseError::Failed(Error::Timeout)) => {
            let text = "waiting for node to catch up its applied index has timed out";
            error(StatusCode::REQUEST_TIMEOUT, text)
        }
        Err(LeaseError::Failed(failure)) => error(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string()),
    }
}

/// The encoded response, or `Ok(None)` if the request is malformed.
type Reply = Result<Option<Vec<u8>>, LeaseError>;

async fn renew(member: &Member, request: Bytes, confirms: Option<u64>) -> Reply {
    let Ok(LeaseKeepAliveRequest { id }) = Message::decode(request) else { return Ok(None) };
    let ttl = renew_one_as_leader(member, id, confirms).await?;
    Ok(Some(LeaseKeepAliveResponse { header: None, id, ttl }.encode_to_vec()))
}

/// Renews a batch of leases. The response has one message for each ID, even if that lease does not exist.
async fn renew_all(member: &Member, request: Bytes, confirms: Option<u64>) -> Reply {
    let Some(ids) = read_ids(request) else { return Ok(None) };
    Ok(Some(write_renewals(&ids, &renew_as_leader(member, &ids, confirms).await?)))
}

async fn time_to_live(member: &Member, request: Bytes) -> Reply {
    let request = LeaseInternalRequest::decode(request).ok();
    let Some(request) = request.and_then(|request| request.lease_time_to_live_request) else {
        return Ok(None);
    };
    let mut response = time_to_live_as_leader(member, request).await?;
    response.header = Some(ResponseHeader::default());
    Ok(Some(LeaseInternalResponse { lease_time_to_live_response: Some(response) }.encode_to_vec()))
}

// ---------------------------------------------------------------- the follower's side

/// The result of a request to one URL of the leader. `Ok(None)` means that there was no usable response, and
/// the caller may retry. The function `addressed` adds the leader's ID to each request, since a different
/// member may be listening at that URL by now.
type Attempt<T> = Result<Option<T>, LeaseError>;

/// Requests the remaining time of a lease from the leader.
pub(crate) async fn request_time_to_live(
    credentials: Credentials<'_>,
    (leader, url): (u64, &str),
    request: LeaseTimeToLiveRequest,
    limit: Duration,
) -> Attempt<LeaseTimeToLiveResponse> {
    let body = LeaseInternalRequest { lease_time_to_live_request: Some(request) }.encode_to_vec();
    let response = client::send(
        credentials,
        url,
        addressed(leader, client::post(LEASES_INTERNAL, PROTOBUF, body)),
        limit,
    )
    .await;
    Ok(success_body(response)?.and_then(|body| read_time(body, request.id)))
}

/// Decodes the response for lease `id`. Returns None for any other body, such as that of an unrelated server
/// at the leader's URL.
fn read_time(body: Bytes, id: i64) -> Option<LeaseTimeToLiveResponse> {
    let response = LeaseInternalResponse::decode(body).ok()?.lease_time_to_live_response;
    response.filter(|response| response.id == id)
}

/// Forwards the renewals of at most [`MAX_FORWARDED`] leases to the leader.
pub(crate) async fn request_renewals(
    credentials: Credentials<'_>,
    (leader, url): (u64, &str),
    ids: &[i64],
    confirms: Option<u64>,
    limit: Duration,
) -> Attempt<Vec<Renewed>> {
    assert!(
        ids.len() <= MAX_FORWARDED,
        "{} leases in one request, but the limit is {MAX_FORWARDED}",
        ids.len()
    );
    let query = confirms.map(|term| format!("?{CONFIRMS}{term}")).unwrap_or_default();
    if let [id] = ids {
        return Ok(request_renewal(credentials, (leader, url), *id, &query, limit)
            .await?
            .map(|renewed| vec![renewed]));
    }
    let request =
        addressed(leader, client::post(&format!("{LEASES_BATCH}{query}"), PROTOBUF, write_ids(ids)));
    let response = client::send(credentials, url, request, limit).await;
    if response.as_ref().is_ok_and(|response| response.status() == StatusCode::NOT_FOUND) {
        // The leader lacks the batch path, because it runs etcd or an old release of Cairn.
        let singles = stream::iter(ids.to_vec())
            .map(|id| request_renewal(credentials, (leader, url), id, &query, limit));
        let mut singles = singles.buffered(SINGLES_AT_ONCE);
        let mut renewed = Vec::with_capacity(ids.len());
        while let Some(one) = singles.next().await {
            let Some(one) = one? else { return Ok(None) };
            renewed.push(one);
        }
        return Ok(Some(renewed));
    }
    let Some(body) = success_body(response)? else { return Ok(None) };
    Ok(read_renewals(body).filter(|renewed| renewed.len() == ids.len()))
}

async fn request_renewal(
    credentials: Credentials<'_>,
    (leader, url): (u64, &str),
    id: i64,
    query: &str,
    limit: Duration,
) -> Attempt<Renewed> {
    let body = LeaseKeepAliveRequest { id }.encode_to_vec();
    let request = addressed(leader, client::post(&format!("{LEASES}{query}"), PROTOBUF, body));
    let body = match success_body(client::send(credentials, url, request, limit).await) {
        Ok(Some(body)) => body,
        Ok(None) => return Ok(None),
        Err(LeaseError::NotFound) => return Ok(Some(Renewed::NotFound)),
        Err(error) => return Err(error),
    };
    let response = LeaseKeepAliveResponse::decode(body).ok();
    Ok(response.filter(|response| response.id == id).map(|response| Renewed::from_ttl(response.ttl)))
}

/// The body of a successful response, or `Ok(None)` if the request should be retried.
fn success_body(response: Result<Response<Bytes>, ClientError>) -> Attempt<Bytes> {
    match response {
        Ok(response) if response.status() == StatusCode::OK => Ok(Some(response.into_body())),
        Ok(response) if response.status() == StatusCode::NOT_FOUND => Err(LeaseError::NotFound),
        Ok(_) | Err(_) => Ok(None),
    }
}

// ---------------------------------------------------------------- the encoding of batches

fn write_ids(ids: &[i64]) -> Vec<u8> {
    ids.iter().flat_map(|&id| LeaseKeepAliveRequest { id }.encode_length_delimited_to_vec()).collect()
}

fn read_ids(body: Bytes) -> Option<Vec<i64>> {
    Some(read_all::<LeaseKeepAliveRequest>(body)?.into_iter().map(|request| request.id).collect())
}

fn write_renewals(ids: &[i64], renewed: &[Renewed]) -> Vec<u8> {
    assert_eq!(ids.len(), renewed.len(), "each lease has its answer");
    let response = |(&id, renewed): (&i64, &Renewed)| {
        LeaseKeepAliveResponse { header: None, id, ttl: renewed.ttl() }.encode_length_delimited_to_vec()
    };
    ids.iter().zip(renewed).flat_map(response).collect()
}

fn read_renewals(body: Bytes) -> Option<Vec<Renewed>> {
    let responses = read_all::<LeaseKeepAliveResponse>(body)?;
    Some(responses.into_iter().map(|response| Renewed::from_ttl(response.ttl)).collect())
}

/// Decodes a sequence of length-delimited messages. Returns None if one is malformed.
fn read_all<M: Message + Default>(mut body: Bytes) -> Option<Vec<M>> {
    let mut all = Vec::new();
    while body.has_remaining() {
        all.push(M::decode_length_delimited(&mut body).ok()?);
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_a_missing_lease_ends_the_retries() {
        let response = |status: u16, body: &'static str| {
            Ok(Response::builder().status(status).body(Bytes::from(body)).unwrap())
        };
        assert_eq!(success_body(response(200, "x")), Ok(Some(Bytes::from("x"))));
        assert_eq!(success_body(response(404, "lease not found\n")), Err(LeaseError::NotFound));
        for status in [400, 408, 500, 503] {
            assert_eq!(success_body(response(status, "")), Ok(None), "{status}");
        }
        assert_eq!(success_body(Err(ClientError::TimedOut)), Ok(None));
    }

    #[test]
    fn a_response_about_another_lease_is_ignored() {
        let response =
            |response| LeaseInternalResponse { lease_time_to_live_response: response }.encode_to_vec();
        let lease = LeaseTimeToLiveResponse { id: 7, ..LeaseTimeToLiveResponse::default() };
        assert_eq!(read_time(response(Some(lease.clone())).into(), 7), Some(lease.clone()));
        for body in [Vec::new(), response(None), response(Some(lease)), b"<html>".to_vec()] {
            assert_eq!(read_time(body.into(), 8), None);
        }
    }

    #[test]
    fn a_batch_fits_into_a_request_and_comes_back_in_order() {
        let ids: Vec<i64> = (0..MAX_FORWARDED as i64).map(|number| -1 - number).collect();
        let request = write_ids(&ids);
        assert!(request.len() <= MAX_REQUEST, "{}", request.len());
        assert_eq!(read_ids(request.into()), Some(ids.clone()));
        let kinds = [Renewed::For(12), Renewed::NotFound, Renewed::Expired];
        let renewed: Vec<Renewed> = kinds.into_iter().cycle().take(ids.len()).collect();
        assert_eq!(read_renewals(write_renewals(&ids, &renewed).into()), Some(renewed));
        assert_eq!(read_ids(Bytes::from_static(&[9, 1])), None);
    }
}
