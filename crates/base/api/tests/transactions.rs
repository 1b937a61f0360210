//! Nested transactions: what is accepted from clients can be decoded in the log.

#![allow(clippy::unwrap_used)]

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use api::limits::{TXN_DEPTH, TXN_DEPTH_IN_LOG, TXN_STACK_BYTES};
use api::raft_request;
use prost::Message as _;
use prost::encoding::{self, WireType, message};

const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const REQUEST_TXN: u32 = 4;

/// Nested transactions of this depth, with a put in the innermost.
fn nested(depth: usize) -> TxnRequest {
    let of =
        |request| TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() };
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    (1..depth).fold(of(Request::RequestPut(put)), |txn, _| of(Request::RequestTxn(txn)))
}

/// The same, encoded from the inside, since computing the length of each level takes quadratic time.
fn nested_bytes(depth: usize) -> Vec<u8> {
    let wrapped = |field: u32, data: &[u8]| {
        let mut out = Vec::with_capacity(data.len() + 12);
        encoding::encode_key(field, WireType::LengthDelimited, &mut out);
        encoding::encode_varint(data.len() as u64, &mut out);
        out.extend_from_slice(data);
        out
    };
    (1..depth).fold(nested(1).encode_to_vec(), |txn, _| wrapped(SUCCESS, &wrapped(REQUEST_TXN, &txn)))
}

#[test]
fn admitted_transactions_are_decoded_in_requests_and_in_the_log() {
    for depth in [1, 48, 49, 50, 99, 100, 128, 129, TXN_DEPTH - 1, TXN_DEPTH] {
        let txn = nested(depth);
        let bytes = txn.encode_to_vec();
        assert_eq!(bytes, nested_bytes(depth));
        assert_eq!(TxnRequest::decode(&*bytes).unwrap(), txn, "{depth} deep");
        let entry = raft_request::encode(7, &txn);
        let read = raft_request::decode(&*entry).unwrap();
        assert_eq!(read.txn, Some(txn), "{depth} deep, in the log");
        assert_eq!(read.header.unwrap().id, 7);
    }
    let error = TxnRequest::decode(&*nested_bytes(TXN_DEPTH + 1)).unwrap_err();
    assert!(error.to_string().contains("transactions are nested too deeply"), "{error}");
}

#[test]
fn deeper_transactions_of_etcd_are_decoded_in_the_log() {
    let in_log = |depth| {
        let txn = nested_bytes(depth);
        let mut entry = Vec::new();
        encoding::encode_key(6, WireType::LengthDelimited, &mut entry);
        encoding::encode_varint(txn.len() as u64, &mut entry);
        entry.extend(txn);
        raft_request::decode(&*entry).map(|request| request.txn.is_some())
    };
    let read = move || {
        assert_eq!(in_log(TXN_DEPTH + 1), Ok(true));
        assert_eq!(in_log(TXN_DEPTH_IN_LOG - 1), Ok(true));
        assert_eq!(in_log(TXN_DEPTH_IN_LOG), Ok(true));
        assert!(in_log(TXN_DEPTH_IN_LOG + 1).is_err());
    };
    std::thread::Builder::new().stack_size(TXN_STACK_BYTES).spawn(read).unwrap().join().unwrap();
}

#[test]
fn split_and_unknown_fields_are_decoded_as_by_protobuf() {
    let put = |key: &'static str| RequestOp {
        request: Some(Request::RequestPut(PutRequest { key: key.into(), ..PutRequest::default() })),
    };
    let txn = |key| TxnRequest { success: vec![put(key)], ..TxnRequest::default() };
    let mut operation = Vec::new();
    message::encode(REQUEST_TXN, &txn("a"), &mut operation);
    encoding::string::encode(99, &"later".to_owned(), &mut operation);
    message::encode(REQUEST_TXN, &txn("b"), &mut operation);
    let mut bytes = Vec::new();
    encoding::string::encode(98, &"later".to_owned(), &mut bytes);
    encoding::bytes::encode(FAILURE, &operation, &mut bytes);
    let both = TxnRequest { success: vec![put("a"), put("b")], ..TxnRequest::default() };
    let failure = vec![RequestOp { request: Some(Request::RequestTxn(both)) }];
    assert_eq!(TxnRequest::decode(&*bytes).unwrap(), TxnRequest { failure, ..TxnRequest::default() });
    for cut in 1..bytes.len() {
        assert_ne!(TxnRequest::decode(&bytes[..cut]).ok().map(|txn| txn.failure.len()), Some(1), "{cut}");
    }
}
