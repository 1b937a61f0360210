//! The counts, sizes and text of a request, which the server log shows for a slow call. The module `record`
//! computes them only if the call is already slow, or the log level is debug.

use api::etcdserverpb::{InternalRaftRequest, RangeRequest, TxnRequest};
use api::loggable;
use apply::Body;
use prost::Message as _;
use transport::calls::{Stats, length};

/// The statistics of a proposed request, from its entry in the Raft log. Returns None for requests that etcd
/// has no statistics for.
pub(crate) fn of_entry(data: &[u8], response: Option<&Body>) -> Option<Stats> {
    let request = InternalRaftRequest::decode(data).ok()?;
    // `length` converts a size to the `i64` of the statistics.
    let response_size = response.map_or(0, |body| length(body.size()));
    let (request_count, request_size, response_count, content) = if let Some(put) = &request.put {
        (1, put.encoded_len(), 0, loggable::put(put))
    } else if let Some(delete) = &request.delete_range {
        let deleted = match response.map(Body::outline) {
            Some(Body::DeleteRange(response)) => response.deleted,
            _ => 0,
        };
        (0, delete.encoded_len(), deleted, loggable::delete_range(delete))
    } else if let Some(txn) = &request.txn {
        return Some(of_txn(txn, response));
    } else {
        return None;
    };
    let request_size = length(request_size);
    Some(Stats { request_count, request_size, response_count, response_size, content })
}

/// The statistics of a range. `response` has the number of keys and the bytes of the response.
pub(crate) fn of_range(request: &RangeRequest, response: Option<(i64, usize)>) -> Stats {
    let (response_count, response_size) = response.unwrap_or_default();
    Stats {
        request_count: 0,
        request_size: length(request.encoded_len()),
        response_count,
        response_size: length(response_size),
        content: loggable::range(request),
    }
}

/// The statistics of a transaction.
pub(crate) fn of_txn(request: &TxnRequest, response: Option<&Body>) -> Stats {
    // Without a response, the failure branch is counted.
    let branch = match response.map(Body::outline) {
        Some(Body::Txn(response)) if response.succeeded => &request.success,
        _ => &request.failure,
    };
    Stats {
        request_count: length(branch.len()),
        request_size: length(branch.iter().map(prost::Message::encoded_len).sum()),
        response_count: 0,
        response_size: response.map_or(0, |response| length(response.size())),
        content: loggable::txn(request),
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::{PutRequest, PutResponse};
    use api::raft_request;

    use super::*;

    fn put() -> Stats {
        let put = PutRequest { key: "k".into(), value: "secret".into(), ..PutRequest::default() };
        let body = Body::Put(PutResponse::default());
        of_entry(&raft_request::encode(7, &put), Some(&body)).expect("a put is counted")
    }

    #[test]
    fn a_put_is_described_without_its_value() {
        let Stats { request_count, request_size, response_count, response_size, content } = put();
        assert_eq!((request_count, request_size, response_count, response_size), (1, 11, 0, 0));
        assert_eq!(content, "key:\"k\" value_size:6 ");
    }
}
