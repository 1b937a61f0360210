//! `--namespace`: stores all keys of clients below a prefix that is invisible to them.
//!
//! Each key in a request gets the prefix, and each key in a response loses it, including the keys of locks
//! and elections. Snapshots, hashes, users, roles and members have no namespace.

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse, WatchResponse,
};
use api::key_range::prefix_end;
use api::mvccpb::KeyValue;
use api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

/// The prefix; empty without a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Namespace(Bytes);

impl Namespace {
    pub(crate) fn new(prefix: &str) -> Namespace {
        Namespace(Bytes::copy_from_slice(prefix.as_bytes()))
    }

    pub(crate) fn is_none(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the prefix to a key.
    pub(crate) fn add_prefix(&self, key: &mut Bytes) {
        if !self.is_none() {
            *key = [&self.0[..], key].concat().into();
        }
    }

    /// Adds the prefix to a range, whose end may have the special values for a single key and for all keys.
    pub(crate) fn add_range_prefix(&self, key: &mut Bytes, end: &mut Bytes) {
        if self.is_none() {
            return;
        }
        self.add_prefix(key);
        // An empty end selects a single key. The end `\0` selects all keys from `key` on, which must stop at
        // the end of the namespace.
        match &end[..] {
            [] => {}
            [0] => *end = prefix_end(&self.0),
            _ => self.add_prefix(end),
        }
    }

    /// Removes the prefix from a key.
    pub(crate) fn strip_prefix(&self, key: &mut Bytes) {
        if key.starts_with(&self.0) {
            *key = key.slice(self.0.len()..);
        }
    }

    /// Adds the prefix to the keys of an encoded request.
    ///
    /// # Errors
    /// The request is malformed, or a required key is empty. The proxy checks for empty keys itself, since
    /// the cluster sees only the prefixed key, which is never empty.
    pub(crate) fn request<Q: RequestWithKeys>(&self, request: Bytes) -> Result<Bytes, Status> {
        if self.is_none() {
            return Ok(request);
        }
        let mut message = decode::<Q>(request)?;
        message.add_prefix(self)?;
        Ok(message.encode_to_vec().into())
    }

    /// Removes the prefix from the keys of an encoded response.
    ///
    /// # Errors
    /// The response is malformed.
    pub(crate) fn response<A: ResponseWithKeys>(&self, response: Bytes) -> Result<Bytes, Status> {
        if self.is_none() {
            return Ok(response);
        }
        let mut message = decode::<A>(response)?;
        message.strip_prefix(self);
        Ok(message.encode_to_vec().into())
    }
}

/// Decodes a message.
///
/// # Errors
/// The message is malformed. The text is that of Go's server.
pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(format!("grpc: error unmarshalling request: {error}")))
}

/// A request with keys.
pub(crate) trait RequestWithKeys: Message + Default {
    /// Adds the prefix to each key.
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status>;
}

/// A response with keys.
pub(crate) trait ResponseWithKeys: Message + Default {
    /// Removes the prefix from each key.
    fn strip_prefix(&mut self, namespace: &Namespace);
}

fn require_key(key: &Bytes) -> Result<(), Status> {
    if !key.is_empty() {
        return Ok(());
    }
    let error = api::Error::EmptyKey;
    Err(Status::new(Code::from_i32(error.code().number()), error.message()))
}

impl RequestWithKeys for RangeRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status> {
        require_key(&self.key)?;
        namespace.add_range_prefix(&mut self.key, &mut self.range_end);
        Ok(())
    }
}

impl RequestWithKeys for PutRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status> {
        require_key(&self.key)?;
        namespace.add_prefix(&mut self.key);
        Ok(())
    }
}

impl RequestWithKeys for DeleteRangeRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status> {
        require_key(&self.key)?;
        namespace.add_range_prefix(&mut self.key, &mut self.range_end);
        Ok(())
    }
}

