//! The encoding of a response whose records are not read yet. It is a sequence of *sections*: bytes that are
//! already encoded, and lists of records.
//!
//! A record is stored in the form in which it is sent, and the index has its length. So all tags and lengths
//! of a response are known in advance, even in nested transactions, and the records can be read part by part.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::sync::Arc;

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse};
use apply::{Body, LongBody};
use bytes::{Bytes, BytesMut};
use mvcc::{ReadError, RecordList};
use prost::Message as _;
use tonic::Status;

use crate::codec::{delimited_length, write_delimited};

/// The bytes before a gRPC message: a flag for compression, and the length.
pub(crate) const PREFIX: usize = 5;

/// The bytes of the longest message (etcd's number).
const MAX_MESSAGE: usize = i32::MAX as usize;

/// The field number of `RangeResponse.kvs`, and also of `PutResponse.prev_kv`.
pub(crate) const KVS: u8 = 2;
/// The field number of `DeleteRangeResponse.prev_kvs`.
const PREV_KVS: u8 = 3;
/// The field number of `TxnResponse.responses`.
const RESPONSES: u8 = 3;

/// A field number that no response has. Clients skip such a field, so it can replace a record that could not
/// be read.
const PADDING: u8 = 15;

/// The bytes before a message of this length.
///
/// # Errors
/// The message is longer than [`MAX_MESSAGE`]. The error is that of Go's gRPC library.
pub(crate) fn prefix(length: usize) -> Result<[u8; PREFIX], Status> {
    if length > MAX_MESSAGE {
        let text = format!("grpc: trying to send message larger than max ({length} vs. {MAX_MESSAGE})");
        return Err(Status::resource_exhausted(text));
    }
    let [a, b, c, d] = (length as u32).to_be_bytes();
    Ok([0, a, b, c, d])
}

#[derive(Clone)]
enum Section {
    Encoded(Vec<u8>),
    /// The records from position `next` on, each as a field with this number.
    Records {
        field: u8,
        list: Arc<RecordList>,
        next: usize,
    },
}

/// An encoded message, or what is left of it.
#[derive(Clone, Default)]
pub(crate) struct Sections {
    sections: VecDeque<Section>,
    length: usize,
    /// The bytes that a failed [`Sections::read`] had already read. The next call continues after them.
    begun: BytesMut,
    /// Whether [`Sections::read`] continues after a failed read of the store, with [`PADDING`] in place of
    /// all remaining records.
    pub(crate) pads: bool,
    /// The error since which records are replaced by padding. The call must end with this status.
    pub(crate) failure: Option<Status>,
}

impl Sections {
    /// The encoding of a response, with its fields in the order of their numbers.
    pub(crate) fn of(long: &LongBody) -> Sections {
        let mut slots = Slots { lists: long.lists.iter().peekable(), next: 0 };
        match &long.outline {
            Body::Range(range) => slots.range(range),
            Body::Put(put) => slots.put(put),
            Body::DeleteRange(delete) => slots.delete(delete),
            Body::Txn(txn) => slots.txn(txn),
            other => unreachable!("{other:?} has no records"),
        }
    }

    /// The bytes that are left.
    pub(crate) fn length(&self) -> usize {
        self.length
    }

    /// The lists of records that have not been read completely.
    pub(crate) fn lists(&self) -> impl Iterator<Item = &RecordList> {
        self.sections.iter().filter_map(|section| match section {
            Section::Records { list, .. } => Some(&**list),
            Section::Encoded(_) => None,
        })
    }

    /// The bytes that are encoded already.
    pub(crate) fn encoded_bytes(&self) -> usize {
        self.sections
            .iter()
            .map(|section| if let Section::Encoded(bytes) = section { bytes.len() } else { 0 })
            .sum()
    }

    /// This message as a field of another one.
    pub(crate) fn nested(self, field: u8) -> Sections {
        let mut prefix = Vec::new();
        write_delimited(field, self.length, &mut prefix);
        Sections::encoded(prefix).then(self)
    }

    /// This message as gRPC sends it.
    ///
    /// # Errors
    /// As for [`prefix`].
    pub(crate) fn framed(self) -> Result<Sections, Status> {
        Ok(Sections::encoded(prefix(self.length)?.to_vec()).then(self))
    }

    /// Turns this framed message into the preview marker, followed by two copies of the message.
    pub(crate) fn with_preview(self) -> Sections {
        Sections::encoded(crate::PREVIEW.to_vec()).then(self.clone()).then(self)
    }

    /// Reads and removes about the next `bytes` bytes, or more if one record is longer. After a failure, the
    /// next call continues where this one stopped.
    pub(crate) fn read(&mut self, bytes: usize) -> Result<Bytes, ReadError> {
        let out = &mut self.begun;
        out.reserve(self.length.min(bytes.saturating_add(bytes / 8)).saturating_sub(out.len()));
        while out.len() < bytes
            && let Some(section) = self.sections.front_mut()
        {
            match section {
                Section::Encoded(encoded) => out.extend_from_slice(encoded),
                Section::Records { field, list, next } => {
                    let part = list.part(*next, bytes - out.len());
                    let start = out.len();
                    let prefix = |length, out: &mut BytesMut| write_delimited(*field, length, out);
                    if self.failure.is_none()
                        && let Err(error) = list.write(part.clone(), out, prefix)
                    {
                        out.truncate(start);
                        // An uncached record is no failure: the caller repeats the read on a thread that may
                        // wait for the disk.
                        if !self.pads || error.is_uncached() {
                            return Err(error);
                        }
                        self.failure = Some(crate::status::store(error));
                    }
                    *next = part.end;
                    if self.failure.is_some() {
                        for length in part.map(|at| list.length(at)) {
                            write_delimited(PADDING, length, out);
                            out.resize(out.len() + length, 0);
                        }
                    }
                    if *next < list.len() {
                        break;
                    }
                }
            }
            self.sections.pop_front();
        }
        self.length -= out.len();
        Ok(std::mem::take(out).freeze())
    }

