//! What the log says about a slow call besides its time. `record` keeps it if the call is slow already or the
//! log has the level debug.

use api::etcdserverpb::{InternalRaftRequest, RangeRequest, TxnRequest};
use api::loggable;
use apply::Body;
use prost::Message as _;
use transport::calls::{Stats, length};

/// Those of an entry of the log. None for requests that etcd does not count.
pub(crate) fn of_entry(data: &[u8], answer: Option<&Body>) -> Option<Stats> {
    let request = InternalRaftRequest::decode(data).ok()?;
    let response_size = answer.map_or(0, |body| length(body.size()));
    let (request_count, request_size, response_count, content) = if let Some(put) = &request.put {
        (1, put.encoded_len(), 0, loggable::put(put))
    } else if let Some(delete) = &request.delete_range {
        let deleted = match answer.map(Body::outline) {
            Some(Body::DeleteRange(answer)) => answer.deleted,
            _ => 0,
        };
        (0, delete.encoded_len(), deleted, loggable::delete_range(delete))
    } else if let Some(txn) = &request.txn {
        return Some(of_txn(txn, answer));
    } else {
        return None;
    };
    let request_size = length(request_size);
    Some(Stats { request_count, request_size, response_count, response_size, content })
}

/// Those of a range. `answer` is the count of keys and the bytes of the answer.
pub(crate) fn of_range(request: &RangeRequest, answer: Option<(i64, usize)>) -> Stats {
    let (response_count, response_size) = answer.unwrap_or_default();
    Stats {
        request_count: 0,
        request_size: length(request.encoded_len()),
        response_count,
        response_size: length(response_size),
        content: loggable::range(request),
    }
}

/// Those of a transaction.
pub(crate) fn of_txn(request: &TxnRequest, answer: Option<&Body>) -> Stats {
    let branch = match answer.map(Body::outline) {
        Some(Body::Txn(answer)) if answer.succeeded => &request.success,
        _ => &request.failure,
    };
    Stats {
        request_count: length(branch.len()),
        request_size: length(branch.iter().map(prost::Message::encoded_len).sum()),
        response_count: 0,
        response_size: answer.map_or(0, |answer| length(answer.size())),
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