impl RequestWithKeys for TxnRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status> {
        for compare in &mut self.compare {
            require_key(&compare.key)?;
            namespace.add_range_prefix(&mut compare.key, &mut compare.range_end);
        }
        for operation in self.success.iter_mut().chain(&mut self.failure) {
            match &mut operation.request {
                Some(Request::RequestRange(range)) => range.add_prefix(namespace)?,
                Some(Request::RequestPut(put)) => put.add_prefix(namespace)?,
                Some(Request::RequestDeleteRange(delete)) => delete.add_prefix(namespace)?,
                Some(Request::RequestTxn(txn)) => txn.add_prefix(namespace)?,
                None => {}
            }
        }
        Ok(())
    }
}

impl RequestWithKeys for LockRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status> {
        namespace.add_prefix(&mut self.name);
        Ok(())
    }
}

impl RequestWithKeys for UnlockRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status> {
        namespace.add_prefix(&mut self.key);
        Ok(())
    }
}

impl RequestWithKeys for CampaignRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status> {
        namespace.add_prefix(&mut self.name);
        Ok(())
    }
}

impl RequestWithKeys for LeaderRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status> {
        namespace.add_prefix(&mut self.name);
        Ok(())
    }
}

fn add_leader_prefix(leader: &mut Option<LeaderKey>, namespace: &Namespace) {
    if let Some(leader) = leader {
        namespace.add_prefix(&mut leader.name);
        namespace.add_prefix(&mut leader.key);
    }
}

impl RequestWithKeys for ProclaimRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status> {
        add_leader_prefix(&mut self.leader, namespace);
        Ok(())
    }
}

impl RequestWithKeys for ResignRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Status> {
        add_leader_prefix(&mut self.leader, namespace);
        Ok(())
    }
}

fn strip_prefixes<'a>(pairs: impl IntoIterator<Item = &'a mut KeyValue>, namespace: &Namespace) {
    pairs.into_iter().for_each(|pair| namespace.strip_prefix(&mut pair.key));
}

impl ResponseWithKeys for RangeResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        strip_prefixes(&mut self.kvs, namespace);
    }
}

impl ResponseWithKeys for RangeStreamResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        if let Some(part) = &mut self.range_response {
            part.strip_prefix(namespace);
        }
    }
}

impl ResponseWithKeys for PutResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        strip_prefixes(&mut self.prev_kv, namespace);
    }
}

impl ResponseWithKeys for DeleteRangeResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        strip_prefixes(&mut self.prev_kvs, namespace);
    }
}

impl ResponseWithKeys for TxnResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        for response in &mut self.responses {
            match &mut response.response {
                Some(Response::ResponseRange(range)) => range.strip_prefix(namespace),
                Some(Response::ResponsePut(put)) => put.strip_prefix(namespace),
                Some(Response::ResponseDeleteRange(delete)) => delete.strip_prefix(namespace),
                Some(Response::ResponseTxn(txn)) => txn.strip_prefix(namespace),
                None => {}
            }
        }
    }
}

impl ResponseWithKeys for WatchResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        for event in &mut self.events {
            strip_prefixes(event.kv.iter_mut().chain(&mut event.prev_kv), namespace);
        }
    }
}

impl ResponseWithKeys for LeaseTimeToLiveResponse {
    /// Leaves out keys outside the namespace.
    fn strip_prefix(&mut self, namespace: &Namespace) {
        self.keys.retain(|key| key.starts_with(&namespace.0));
        self.keys.iter_mut().for_each(|key| namespace.strip_prefix(key));
    }
}

impl ResponseWithKeys for LockResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        namespace.strip_prefix(&mut self.key);
    }
}

impl ResponseWithKeys for UnlockResponse {
    fn strip_prefix(&mut self, _: &Namespace) {}
}

impl ResponseWithKeys for CampaignResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        if let Some(leader) = &mut self.leader {
            namespace.strip_prefix(&mut leader.name);
            namespace.strip_prefix(&mut leader.key);
        }
    }
}

impl ResponseWithKeys for LeaderResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        strip_prefixes(&mut self.kv, namespace);
    }
}

impl ResponseWithKeys for ProclaimResponse {
    fn strip_prefix(&mut self, _: &Namespace) {}
}

