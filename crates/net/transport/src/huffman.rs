//! The Huffman code of HTTP/2's headers (RFC 7541, appendix B).
//!
//! The code is canonical: the codes of one length are consecutive numbers, in the order of the bytes that
//! they encode. The first code of a length is the next free number of the previous length, with a zero bit
//! appended. So the length of each byte's code defines the whole code.
//!
//! No library is used: `httlib-huffman` has not changed since 2021, and other crates decode only whole header
//! blocks.

/// The number of bits of each byte's code.
const LENGTHS: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28,
    28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6,
    6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7,
    8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7,
    15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24,
    23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23,
    23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26,
    26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20,
    21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27,
    27, 27, 26,
];

/// The most bits of a code.
const MAX_CODE_BITS: usize = 30;

/// The lookup table that is derived from [`LENGTHS`].
struct Table {
    /// The bytes in the order of their codes.
    bytes: [u8; 256],
    /// How many codes each length has.
    counts: [u32; MAX_CODE_BITS + 1],
}

const TABLE: Table = {
    let mut bytes = [0; 256];
    let mut counts = [0; MAX_CODE_BITS + 1];
    let mut at = 0;
    let mut length = 0;
    while length <= MAX_CODE_BITS {
        let mut byte = 0;
        while byte < 256 {
            if LENGTHS[byte] as usize == length {
                bytes[at] = byte as u8;
                counts[length] += 1;
                at += 1;
            }
            byte += 1;
        }
        length += 1;
    }
    Table { bytes, counts }
};

/// The number of bits of a byte's code.
pub(crate) const fn length(byte: u8) -> usize {
    LENGTHS[byte as usize] as usize
}

/// Decodes a text; none if it is malformed.
pub(crate) fn decode(encoded: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(encoded.len() * 8 / 5);
    // `code` holds the bits of the current code that have been read, and `length` is their number. `first` is
    // the first code of that length, and `at` is the index in `TABLE.bytes` of the byte that `first` encodes.
    let mut code = 0_u32;
    let mut length = 0;
    let mut first = 0_u32;
    let mut at = 0_u32;
    for bit in encoded.iter().flat_map(|byte| (0..8).rev().map(move |shift| byte >> shift & 1)) {
        code = code << 1 | u32::from(bit);
        first <<= 1;
        length += 1;
        if length > MAX_CODE_BITS {
            return None;
        }
        let count = TABLE.counts[length];
        if code - first < count {
            text.push(TABLE.bytes[(at + code - first) as usize]);
            (code, length, first, at) = (0, 0, 0, 0);
        } else {
            first += count;
            at += count;
        }
    }
    // Any bits that are left over must be padding: fewer than eight, and all ones.
    (length < 8 && code == (1 << length) - 1).then_some(text)
}

/// Encodes a text.
pub(crate) fn encode(text: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(text.len());
    let mut pending = 0_u64;
    let mut bits = 0;
    for byte in text {
        bits += length(*byte);
        pending = pending << length(*byte) | u64::from(code(*byte));
        while bits >= 8 {
            bits -= 8;
            encoded.push((pending >> bits) as u8);
        }
    }
    if bits > 0 {
        encoded.push((pending << (8 - bits)) as u8 | 0xff >> bits);
    }
    encoded
}

/// The Huffman code of a byte, in the lowest bits.
fn code(byte: u8) -> u32 {
    let mut first = 0;
    let mut at = 0;
    for shorter in &TABLE.counts[..length(byte)] {
        first = (first + shorter) << 1;
        at += *shorter as usize;
    }
    let same = &TABLE.bytes[at..at + TABLE.counts[length(byte)] as usize];
    first + same.partition_point(|other| *other < byte) as u32
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// RFC 7541, appendices B and C.4.
    #[test]
    fn encoding_matches_the_examples_of_rfc_7541() {
        let codes =
            [(b'0', 0), (b'a', 3), (b' ', 0x14), (b'z', 0x7b), (b'#', 0xffa), (0, 0x1ff8), (22, 0x3fff_fffe)];
        for (byte, expected) in codes {
            assert_eq!(code(byte), expected, "{byte}");
        }
        let texts: [(&str, &[u8]); 3] = [
            ("www.example.com", b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff"),
            ("no-cache", b"\xa8\xeb\x10\x64\x9c\xbf"),
            ("", b""),
        ];
        for (text, encoded) in texts {
            assert_eq!(encode(text.as_bytes()), encoded, "{text}");
            assert_eq!(decode(encoded).unwrap(), text.as_bytes());
        }
    }

    #[test]
    fn every_byte_is_decoded_and_invalid_codes_are_refused() {
        let all: Vec<u8> = (0..=255).chain((0..=255).rev()).collect();
        for piece in all.windows(3) {
            assert_eq!(decode(&encode(piece)).unwrap(), piece);
        }
        for nonsense in [&b"\xff"[..], b"\xff\xff\xff\xff\xff", b"\x00\x00\x00", b"\x07\xfe"] {
            let is_text = decode(nonsense).is_some_and(|text| encode(&text) == nonsense);
            assert!(!is_text, "{nonsense:?}");
        }
    }
}
