//! `--namespace`: stores all keys of clients below a prefix that is invisible to them.
//!
//! Each key in a request gets the prefix, and each key in an answer loses it, also those of locks and elections. Snapshots,
//! hashes, users, roles and members have no namespace.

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
    pub(crate) fn enter(&self, key: &mut Bytes) {
        if !self.is_none() {
            *key = [&self.0[..], key].concat().into();
        }
    }

    /// Adds the prefix to a range, whose end may have the special values for a single key and for all keys.
    pub(crate) fn enter_range(&self, key: &mut Bytes, end: &mut Bytes) {
        if self.is_none() {
            return;
        }
        self.enter(key);
        match &end[..] {
            [] => {}
            [0] => *end = prefix_end(&self.0),
            _ => self.enter(end),
        }
    }

    /// Removes the prefix from a key.
    pub(crate) fn leave(&self, key: &mut Bytes) {
        if key.starts_with(&self.0) {
            *key = key.slice(self.0.len()..);
        }
    }

    /// Adds the prefix to the keys of an encoded request.
    ///
    /// # Errors
    /// It is malformed, or a required key is empty. The prefix would hide that from the cluster.
    pub(crate) fn request<Q: Inward>(&self, question: Bytes) -> Result<Bytes, Status> {
        if self.is_none() {
            return Ok(question);
        }
        let mut message = decode::<Q>(question)?;
        message.enter(self)?;
        Ok(message.encode_to_vec().into())
    }

    /// Removes the prefix from the keys of an encoded answer.
    ///
    /// # Errors
    /// It is malformed.
    pub(crate) fn answer<A: Outward>(&self, answer: Bytes) -> Result<Bytes, Status> {
        if self.is_none() {
            return Ok(answer);
        }
        let mut message = decode::<A>(answer)?;
        message.leave(self);
        Ok(message.encode_to_vec().into())
    }
}

/// Decodes a message.
///
/// # Errors
/// It is malformed. The text is that of Go's server.
pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(format!("grpc: error unmarshalling request: {error}")))
}

/// A request with keys.
pub(crate) trait Inward: Message + Default {
    /// Adds the prefix to them.
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status>;
}

/// An answer with keys.
pub(crate) trait Outward: Message + Default {
    /// Removes the prefix from them.
    fn leave(&mut self, namespace: &Namespace);
}

fn needed(key: &Bytes) -> Result<(), Status> {
    if !key.is_empty() {
        return Ok(());
    }
    let error = api::Error::EmptyKey;
    Err(Status::new(Code::from_i32(error.code().number()), error.message()))
}

impl Inward for RangeRequest {
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status> {
        needed(&self.key)?;
        namespace.enter_range(&mut self.key, &mut self.range_end);
        Ok(())
    }
}

impl Inward for PutRequest {
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status> {
        needed(&self.key)?;
        namespace.enter(&mut self.key);
        Ok(())
    }
}

impl Inward for DeleteRangeRequest {
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status> {
        needed(&self.key)?;
        namespace.enter_range(&mut self.key, &mut self.range_end);
        Ok(())
    }
}

impl Inward for TxnRequest {
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status> {
        for compare in &mut self.compare {
            needed(&compare.key)?;
            namespace.enter_range(&mut compare.key, &mut compare.range_end);
        }
        for operation in self.success.iter_mut().chain(&mut self.failure) {
            match &mut operation.request {
                Some(Request::RequestRange(range)) => range.enter(namespace)?,
                Some(Request::RequestPut(put)) => put.enter(namespace)?,
                Some(Request::RequestDeleteRange(delete)) => delete.enter(namespace)?,
                Some(Request::RequestTxn(txn)) => txn.enter(namespace)?,
                None => {}
            }
        }
        Ok(())
    }
}

impl Inward for LockRequest {
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status> {
        namespace.enter(&mut self.name);
        Ok(())
    }
}

impl Inward for UnlockRequest {
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status> {
        namespace.enter(&mut self.key);
        Ok(())
    }
}

impl Inward for CampaignRequest {
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status> {
        namespace.enter(&mut self.name);
        Ok(())
    }
}

impl Inward for LeaderRequest {
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status> {
        namespace.enter(&mut self.name);
        Ok(())
    }
}

fn enter_leader(leader: &mut Option<LeaderKey>, namespace: &Namespace) {
    if let Some(leader) = leader {
        namespace.enter(&mut leader.name);
        namespace.enter(&mut leader.key);
    }
}

