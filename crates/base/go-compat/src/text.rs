//! Carries arbitrary bytes in strings. Keys and values need not be UTF-8, but flags are parsed as strings.
//!
//! [`of`] maps each invalid byte to one of the last 256 code points of Unicode, and [`bytes`] maps it back
//! when a request is built. Python treats command-line arguments in a similar way.

use bytes::Bytes;

/// The code point that stands in for byte 0. The stand-in for byte `n` is `n` code points higher.
const FIRST_STAND_IN: u32 = 0x10_ff00;
/// In UTF-8, each of the 256 stand-ins begins with this byte.
const FIRST_BYTE: u8 = 0xf4;

/// Converts bytes to a string.
pub fn of(bytes: &[u8]) -> String {
    if let Ok(text) = str::from_utf8(bytes)
        && !bytes.contains(&FIRST_BYTE)
    {
        return text.to_owned();
    }
    let mut text = String::new();
    let stand_in = |byte: &u8| char::from_u32(FIRST_STAND_IN + u32::from(*byte));
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if u32::from(letter) < FIRST_STAND_IN {
                text.push(letter);
            } else {
                // A character that is itself one of the 256 is mapped byte by byte, so that it survives the
                // round trip.
                text.extend(letter.to_string().as_bytes().iter().filter_map(stand_in));
            }
        }
        text.extend(chunk.invalid().iter().filter_map(stand_in));
    }
    text
}

/// Converts a string from [`of`] back to bytes.
pub fn bytes(text: &str) -> Bytes {
    let mut bytes = Vec::with_capacity(text.len());
    write_bytes(text, &mut bytes);
    bytes.into()
}

/// Converts `text` as the function [`bytes`] does, and appends the result to the vector.
pub(crate) fn write_bytes(text: &str, bytes: &mut Vec<u8>) {
    if !text.as_bytes().contains(&FIRST_BYTE) {
        return bytes.extend_from_slice(text.as_bytes());
    }
    for letter in text.chars() {
        match u32::from(letter).checked_sub(FIRST_STAND_IN).and_then(|byte| u8::try_from(byte).ok()) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

/// Whether all bytes are visible ASCII characters or spaces.
#[inline(never)]
pub fn is_printable_ascii(bytes: &[u8]) -> bool {
    // `fold` has no early exit, unlike `all`, so the compiler vectorizes it at this crate's optimization
    // level.
    bytes.iter().fold(true, |all, byte| all & (b' '..=b'~').contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arbitrary_bytes_round_trip_through_strings() {
        for given in [&b"plain"[..], b"a\xff\xfe\x00b", "\u{10ffff}\u{10ff00}é".as_bytes(), b"\xc3", b""] {
            assert_eq!(bytes(&of(given)), given);
        }
        assert_eq!(of("žluť".as_bytes()), "žluť");
    }
}