impl ResponseWithKeys for ResignResponse {
    fn strip_prefix(&mut self, _: &Namespace) {}
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::etcdserverpb::{Compare, RequestOp};
    use api::mvccpb::Event;

    use super::*;

    #[test]
    fn ranges_stay_within_the_namespace() {
        let range = |prefix: &str, key: &'static [u8], end: &'static [u8]| {
            let mut key = Bytes::from_static(key);
            let mut end = Bytes::from_static(end);
            Namespace::new(prefix).add_range_prefix(&mut key, &mut end);
            (key, end)
        };
        let pair =
            |key: &'static [u8], end: &'static [u8]| (Bytes::from_static(key), Bytes::from_static(end));
        assert_eq!(range("a/", b"k", b""), pair(b"a/k", b""));
        assert_eq!(range("a/", b"k", b"l"), pair(b"a/k", b"a/l"));
        assert_eq!(range("a/", b"k", b"\0"), pair(b"a/k", b"a0"));
        assert_eq!(range("a/", b"\0", b"\0"), pair(b"a/\0", b"a0"));
        assert_eq!(range("", b"k", b"\0"), pair(b"k", b"\0"));
        // Nothing comes after such a namespace.
        let (mut key, mut end) = pair(b"k", b"\0");
        Namespace(Bytes::from_static(b"\xff")).add_range_prefix(&mut key, &mut end);
        assert_eq!((key, end), pair(b"\xffk", b"\0"));
    }

    #[test]
    fn every_key_of_a_transaction_has_the_prefix() {
        let namespace = Namespace::new("n/");
        let key = || Bytes::from_static(b"k");
        let put = || Request::RequestPut(PutRequest { key: key(), ..PutRequest::default() });
        let of = |request| RequestOp { request: Some(request) };
        let inner = TxnRequest { success: vec![of(put())], ..TxnRequest::default() };
        let txn = TxnRequest {
            compare: vec![Compare { key: key(), range_end: Bytes::from_static(b"\0"), ..Compare::default() }],
            success: vec![of(Request::RequestTxn(inner))],
            failure: vec![
                of(Request::RequestRange(RangeRequest { key: key(), ..RangeRequest::default() })),
                of(Request::RequestDeleteRange(DeleteRangeRequest { key: key(), ..Default::default() })),
            ],
        };
        let entered = namespace.request::<TxnRequest>(txn.encode_to_vec().into()).unwrap();
        let text = format!("{:?}", TxnRequest::decode(entered).unwrap());
        assert_eq!(text.matches("b\"n/k\"").count(), 4, "{text}");
        assert!(text.contains("range_end: b\"n0\""), "{text}");
        let empty = TxnRequest { success: vec![of(Request::RequestPut(Default::default()))], ..txn };
        let refused = namespace.request::<TxnRequest>(empty.encode_to_vec().into()).unwrap_err();
        assert_eq!(refused.message(), "etcdserver: key is not provided");
    }

    #[test]
    fn the_prefix_is_removed_from_responses() {
        let namespace = Namespace::new("n/");
        let pair = || KeyValue { key: Bytes::from_static(b"n/k"), ..KeyValue::default() };
        let event = Event { kv: Some(pair()), prev_kv: Some(pair()), ..Event::default() };
        let watch = WatchResponse { events: vec![event], ..WatchResponse::default() };
        let left = namespace.response::<WatchResponse>(watch.encode_to_vec().into()).unwrap();
        let text = format!("{:?}", WatchResponse::decode(left).unwrap());
        assert_eq!(text.matches("b\"k\"").count(), 2, "{text}");
        let keys = vec![Bytes::from_static(b"n/a"), Bytes::from_static(b"others")];
        let lease = LeaseTimeToLiveResponse { keys, ..LeaseTimeToLiveResponse::default() };
        let left = namespace.response::<LeaseTimeToLiveResponse>(lease.encode_to_vec().into()).unwrap();
        assert_eq!(LeaseTimeToLiveResponse::decode(left).unwrap().keys, ["a"]);
    }
}
