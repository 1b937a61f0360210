//! Rewrites an entry that etcd's decoder accepts and prost's does not.
//!
//! etcd up to 3.6 does not check that strings are UTF-8, and copies the unknown fields of a client's request
//! into the log with hardly a check. Any client can get such bytes committed, and etcd's members apply them.
//! The rewritten entry has [escaped](crate::raw_text) strings and no unknown fields.

use prost::encoding::{WireType, encode_key, encode_varint};

use crate::limits::TXN_DEPTH_IN_LOG;
use crate::raw_text;

/// The type of a field, as far as rewriting needs it.
#[derive(Clone, Copy)]
enum Field {
    Number,
    Bytes,
    Text,
    /// A nested message, with its index in [`MESSAGES`].
    Message(usize),
}

/// The numbers and kinds of the fields of each message in the log.
const MESSAGES: &[&[(u32, Field)]] = include!("generated/log_messages.rs");

/// The messages that an entry can be, in the order of [`MESSAGES`].
#[derive(Clone, Copy)]
pub(crate) enum Root {
    InternalRaftRequest,
    V2Request,
}

/// The rewritten message. None if etcd cannot decode it either.
pub(crate) fn rewrite(data: &[u8], root: Root) -> Option<Vec<u8>> {
    // Each level of nested transactions is two messages: a `TxnRequest` and a `RequestOp`. The added 2 leaves
    // room for the other messages on the path to the innermost operation's fields.
    rewrite_message(data, root as usize, 2 * TXN_DEPTH_IN_LOG + 2)
}

/// Rewrites one message. `kind` is its index in [`MESSAGES`], and `depth` is how many more levels may be
/// nested in it.
fn rewrite_message(mut data: &[u8], kind: usize, depth: usize) -> Option<Vec<u8>> {
    let mut rewritten = Vec::new();
    while !data.is_empty() {
        let key = varint(&mut data)?;
        // As in Go, the number is cut to 32 bits.
        let number = (key >> 3) as u32;
        let wire = key & 7;
        let field = MESSAGES[kind].iter().find(|(known, _)| *known == number).map(|(_, field)| *field);
        // Wire type 0 is a varint, and 2 is length-delimited.
        let value = match (field, wire) {
            (None, _) => {
                skip(&mut data, wire)?;
                continue;
            }
            (Some(Field::Number), 0) => {
                encode_key(number, WireType::Varint, &mut rewritten);
                encode_varint(varint(&mut data)?, &mut rewritten);
                continue;
            }
            (Some(Field::Bytes), 2) => read_delimited(&mut data)?.to_vec(),
            (Some(Field::Text), 2) => raw_text::escape(read_delimited(&mut data)?).into_owned().into_bytes(),
            (Some(Field::Message(inner)), 2) => {
                rewrite_message(read_delimited(&mut data)?, inner, depth.checked_sub(1)?)?
            }
            (Some(_), _) => return None,
        };
        encode_key(number, WireType::LengthDelimited, &mut rewritten);
        encode_varint(value.len() as u64, &mut rewritten);
        rewritten.extend(value);
    }
    Some(rewritten)
}

/// Skips the value of an unknown field with the wire type `wire`. As in etcd, groups (types 3 and 4) may nest
/// to any depth, and an end tag closes the innermost group whatever its field number.
fn skip(data: &mut &[u8], mut wire: u64) -> Option<()> {
    let mut groups = 0_usize;
    loop {
        match wire {
            0 => _ = varint(data)?,
            1 => _ = data.split_off(..8)?,
            2 => _ = read_delimited(data)?,
            3 => groups += 1,
            4 => groups = groups.checked_sub(1)?,
            5 => _ = data.split_off(..4)?,
            _ => return None,
        }
        if groups == 0 {
            return Some(());
        }
        wire = varint(data)? & 7;
    }
}

/// Reads a varint of up to ten bytes. Bits above the 64th are dropped.
fn varint(data: &mut &[u8]) -> Option<u64> {
    let length = data.iter().take(10).position(|byte| *byte < 0x80)? + 1;
    Some(data.split_off(..length)?.iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)))
}

fn read_delimited<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(varint(data)?).ok()?;
    data.split_off(..length)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::etcdserverpb::{PutRequest, Request};
    use crate::raft_request::{decode, decode_v2};

    fn field(number: u32, value: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        prost::encoding::bytes::encode(number, &value.to_vec(), &mut bytes);
        bytes
    }

    #[test]
    fn unknown_fields_that_etcd_skips_are_skipped() {
        let put =
            PutRequest { key: "k".into(), value: vec![0xff].into(), lease: -1, ..PutRequest::default() };
        let deep = [[0x7b; 200], [0x7c; 200]].concat();
        let long_number = [&[0x78][..], &[0xff; 9], &[0x7f]].concat();
        for unknown in [&[0x7b, 0x74][..], &deep, &long_number, &[0xf8, 0xff, 0xff, 0xff, 0x1f, 0]] {
            let entry = field(4, &[&put.encode_to_vec(), unknown].concat());
            assert!(crate::etcdserverpb::InternalRaftRequest::decode(&entry[..]).is_err(), "{unknown:x?}");
            assert_eq!(decode(&entry[..]).map(|request| request.put), Ok(Some(put.clone())), "{unknown:x?}");
        }
        for broken in [&[0x7b][..], &[0x7c], &[0x7a, 5], &[0x7e], &[0x08, 1]] {
            assert!(decode(&field(4, broken)[..]).is_err(), "{broken:x?}");
        }
    }

    #[test]
    fn strings_need_not_be_utf_8() {
        let name = b"ren\xe9";
        let request = decode(&[field(100, &field(2, name)), field(1102, &field(1, name))].concat()[..]);
        let names = request
            .map(|one| (one.header.unwrap_or_default().username, one.auth_user_get.unwrap_or_default().name));
        let escaped = raw_text::escape(name).into_owned();
        assert_eq!(names, Ok((escaped.clone(), escaped.clone())));
        let v2 = [field(2, b"PUT"), field(3, name)].concat();
        assert_eq!(decode_v2(&v2).map(|request| request.path), Some(Some(escaped)));
    }

    #[test]
    fn a_bare_v2_request_is_no_internal_request() {
        for method in ["PUT", "POST", "DELETE", "QGET", "SYNC"] {
            let request = Request { id: Some(1), method: Some(method.to_owned()), ..Request::default() };
            assert!(decode(&request.encode_to_vec()[..]).is_err(), "{method}");
        }
    }
}
