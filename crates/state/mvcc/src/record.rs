//! One stored version of a key: the encoded `mvccpb.KeyValue`.
//!
//! A put stores the bytes that a read sends, so [`encode`] makes them once and they are shared from then on.
//! The encoding is written by hand for two reasons: it must be byte for byte etcd's, because `HashKV` is a
//! checksum over these bytes; and [`Header::parse`] reads the numbers of a record without its value.

use api::mvccpb::KeyValue;
use bytes::Bytes;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

/// The tags of the fields of `mvccpb.KeyValue`: field number and wire type.
mod tag {
    pub(super) const KEY: u8 = 0x0a;
    pub(super) const CREATE_REVISION: u8 = 0x10;
    pub(super) const MOD_REVISION: u8 = 0x18;
    pub(super) const VERSION: u8 = 0x20;
    pub(super) const VALUE: u8 = 0x2a;
    pub(super) const LEASE: u8 = 0x30;
}

/// One encoded `mvccpb.KeyValue`. Many records may share one buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record(pub Bytes);

impl Record {
    /// Decodes the record. The key and the value of the result share the record's buffer.
    ///
    /// # Panics
    /// When the bytes are not an encoded `KeyValue`. The store checks its rows when it is opened, so this is
    /// damage that must not be served.
    pub fn decode(&self) -> KeyValue {
        KeyValue::decode(self.0.clone()).expect("a record of the store is an encoded KeyValue")
    }

    /// The key of the record, sliced from it.
    pub fn key(&self) -> Bytes {
        let key = Header::parse(&self.0).expect("a record of the store is an encoded KeyValue").key;
        self.0.slice_ref(key)
    }

    /// The key and the lease in the bytes of a record; `None` for other bytes.
    pub fn key_and_lease(bytes: &[u8]) -> Option<(&[u8], i64)> {
        Header::parse(bytes).ok().map(|header| (header.key, header.lease))
    }
}

/// A record without its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Header<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) create_revision: i64,
    pub(crate) mod_revision: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
}

/// Whether a row is a bump row, which has no key. A restore that raises the revision writes one, as etcd's
/// restore does. Reads and watches skip it, and the hash includes it.
pub(crate) fn is_bump(tombstone: bool, record: &[u8]) -> bool {
    !tombstone && record.is_empty()
}

/// A record that is not an encoded `KeyValue`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

impl<'a> Header<'a> {
    /// Reads the key and the numbers and skips the value. Unknown fields are an error, since no release of
    /// etcd or Cairn writes any.
    pub(crate) fn parse(mut bytes: &'a [u8]) -> Result<Header<'a>, Malformed> {
        let mut header = Header::default();
        while let Some((&tag, rest)) = bytes.split_first() {
            bytes = rest;
            match tag {
                tag::KEY => header.key = take_bytes(&mut bytes)?,
                tag::VALUE => _ = take_bytes(&mut bytes)?,
                tag::CREATE_REVISION => header.create_revision = take_varint(&mut bytes)? as i64,
                tag::MOD_REVISION => header.mod_revision = take_varint(&mut bytes)? as i64,
                tag::VERSION => header.version = take_varint(&mut bytes)? as i64,
                tag::LEASE => header.lease = take_varint(&mut bytes)? as i64,
                _ => return Err(Malformed),
            }
        }
        Ok(header)
    }
}

/// The value inside an encoded record.
pub(crate) fn value_of(mut bytes: &[u8]) -> Result<&[u8], Malformed> {
    let mut value: &[u8] = &[];
    while let Some((&tag, rest)) = bytes.split_first() {
        bytes = rest;
        match tag {
            tag::KEY => _ = take_bytes(&mut bytes)?,
            tag::VALUE => value = take_bytes(&mut bytes)?,
            tag::CREATE_REVISION | tag::MOD_REVISION | tag::VERSION | tag::LEASE => {
                take_varint(&mut bytes)?;
            }
            _ => return Err(Malformed),
        }
    }
    Ok(value)
}

/// Encodes one record into an allocation of exactly its size.
pub(crate) fn encode(header: &Header<'_>, value: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(encoded_len(header, value));
    put_record(&mut out, header, value);
    debug_assert_eq!(out.len(), out.capacity());
    Bytes::from(out)
}

/// Encodes a record without its value at the end of `out`, for responses without values.
pub(crate) fn encode_into(out: &mut impl bytes::BufMut, header: &Header<'_>) {
    put_record(out, header, &[]);
}

/// The length of the encoded record.
pub(crate) fn encoded_len(header: &Header<'_>, value: &[u8]) -> usize {
    let bytes = |b: &[u8]| if b.is_empty() { 0 } else { 1 + encoded_len_varint(b.len() as u64) + b.len() };
    let number = |n: i64| if n == 0 { 0 } else { 1 + encoded_len_varint(n as u64) };
    bytes(header.key)
        + number(header.create_revision)
        + number(header.mod_revision)
        + number(header.version)
        + bytes(value)
        + number(header.lease)
}

/// The encoded length of the key field. A tombstone's row holds only this field, whereas the event of the
/// deletion also holds the revision.
pub(crate) fn key_field_len(key_len: usize) -> usize {
    1 + encoded_len_varint(key_len as u64) + key_len
}

/// Writes the fields in the order of their field numbers, and omits those that are zero or empty, as every
/// protobuf library does.
fn put_record(out: &mut impl bytes::BufMut, header: &Header<'_>, value: &[u8]) {
    put_bytes(out, tag::KEY, header.key);
    put_number(out, tag::CREATE_REVISION, header.create_revision);
    put_number(out, tag::MOD_REVISION, header.mod_revision);
    put_number(out, tag::VERSION, header.version);
    put_bytes(out, tag::VALUE, value);
    put_number(out, tag::LEASE, header.lease);
}

fn put_bytes(out: &mut impl bytes::BufMut, tag: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.put_u8(tag);
        encode_varint(bytes.len() as u64, out);
        out.put_slice(bytes);
    }
}

