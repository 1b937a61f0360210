//! A parser for DER. It accepts some deviations from the standard, since issued certificates cannot be
//! corrected. The crate `der` refuses these deviations, and `x509-parser` would bring ten further crates.

use p256::pkcs8::ObjectIdentifier;

/// The tag of an integer.
pub const INTEGER: u8 = 0x02;
/// The tag of a bit string.
pub const BITS: u8 = 0x03;
/// The tag of an octet string.
pub const OCTETS: u8 = 0x04;
/// The tag of an object identifier.
pub const OBJECT: u8 = 0x06;
/// The tag of a sequence. Certificates, keys and revocation lists are sequences.
pub const SEQUENCE: u8 = 0x30;
/// The tag of a set.
pub const SET: u8 = 0x31;
/// The context-specific tag `[0]`. The tag `[n]` is `CONTEXT_0 + n`.
pub const CONTEXT_0: u8 = 0xa0;

/// One DER value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Value<'a> {
    /// The tag.
    pub tag: u8,
    /// The contents.
    pub contents: &'a [u8],
    /// Tag, length and contents.
    pub whole: &'a [u8],
}

/// Parses the first value, and removes it from `der`.
pub fn take<'a>(der: &mut &'a [u8]) -> Option<Value<'a>> {
    let (&tag, rest) = der.split_first()?;
    // None of the formats uses tags of several bytes.
    if tag & 0x1f == 0x1f {
        return None;
    }
    let (&first, mut rest) = rest.split_first()?;
    let mut length = usize::from(first);
    if first >= 0x80 {
        let bytes = usize::from(first & 0x7f);
        if bytes == 0 || bytes > 4 {
            return None;
        }
        let (digits, after) = rest.split_at_checked(bytes)?;
        length = digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit));
        rest = after;
    }
    let (contents, rest) = rest.split_at_checked(length)?;
    let whole = &der[..der.len() - rest.len()];
    *der = rest;
    Some(Value { tag, contents, whole })
}

/// Parses consecutive values.
pub fn values(mut rest: &[u8]) -> Option<Vec<Value<'_>>> {
    let mut values = Vec::new();
    while !rest.is_empty() {
        values.push(take(&mut rest)?);
    }
    Some(values)
}

/// Parses consecutive values to pairs of tag and contents.
pub fn inside(contents: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    values(contents).map(|values| values.into_iter().map(|value| (value.tag, value.contents)).collect())
}

/// Parses a sequence to pairs of tag and contents. Ignores what follows it.
pub fn children(mut der: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    take(&mut der).filter(|sequence| sequence.tag == SEQUENCE).and_then(|sequence| inside(sequence.contents))
}

/// The bytes of a bit string; None if its number of bits is not a multiple of 8.
pub fn bytes(bits: &[u8]) -> Option<&[u8]> {
    bits.split_first().filter(|(unused, _)| **unused == 0).map(|(_, bytes)| bytes)
}

/// Formats an object identifier in dotted form, or in hexadecimal if it cannot be parsed exactly. So
/// different contents never give the same text.
pub fn id(contents: &[u8]) -> String {
    // `ObjectIdentifier` drops leading zeros and all bits above the 32nd, so it would read 2.5.4.4294967299
    // as 2.5.4.3, the common name. Such identifiers are shown in hexadecimal.
    let mut arcs = contents.split_inclusive(|byte| *byte < 0x80);
    let is_exact = !arcs.any(|arc| matches!(arc, [0x80, ..] | [0x90..=0xff, _, _, _, _, ..]));
    let id = ObjectIdentifier::from_bytes(contents).ok().filter(|_| is_exact);
    id.map_or_else(|| format!("{contents:02x?}"), |id| id.to_string())
}

/// The bytes of an integer without leading zeros.
pub fn magnitude(number: &[u8]) -> &[u8] {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    &number[zeros..]
}