impl Inward for ProclaimRequest {
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status> {
        enter_leader(&mut self.leader, namespace);
        Ok(())
    }
}

impl Inward for ResignRequest {
    fn enter(&mut self, namespace: &Namespace) -> Result<(), Status> {
        enter_leader(&mut self.leader, namespace);
        Ok(())
    }
}

fn leave_all<'a>(pairs: impl IntoIterator<Item = &'a mut KeyValue>, namespace: &Namespace) {
    pairs.into_iter().for_each(|pair| namespace.leave(&mut pair.key));
}

impl Outward for RangeResponse {
    fn leave(&mut self, namespace: &Namespace) {
        leave_all(&mut self.kvs, namespace);
    }
}

impl Outward for RangeStreamResponse {
    fn leave(&mut self, namespace: &Namespace) {
        if let Some(part) = &mut self.range_response {
            part.leave(namespace);
        }
    }
}

impl Outward for PutResponse {
    fn leave(&mut self, namespace: &Namespace) {
        leave_all(&mut self.prev_kv, namespace);
    }
}

impl Outward for DeleteRangeResponse {
    fn leave(&mut self, namespace: &Namespace) {
        leave_all(&mut self.prev_kvs, namespace);
    }
}

impl Outward for TxnResponse {
    fn leave(&mut self, namespace: &Namespace) {
        for response in &mut self.responses {
            match &mut response.response {
                Some(Response::ResponseRange(range)) => range.leave(namespace),
                Some(Response::ResponsePut(put)) => put.leave(namespace),
                Some(Response::ResponseDeleteRange(delete)) => delete.leave(namespace),
                Some(Response::ResponseTxn(txn)) => txn.leave(namespace),
                None => {}
            }
        }
    }
}

impl Outward for WatchResponse {
    fn leave(&mut self, namespace: &Namespace) {
        for event in &mut self.events {
            leave_all(event.kv.iter_mut().chain(&mut event.prev_kv), namespace);
        }
    }
}

impl Outward for LeaseTimeToLiveResponse {
    /// Leaves out keys outside the namespace.
    fn leave(&mut self, namespace: &Namespace) {
        self.keys.retain(|key| key.starts_with(&namespace.0));
        self.keys.iter_mut().for_each(|key| namespace.leave(key));
    }
}

impl Outward for LockResponse {
    fn leave(&mut self, namespace: &Namespace) {
        namespace.leave(&mut self.key);
    }
}

impl Outward for UnlockResponse {
    fn leave(&mut self, _: &Namespace) {}
}

impl Outward for CampaignResponse {
    fn leave(&mut self, namespace: &Namespace) {
        if let Some(leader) = &mut self.leader {
            namespace.leave(&mut leader.name);
            namespace.leave(&mut leader.key);
        }
    }
}

impl Outward for LeaderResponse {
    fn leave(&mut self, namespace: &Namespace) {
        leave_all(&mut self.kv, namespace);
    }
}

impl Outward for ProclaimResponse {
    fn leave(&mut self, _: &Namespace) {}
}

impl Outward for ResignResponse {
    fn leave(&mut self, _: &Namespace) {}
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
            let (mut key, mut end) = (Bytes::from_static(key), Bytes::from_static(end));
            Namespace::new(prefix).enter_range(&mut key, &mut end);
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
        Namespace(Bytes::from_static(b"\xff")).enter_range(&mut key, &mut end);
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
    fn the_prefix_is_removed_from_answers() {
        let namespace = Namespace::new("n/");
        let pair = || KeyValue { key: Bytes::from_static(b"n/k"), ..KeyValue::default() };
        let event = Event { kv: Some(pair()), prev_kv: Some(pair()), ..Event::default() };
        let watch = WatchResponse { events: vec![event], ..WatchResponse::default() };
        let left = namespace.answer::<WatchResponse>(watch.encode_to_vec().into()).unwrap();
        let text = format!("{:?}", WatchResponse::decode(left).unwrap());
        assert_eq!(text.matches("b\"k\"").count(), 2, "{text}");
        let keys = vec![Bytes::from_static(b"n/a"), Bytes::from_static(b"others")];
        let lease = LeaseTimeToLiveResponse { keys, ..LeaseTimeToLiveResponse::default() };
        let left = namespace.answer::<LeaseTimeToLiveResponse>(lease.encode_to_vec().into()).unwrap();
        assert_eq!(LeaseTimeToLiveResponse::decode(left).unwrap().keys, ["a"]);
    }
}