fn put_number(out: &mut impl bytes::BufMut, tag: u8, number: i64) {
    if number != 0 {
        out.put_u8(tag);
        encode_varint(number as u64, out);
    }
}

/// Decodes a varint and advances `bytes`. It is written by hand because with prost's decoder,
/// [`Header::parse`] needs 12% more instructions for a typical record, and [`value_of`] 23% more.
fn take_varint(bytes: &mut &[u8]) -> Result<u64, Malformed> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = bytes.split_first().ok_or(Malformed)?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(Malformed)
}

fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let len = usize::try_from(take_varint(bytes)?).map_err(|_| Malformed)?;
    let (taken, rest) = bytes.split_at_checked(len).ok_or(Malformed)?;
    *bytes = rest;
    Ok(taken)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn record_encoding_matches_prost() {
        let numbers = [0, 1, 127, 128, 16_383, 16_384, 1 << 35, i64::MAX, -1, i64::MIN];
        for (i, &n) in numbers.iter().enumerate() {
            let m = numbers[(i + 3) % numbers.len()];
            let key = vec![b'k'; [1, 127, 128, 20_000][i % 4]];
            let value = vec![b'v'; [0, 1, 127, 128, 70_000][i % 5]];
            let expected = KeyValue {
                key: key.clone().into(),
                create_revision: n,
                mod_revision: m,
                version: n,
                value: value.clone().into(),
                lease: m,
            };
            let header = Header { key: &key, create_revision: n, mod_revision: m, version: n, lease: m };
            let bytes = encode(&header, &value);
            assert_eq!(bytes, expected.encode_to_vec());
            assert_eq!(Header::parse(&bytes), Ok(header));
            assert_eq!(value_of(&bytes), Ok(&value[..]));
            assert_eq!(Record(bytes.clone()).decode(), expected);
            assert_eq!(Record(bytes).key(), key);
        }
    }

    #[test]
    fn truncated_records_are_refused() {
        let header = Header { key: b"key", create_revision: 300, mod_revision: 300, version: 1, lease: 9 };
        let bytes = encode(&header, b"value");
        let whole_fields = [0, 5, 8, 11, 13, 20, 22];
        for cut in 0..=bytes.len() {
            assert_eq!(Header::parse(&bytes[..cut]).is_ok(), whole_fields.contains(&cut), "cut at {cut}");
        }
        assert_eq!(Header::parse(&[0x3a, 0]), Err(Malformed), "a field that KeyValue does not have");
    }
}
