//! Converts a long message to JSON piece by piece, while it arrives.
//!
//! A long message mostly consists of short ones, which may be nested. So a short field is written once it is
//! complete, and a long message or value as far as it has arrived. No long value is ever in memory as a
//! whole.

use bytes::{Buf as _, BytesMut};
use protojson::{Content, Kind, Malformed, Object, Style};
use tonic::Status;

/// A message of more than this many bytes is converted in pieces.
pub(super) const LONG: usize = 4 << 10;

/// Converts one long message. It holds the nested messages that have begun and not ended, the outermost
/// first.
pub(super) struct Converter(Vec<OpenMessage>);

struct OpenMessage {
    /// The JSON writer of this message.
    object: Object,
    /// The bytes of the message that are still to come, not counting those of a field that has begun.
    left: usize,
    /// If the base64 string of a `bytes` field is open, the bytes of that field that are still to come.
    string: Option<usize>,
}

/// The start of an encoded field: its number, the size of its tag and length (`head`), and the size of its
/// value (`length`).
struct Field {
    number: u32,
    head: usize,
    length: usize,
}

pub(super) fn malformed() -> Status {
    Status::internal("a response is malformed")
}

/// Decodes a varint, and returns it with its size. Returns None if it is incomplete.
fn varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut rest = bytes;
    Some((prost::encoding::decode_varint(&mut rest).ok()?, bytes.len() - rest.len()))
}

impl Field {
    /// Parses the start of a field. Returns None if more bytes are needed.
    fn read(bytes: &[u8]) -> Result<Option<Field>, Status> {
        let Some((tag, head)) = varint(bytes) else { return Ok(None) };
        let field = |head, length| Field { number: (tag >> 3) as u32, head, length };
        // The wire types are: varint, 64 bits, length-delimited, and 32 bits.
        Ok(match tag & 7 {
            0 => varint(&bytes[head..]).map(|(_, length)| field(head, length)),
            1 => Some(field(head, 8)),
            2 => varint(&bytes[head..]).map(|(length, more)| field(head + more, length as usize)),
            5 => Some(field(head, 4)),
            _ => return Err(malformed()),
        })
    }
}

impl Converter {
    /// Begins a message of `length` bytes.
    pub(super) fn begin(kind: Kind, length: usize, out: &mut Vec<u8>) -> Converter {
        Converter(vec![OpenMessage::begin(kind, length, out)])
    }

    /// Converts as much of `input` as possible, and removes the converted bytes from it. Returns true once
    /// the message has ended.
    pub(super) fn convert(&mut self, input: &mut BytesMut, out: &mut Vec<u8>) -> Result<bool, Status> {
        out.reserve(2 * input.len());
        while let Some(open) = self.0.last_mut() {
            if !open.continue_string(input, out) {
                return Ok(false);
            }
            if open.left == 0 {
                open.object.end(out);
                self.0.pop();
                continue;
            }
            let Some(Field { number, head, length }) = Field::read(input)? else { return Ok(false) };
            let left = open.left.checked_sub(head.saturating_add(length)).ok_or_else(malformed)?;
            // A long field of bytes or of a message is opened now, and converted as it arrives. Any other
            // field is converted once it is complete.
            let content = if length > LONG { open.object.begin_field(number, out) } else { None };
            let Some(content) = content else {
                let Some(field) = input.get(..head + length) else { return Ok(false) };
                open.object.write_fields(field, out).map_err(|Malformed| malformed())?;
                open.left = left;
                input.advance(head + length);
                continue;
            };
            open.left = left;
            input.advance(head);
            match content {
                Content::Message(kind) => self.0.push(OpenMessage::begin(kind, length, out)),
                Content::Bytes => {
                    out.push(b'"');
                    open.string = Some(length);
                }
            }
        }
        Ok(true)
    }
}

impl OpenMessage {
    fn begin(kind: Kind, left: usize, out: &mut Vec<u8>) -> OpenMessage {
        OpenMessage { object: Object::begin(kind, Style::Protobuf, out), left, string: None }
    }

    /// Writes what has arrived of an open string. Returns false if more input is needed.
    fn continue_string(&mut self, input: &mut BytesMut, out: &mut Vec<u8>) -> bool {
        let Some(left) = self.string else { return true };
        // Only whole groups of three bytes are written, because base64 pads a shorter group, which is valid
        // only at the end.
        let length = if left <= input.len() { left } else { input.len() / 3 * 3 };
        protojson::write_base64(&input[..length], out);
        input.advance(length);
        self.string = Some(left - length).filter(|&left| left > 0);
        out.extend(self.string.is_none().then_some(b'"'));
        self.string.is_none()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::etcdserverpb::response_op::Response;
    use api::etcdserverpb::{
        LeaseTimeToLiveResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
    };
    use api::mvccpb::KeyValue;
    use prost::Message as _;

    use super::*;
    use crate::json::translate;

    #[test]
    fn pieces_of_any_size_give_the_json_of_the_whole_message() {
        let header = Some(ResponseHeader { revision: 7, ..Default::default() });
        let pair = |length| KeyValue {
            key: "k".into(),
            value: vec![9; length].into(),
            lease: 3,
            ..Default::default()
        };
        let range =
            RangeResponse { header, kvs: [0, 900, 2 * LONG, 5].map(pair).to_vec(), more: true, count: 9 };
        let txn = |ops: Vec<Option<Response>>| {
            let responses = ops.into_iter().map(|response| ResponseOp { response }).collect();
            TxnResponse { header, succeeded: true, responses }
        };
        let put = Response::ResponsePut(PutResponse { header: None, prev_kv: Some(pair(LONG + 1)) });
        let nested = Response::ResponseTxn(txn(vec![None, Some(Response::ResponseRange(range.clone()))]));
        let message =
            txn(vec![Some(put), Some(nested), None, Some(Response::ResponseRange(range))]).encode_to_vec();
        assert_same_json("etcdserverpb.TxnResponse", &message);
        let keys = [0, 1, 2, 3, LONG + 2, 0].map(|length| vec![0xfb; length].into()).to_vec();
        let lease = LeaseTimeToLiveResponse { header, id: 4, ttl: 5, granted_ttl: 6, keys };
        assert_same_json("etcdserverpb.LeaseTimeToLiveResponse", &lease.encode_to_vec());
    }

    /// Also checks that no long value is kept until it is complete.
    fn assert_same_json(name: &str, message: &[u8]) {
        let kind = Kind::named(name);
        let expected = translate::to_json(kind, message).unwrap();
        for size in [1, 7, 1_000, message.len()] {
            let mut input = BytesMut::new();
            let mut text = Vec::new();
            let mut converter = Converter::begin(kind, message.len(), &mut text);
            let ends = message.chunks(size).map(|piece| {
                assert!(input.len() <= LONG, "{} bytes wait", input.len());
                input.extend_from_slice(piece);
                converter.convert(&mut input, &mut text).unwrap()
            });
            assert_eq!(ends.filter(|&has_ended| has_ended).count(), 1);
            assert!(text == expected && input.is_empty(), "in pieces of {size}");
        }
    }
}