    /// Frees the memory that a failed [`Sections::read`] has reserved but not filled.
    pub(crate) fn shrink(&mut self) {
        self.begun = BytesMut::from(&self.begun[..]);
    }

    fn encoded(bytes: Vec<u8>) -> Sections {
        Sections {
            length: bytes.len(),
            sections: VecDeque::from([Section::Encoded(bytes)]),
            ..Sections::default()
        }
    }

    /// Appends `other`.
    fn then(mut self, mut other: Sections) -> Sections {
        self.sections.append(&mut other.sections);
        self.length += other.length;
        self
    }
}

/// Assigns the lists of a response to its operations. Each operation that can have records is one *slot*, and
/// the slots are numbered in the order of the operations.
struct Slots<'a> {
    lists: Peekable<std::slice::Iter<'a, (usize, Arc<RecordList>)>>,
    next: usize,
}

impl Slots<'_> {
    /// The records of the next slot, each as a field with this number.
    fn records(&mut self, field: u8) -> Sections {
        let slot = self.next;
        self.next += 1;
        let Some((_, list)) = self.lists.next_if(|(at, _)| *at == slot) else { return Sections::default() };
        let length = list.lengths().map(delimited_length).sum();
        Sections {
            sections: VecDeque::from([Section::Records { field, list: Arc::clone(list), next: 0 }]),
            length,
            ..Sections::default()
        }
    }

    fn range(&mut self, range: &RangeResponse) -> Sections {
        let before = RangeResponse { header: range.header, ..RangeResponse::default() };
        let after = RangeResponse { header: None, ..range.clone() };
        Sections::encoded(before.encode_to_vec())
            .then(self.records(KVS))
            .then(Sections::encoded(after.encode_to_vec()))
    }

    fn put(&mut self, put: &PutResponse) -> Sections {
        Sections::encoded(put.encode_to_vec()).then(self.records(KVS))
    }

    fn delete(&mut self, delete: &DeleteRangeResponse) -> Sections {
        Sections::encoded(delete.encode_to_vec()).then(self.records(PREV_KVS))
    }

    fn txn(&mut self, txn: &TxnResponse) -> Sections {
        let before = TxnResponse { header: txn.header, succeeded: txn.succeeded, responses: Vec::new() };
        txn.responses.iter().fold(Sections::encoded(before.encode_to_vec()), |all, op| {
            // The numbers are those of the fields of `ResponseOp`.
            let op = match &op.response {
                Some(Response::ResponseRange(range)) => self.range(range).nested(1),
                Some(Response::ResponsePut(put)) => self.put(put).nested(2),
                Some(Response::ResponseDeleteRange(delete)) => self.delete(delete).nested(3),
                Some(Response::ResponseTxn(nested)) => self.txn(nested).nested(4),
                None => Sections::default(),
            };
            all.then(op.nested(RESPONSES))
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::etcdserverpb::{ResponseHeader, ResponseOp};
    use api::mvccpb::KeyValue;
    use mvcc::Record;

    use super::*;

    fn list(values: &[usize]) -> Arc<RecordList> {
        let pair = |length: &usize| KeyValue {
            key: "key".into(),
            value: vec![7; *length].into(),
            ..Default::default()
        };
        Arc::new(
            values
                .iter()
                .map(|length| Record(pair(length).encode_to_vec().into()))
                .collect::<Vec<_>>()
                .into(),
        )
    }

    #[test]
    fn parts_of_any_size_are_what_prost_encodes() {
        let header = Some(ResponseHeader { revision: 7, ..Default::default() });
        let range =
            Response::ResponseRange(RangeResponse { header, kvs: Vec::new(), more: true, count: 900 });
        let put = Response::ResponsePut(PutResponse { header, prev_kv: None });
        let delete =
            Response::ResponseDeleteRange(DeleteRangeResponse { header, deleted: 2, prev_kvs: Vec::new() });
        let txn = |ops: Vec<Option<Response>>| {
            let responses = ops.into_iter().map(|response| ResponseOp { response }).collect();
            TxnResponse { header, succeeded: true, responses }
        };
        let nested =
            Response::ResponseTxn(txn(vec![Some(put.clone()), None, Some(delete), Some(range.clone())]));
        let long = LongBody {
            outline: Body::Txn(txn(vec![Some(range), Some(nested), Some(put)])),
            lists: vec![(0, list(&[10, 70_000, 0, 200])), (2, list(&[300, 5])), (4, list(&[20_000]))],
        };
        let Body::Txn(expected) = long.clone().read().unwrap() else { panic!("no transaction") };
        for bytes in [1, 100, 4_096, usize::MAX] {
            let mut sections = Sections::of(&long);
            assert_eq!(sections.length(), expected.encoded_len());
            let mut encoded = Vec::new();
            while sections.length() > 0 {
                let part = sections.read(bytes).unwrap();
                assert!(part.len() <= bytes.saturating_add(70_100));
                encoded.extend_from_slice(&part);
            }
            assert!(encoded == expected.encode_to_vec(), "in parts of {bytes} bytes");
        }
    }

    #[test]
    fn a_message_that_is_too_long_is_refused() {
        let refused = Sections { length: MAX_MESSAGE + 1, ..Sections::default() }.framed().err().unwrap();
        assert_eq!(
            refused.message(),
            "grpc: trying to send message larger than max (2147483648 vs. 2147483647)"
        );
    }
}
