//! Protobuf that is written by hand. A record is stored as an encoded `mvccpb.KeyValue`, so a list is sent
//! without decoding it.

use bytes::BufMut;

/// The length of a protobuf varint.
pub(crate) fn varint_length(value: u64) -> usize {
    prost::encoding::encoded_len_varint(value)
}

/// The encoded length of a length-delimited field with `length` bytes of content. The field number must be
/// below 16.
pub(crate) fn delimited_length(length: usize) -> usize {
    1 + varint_length(length as u64) + length
}

/// Writes the tag and length that come before a length-delimited field (field numbers below 16).
pub(crate) fn write_delimited(field: u8, length: usize, to: &mut impl BufMut) {
    to.put_u8(field << 3 | 2);
    prost::encoding::encode_varint(length as u64, to);
}
