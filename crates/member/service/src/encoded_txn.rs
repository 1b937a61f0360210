//! A transaction that is not decoded yet.
//!
//! An operation may have two bytes on the wire, and occupies hundreds when it is decoded. So the operations
//! are counted in the encoded bytes, and their memory is reserved before the transaction is decoded.

use api::etcdserverpb::TxnRequest;
use api::limits::TXN_DEPTH;
use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

use crate::Error;

/// The protobuf field numbers of `success` and `failure` in a `TxnRequest`. [`REQUEST_TXN`] is the number of
/// the nested transaction in a `RequestOp`.
const BRANCHES: [u32; 2] = [2, 3];
const REQUEST_TXN: u32 = 4;

/// The encoding of a `TxnRequest`. Its implementation of [`Message`] stores the bytes without parsing them.
#[derive(Clone, Debug, Default)]
pub struct EncodedTxn(Bytes);

impl EncodedTxn {
    /// An upper bound for the number of comparisons and operations that decoding creates. Counting stops once
    /// it exceeds `most`.
    pub(crate) fn operations(&self, most: usize) -> usize {
        let mut counter = Counter { count: 0, most };
        match counter.txn(&self.0, TXN_DEPTH) {
            // The encoding is malformed or too deep, but the real decoder may get further before it fails. So
            // assume the worst case of two bytes per operation.
            None if counter.count <= most => self.0.len() / 2,
            _ => counter.count,
        }
    }

    pub(crate) fn decode(self) -> Result<TxnRequest, Error> {
        TxnRequest::decode(self.0).map_err(Error::Malformed)
    }
}

/// Counts comparisons and operations, and gives up above `most`.
struct Counter {
    count: usize,
    most: usize,
}

impl Counter {
    /// Counts the fields of an encoded transaction, each of which is a comparison or an operation, and those
    /// of its nested transactions. Returns `None` if the transaction is malformed, has more than `depth`
    /// levels, or has too many operations.
    fn txn(&mut self, mut fields: &[u8], depth: usize) -> Option<()> {
        let depth = depth.checked_sub(1)?;
        while !fields.is_empty() {
            let (number, mut operation) = next_field(&mut fields)?;
            self.count += 1;
            (self.count <= self.most).then_some(())?;
            while BRANCHES.contains(&number) && !operation.is_empty() {
                if let (REQUEST_TXN, nested) = next_field(&mut operation)? {
                    self.txn(nested, depth)?;
                }
            }
        }
        Some(())
    }
}

/// Removes the first field. Returns its number and its contents, which are empty unless the field is
/// length-delimited.
fn next_field<'a>(fields: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, wire) = encoding::decode_key(fields).ok()?;
    if wire != WireType::LengthDelimited {
        encoding::skip_field(wire, number, fields, DecodeContext::default()).ok()?;
        return Some((number, &[]));
    }
    let length = encoding::decode_varint(fields).ok()?.try_into().ok()?;
    Some((number, fields.split_off(..length)?))
}

impl Message for EncodedTxn {
    fn merge(&mut self, mut buf: impl Buf) -> Result<(), DecodeError> {
        let more = buf.copy_to_bytes(buf.remaining());
        self.0 = if self.0.is_empty() { more } else { [&self.0[..], &more].concat().into() };
        Ok(())
    }

    /// prost calls this only if the transaction is a field of another message. It passes one field of the
    /// transaction, which is decoded, encoded again and appended to the stored bytes.
    fn merge_field(
        &mut self,
        number: u32,
        wire: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        let mut field = TxnRequest::default();
        field.merge_field(number, wire, buf, context)?;
        self.merge(&field.encode_to_vec()[..])
    }

    fn encode_raw(&self, buf: &mut impl BufMut) {
        buf.put_slice(&self.0);
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::etcdserverpb::request_op::Request;
    use api::etcdserverpb::{Compare, PutRequest, RequestOp};

    use super::*;
    use crate::cost::count_operations;

    #[test]
    fn the_operation_count_is_an_upper_bound() {
        let op = |request| RequestOp { request: Some(request) };
        let put = op(Request::RequestPut(PutRequest { key: "\x12\0\x12\0".into(), ..Default::default() }));
        let mut txn = TxnRequest::default();
        for _ in 0..3 {
            let nested = op(Request::RequestTxn(txn));
            txn = TxnRequest {
                compare: vec![Compare::default()],
                success: vec![put.clone(), nested.clone(), RequestOp::default()],
                failure: vec![nested],
            };
        }
        let bytes = txn.encode_to_vec();
        let encoded = <EncodedTxn as Message>::decode(&bytes[..]).unwrap();
        assert_eq!([35, 34, 3].map(|most| encoded.operations(most)), [35, 35, 4]);
        assert_eq!(encoded.decode().unwrap(), txn);
        for (at, bit) in (0..bytes.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << bit;
            // The operations that were decoded before an error count too.
            let mut decoded = TxnRequest::default();
            let _ = decoded.merge(&damaged[..]);
            assert!(EncodedTxn(damaged.into()).operations(usize::MAX) >= count_operations(&decoded));
        }
    }
}
