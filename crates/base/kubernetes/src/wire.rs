//! The protobuf wire format, without a schema.

use prost::encoding::decode_varint;

/// The encoded value of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wire<'a> {
    /// A varint, or a number of fixed width.
    Number(u64),
    /// A string, bytes or a message.
    Bytes(&'a [u8]),
}

/// The fields of a message with their numbers, in stored order. None if the bytes are not a message.
pub(crate) fn fields(mut rest: &[u8]) -> Option<Vec<(u32, Wire<'_>)>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let tag = u32::try_from(decode_varint(&mut rest).ok()?).ok().filter(|tag| tag >> 3 != 0)?;
        let value = match tag & 7 {
            0 => Wire::Number(decode_varint(&mut rest).ok()?),
            1 => Wire::Number(u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?)),
            2 => {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                Wire::Bytes(rest.split_off(..length)?)
            }
            5 => Wire::Number(u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?).into()),
            _ => return None,
        };
        fields.push((tag >> 3, value));
    }
    Some(fields)
}

/// The bytes of the last field whose field number is `wanted`; empty if there is no such field, or if it
/// holds a number.
pub(crate) fn bytes<'a>(fields: &[(u32, Wire<'a>)], wanted: u32) -> &'a [u8] {
    match fields.iter().rfind(|(number, _)| *number == wanted) {
        Some((_, Wire::Bytes(bytes))) => bytes,
        _ => &[],
    }
}

/// The signed value of the last field whose field number is `wanted`; 0 if there is no such field, or if it
/// holds bytes.
pub(crate) fn number(fields: &[(u32, Wire<'_>)], wanted: u32) -> i64 {
    match fields.iter().rfind(|(number, _)| *number == wanted) {
        Some((_, Wire::Number(number))) => number.cast_signed(),
        _ => 0,
    }
}
