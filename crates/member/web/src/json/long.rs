//! Converts a long message to JSON piece by piece, while it arrives.
//!
//! A long message is a list of short ones, perhaps inside others. So this writes the brackets and names around fields that
//! are messages, and leaves each short message, and the fields between them, to [`translate`]. It also writes long and repeated
//! fields of bytes, so that no value is ever whole in memory. It relies on our encoders to write the elements of a repeated
//! field one after the other.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BytesMut};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use crate::json::translate;

/// A message of more bytes is converted in pieces.
pub(super) const LONG: usize = 4 << 10;

/// The messages that have begun and not ended, the outermost first.
pub(super) struct Converter(Vec<Open>);

struct Open {
    kind: MessageDescriptor,
    /// The bytes that are still to come, without those of an open field.
    left: usize,
    /// The last fields, which are no messages and were not written yet.
    scalars: Vec<u8>,
    /// The number of the repeated field whose list is open.
    list: Option<u32>,
    /// The bytes that are still to come of the field of bytes whose string is open.
    string: Option<usize>,
    has_fields: bool,
}

/// The start of an encoded field: its number, the bytes of its tag and length, and those of its value.
struct Field {
    number: u32,
    head: usize,
    length: usize,
}

fn malformed() -> Status {
    Status::internal("a response is malformed")
}

/// A varint and its length; none if it is incomplete.
fn varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut rest = bytes;
    Some((prost::encoding::decode_varint(&mut rest).ok()?, bytes.len() - rest.len()))
}

impl Field {
    /// None if more bytes are needed.
    fn read(bytes: &[u8]) -> Result<Option<Field>, Status> {
        let Some((tag, head)) = varint(bytes) else { return Ok(None) };
        let field = |head, length| Field { number: (tag >> 3) as u32, head, length };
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
    pub(super) fn begin(kind: MessageDescriptor, length: usize, out: &mut Vec<u8>) -> Converter {
        Converter(vec![Open::begin(kind, length, out)])
    }

    /// Converts and removes the complete fields in `input`. True once the message has ended.
    pub(super) fn convert(&mut self, input: &mut BytesMut, out: &mut Vec<u8>) -> Result<bool, Status> {
        while let Some(open) = self.0.last_mut() {
            if !open.continue_string(input, out) {
                return Ok(false);
            }
            if open.left == 0 {
                open.end(out)?;
                self.0.pop();
                continue;
            }
            let Some(Field { number, head, length }) = Field::read(input)? else { return Ok(false) };
            let left = open.left.checked_sub(head.saturating_add(length)).ok_or_else(malformed)?;
            let field = open.kind.get_field(number);
            let is_string =
                |field: &&FieldDescriptor| field.kind() == Kind::Bytes && (field.is_list() || length > LONG);
            if let Some(field) = field.as_ref().filter(is_string) {
                open.begin_field(field, out)?;
                out.push(b'"');
                input.advance(head);
                (open.left, open.string) = (left, Some(length));
                continue;
            }
            let message = field.and_then(|field| match field.kind() {
                Kind::Message(kind) if !field.is_map() => Some((field, kind)),
                _ => None,
            });
            let is_long = message.is_some() && length > LONG;
            if !is_long && input.len() < head + length {
                return Ok(false);
            }
            open.left = left;
            let Some((field, kind)) = message else {
                open.scalars.extend_from_slice(&input.split_to(head + length));
                continue;
            };
            open.begin_field(&field, out)?;
            input.advance(head);
            match is_long {
                true => self.0.push(Open::begin(kind, length, out)),
                false => out.extend(translate::to_json(&kind, input.split_to(length).freeze())?),
            }
        }
        Ok(true)
    }
}

impl Open {
    fn begin(kind: MessageDescriptor, left: usize, out: &mut Vec<u8>) -> Open {
        out.push(b'{');
        Open { kind, left, scalars: Vec::new(), list: None, string: None, has_fields: false }
    }

    /// Writes what has arrived of an open string. False if more is needed.
    fn continue_string(&mut self, input: &mut BytesMut, out: &mut Vec<u8>) -> bool {
        let Some(left) = self.string else { return true };
        // Base64 pads a group of fewer than three bytes, which only the last one may be.
        let length = if left <= input.len() { left } else { input.len() / 3 * 3 };
        out.extend_from_slice(STANDARD.encode(&input[..length]).as_bytes());
        input.advance(length);
        self.string = Some(left - length).filter(|&left| left > 0);
        out.extend(self.string.is_none().then_some(b'"'));
        self.string.is_none()
    }

    /// Writes what comes before the value of a field that is a message or bytes.
    fn begin_field(&mut self, field: &FieldDescriptor, out: &mut Vec<u8>) -> Result<(), Status> {
        self.write_scalars(out)?;
        if self.list == Some(field.number()) {
            out.push(b',');
            return Ok(());
        }
        self.separate(out);
        out.extend_from_slice(format!("\"{}\":", field.name()).as_bytes());
        if field.is_list() {
            out.push(b'[');
            self.list = Some(field.number());
        }
        Ok(())
    }

    fn end(&mut self, out: &mut Vec<u8>) -> Result<(), Status> {
        self.write_scalars(out)?;
        out.extend(self.list.take().map(|_| b']'));
        out.push(b'}');
        Ok(())
    }

    /// Ends the last field.
    fn separate(&mut self, out: &mut Vec<u8>) {
        out.extend(self.list.take().map(|_| b']'));
        out.extend(std::mem::replace(&mut self.has_fields, true).then_some(b','));
    }

    fn write_scalars(&mut self, out: &mut Vec<u8>) -> Result<(), Status> {
        if self.scalars.is_empty() {
            return Ok(());
        }
        let object = translate::to_json(&self.kind, std::mem::take(&mut self.scalars).into())?;
        if let [b'{', fields @ .., b'}'] = &object[..]
            && !fields.is_empty()
        {
            self.separate(out);
            out.extend_from_slice(fields);
        }
        Ok(())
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
    use prost_reflect::DescriptorPool;
    use prost_reflect::prost::Message as _;

    use super::*;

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
        let kind = DescriptorPool::decode(api::DESCRIPTORS).unwrap().get_message_by_name(name).unwrap();
        let expected = translate::to_json(&kind, message.to_vec().into()).unwrap();
        for size in [1, 7, 1_000, message.len()] {
            let (mut input, mut text) = (BytesMut::new(), Vec::new());
            let mut converter = Converter::begin(kind.clone(), message.len(), &mut text);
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
