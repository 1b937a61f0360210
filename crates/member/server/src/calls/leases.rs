//! The renewal of leases and their remaining time, which only the leader's clock knows.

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
/// Several at once. Only Cairn's members know this path.
const LEASES_BATCH: &str = api::access::Route::LeasesBatch.path();
/// The remaining time.
const LEASES_INTERNAL: &str = api::access::Route::LeasesInternal.path();

/// The query with the term that the sender confirms by itself. etcd ignores it.
const CONFIRMS: &str = "confirms=";

/// The longest request, in bytes (etcd's number).
const MAX_REQUEST: usize = 64 * 1024;

/// The bytes of the longest id in a request: its length, its tag, and a negative number.
const LONGEST_ID: usize = 1 + 1 + 10;
const _: () = assert!(MAX_FORWARDED * LONGEST_ID <= MAX_REQUEST);

/// The requests to a leader that renews one lease at a time.
const SINGLES_AT_ONCE: usize = 64;

// ---------------------------------------------------------------- the answers

/// Answers a request for leases, if this member leads.
pub(super) async fn answer(member: &Member, uri: &Uri, request: &Bytes) -> Response<Bytes> {
    let path = uri.path();
    let confirms = uri.query().and_then(|query| query.strip_prefix(CONFIRMS)?.parse().ok());
    if request.len() > MAX_REQUEST {
        return error(StatusCode::PAYLOAD_TOO_LARGE, "request body too large");
    }
    let answer = async {
        match path {
            LEASES => renew(member, request.clone(), confirms).await,
            LEASES_BATCH => renew_all(member, request.clone(), confirms).await,
            _ => time_to_live(member, request.clone()).await,
        }
    };
    match timeout(member.config().request_timeout(), answer).await.unwrap_or(Err(Error::Timeout.into())) {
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

/// The message of an answer; none if the request is malformed.
type Reply = Result<Option<Vec<u8>>, LeaseError>;

async fn renew(member: &Member, request: Bytes, confirms: Option<u64>) -> Reply {
    let Ok(LeaseKeepAliveRequest { id }) = Message::decode(request) else { return Ok(None) };
    let ttl = renew_one_as_leader(member, id, confirms).await?;
    Ok(Some(LeaseKeepAliveResponse { header: None, id, ttl }.encode_to_vec()))
}

/// Each lease has its answer, also where there is no such lease.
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

// ---------------------------------------------------------------- the requests

/// The result of a request to one URL of the leader; `Ok(None)` if it may be repeated.
type Asked<T> = Result<Option<T>, LeaseError>;

/// Asks a leader for the remaining time of a lease.
pub(crate) async fn ask_time_to_live(
    credentials: Credentials<'_>,
    (leader, url): (u64, &str),
    request: LeaseTimeToLiveRequest,
    limit: Duration,
) -> Asked<LeaseTimeToLiveResponse> {
    let body = LeaseInternalRequest { lease_time_to_live_request: Some(request) }.encode_to_vec();
    let answer = client::send(
        credentials,
        url,
        addressed(leader, client::post(LEASES_INTERNAL, PROTOBUF, body)),
        limit,
    )
    .await;
    Ok(good_body(answer)?.and_then(|body| read_time(body, request.id)))
}

/// The answer about this lease; none if the body is another one, as from a server that is no member.
fn read_time(body: Bytes, id: i64) -> Option<LeaseTimeToLiveResponse> {
    let response = LeaseInternalResponse::decode(body).ok()?.lease_time_to_live_response;
    response.filter(|response| response.id == id)
}

/// Asks a leader to renew leases, [`MAX_FORWARDED`] at most.
pub(crate) async fn ask_to_renew(
    credentials: Credentials<'_>,
    (leader, url): (u64, &str),
    ids: &[i64],
    confirms: Option<u64>,
    limit: Duration,
) -> Asked<Vec<Renewed>> {
    assert!(
        ids.len() <= MAX_FORWARDED,
        "{} leases in one request, but the limit is {MAX_FORWARDED}",
        ids.len()
    );
    let query = confirms.map(|term| format!("?{CONFIRMS}{term}")).unwrap_or_default();
    if let [id] = ids {
        return Ok(ask_to_renew_one(credentials, (leader, url), *id, &query, limit)
            .await?
            .map(|renewed| vec![renewed]));
    }
    let request =
        addressed(leader, client::post(&format!("{LEASES_BATCH}{query}"), PROTOBUF, write_ids(ids)));
    let answer = client::send(credentials, url, request, limit).await;
    if answer.as_ref().is_ok_and(|answer| answer.status() == StatusCode::NOT_FOUND) {
        // An etcd member, or a Cairn before this path.
        let singles = stream::iter(ids.to_vec())
            .map(|id| ask_to_renew_one(credentials, (leader, url), id, &query, limit));
        let mut singles = singles.buffered(SINGLES_AT_ONCE);
        let mut renewed = Vec::with_capacity(ids.len());
        while let Some(one) = singles.next().await {
            let Some(one) = one? else { return Ok(None) };
            renewed.push(one);
        }
        return Ok(Some(renewed));
    }
    let Some(body) = good_body(answer)? else { return Ok(None) };
    Ok(read_renewals(body).filter(|renewed| renewed.len() == ids.len()))
}

async fn ask_to_renew_one(
    credentials: Credentials<'_>,
    (leader, url): (u64, &str),
    id: i64,
    query: &str,
    limit: Duration,
) -> Asked<Renewed> {
    let body = LeaseKeepAliveRequest { id }.encode_to_vec();
    let request = addressed(leader, client::post(&format!("{LEASES}{query}"), PROTOBUF, body));
    let body = match good_body(client::send(credentials, url, request, limit).await) {
        Ok(Some(body)) => body,
        Ok(None) => return Ok(None),
        Err(LeaseError::NotFound) => return Ok(Some(Renewed::NotFound)),
        Err(error) => return Err(error),
    };
    let response = LeaseKeepAliveResponse::decode(body).ok();
    Ok(response.filter(|response| response.id == id).map(|response| Renewed::from_ttl(response.ttl)))
}

/// The body of a successful answer; none if the request may be repeated.
fn good_body(answer: Result<Response<Bytes>, ClientError>) -> Asked<Bytes> {
    match answer {
        Ok(answer) if answer.status() == StatusCode::OK => Ok(Some(answer.into_body())),
        Ok(answer) if answer.status() == StatusCode::NOT_FOUND => Err(LeaseError::NotFound),
        Ok(_) | Err(_) => Ok(None),
    }
}

// ---------------------------------------------------------------- many leases at once

fn write_ids(ids: &[i64]) -> Vec<u8> {
    ids.iter().flat_map(|&id| LeaseKeepAliveRequest { id }.encode_length_delimited_to_vec()).collect()
}

fn read_ids(body: Bytes) -> Option<Vec<i64>> {
    Some(read_all::<LeaseKeepAliveRequest>(body)?.into_iter().map(|request| request.id).collect())
}

fn write_renewals(ids: &[i64], renewed: &[Renewed]) -> Vec<u8> {
    assert_eq!(ids.len(), renewed.len(), "each lease has its answer");
    let answer = |(&id, renewed): (&i64, &Renewed)| {
        LeaseKeepAliveResponse { header: None, id, ttl: renewed.ttl() }.encode_length_delimited_to_vec()
    };
    ids.iter().zip(renewed).flat_map(answer).collect()
}

fn read_renewals(body: Bytes) -> Option<Vec<Renewed>> {
    let responses = read_all::<LeaseKeepAliveResponse>(body)?;
    Some(responses.into_iter().map(|response| Renewed::from_ttl(response.ttl)).collect())
}

/// Reads messages, each after its length; none if one is malformed.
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
        let answer = |status: u16, body: &'static str| {
            Ok(Response::builder().status(status).body(Bytes::from(body)).unwrap())
        };
        assert_eq!(good_body(answer(200, "x")), Ok(Some(Bytes::from("x"))));
        assert_eq!(good_body(answer(404, "lease not found\n")), Err(LeaseError::NotFound));
        for status in [400, 408, 500, 503] {
            assert_eq!(good_body(answer(status, "")), Ok(None), "{status}");
        }
        assert_eq!(good_body(Err(ClientError::TimedOut)), Ok(None));
    }

    #[test]
    fn an_answer_that_says_nothing_about_the_lease_is_none() {
        let answer =
            |response| LeaseInternalResponse { lease_time_to_live_response: response }.encode_to_vec();
        let lease = LeaseTimeToLiveResponse { id: 7, ..LeaseTimeToLiveResponse::default() };
        assert_eq!(read_time(answer(Some(lease.clone())).into(), 7), Some(lease.clone()));
        for body in [Vec::new(), answer(None), answer(Some(lease)), b"<html>".to_vec()] {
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
