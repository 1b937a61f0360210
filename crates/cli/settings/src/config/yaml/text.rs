//! The bytes of a file as text: UTF-8, or UTF-16 as Windows writes it, with or without a byte-order mark.

/// Decodes a file.
///
/// # Errors
/// The line with an invalid byte, and a message.
pub(super) fn decode(bytes: &[u8]) -> Result<String, (u64, String)> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // Without a byte-order mark: Latin letters in UTF-16 have a zero in every second byte, which UTF-8 text never
        // has.
        [first, 0, ..] if *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => utf16(bytes, u16::from_be_bytes),
        _ => utf8(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes)),
    }
}

fn utf8(bytes: &[u8]) -> Result<String, (u64, String)> {
    std::str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
        let valid = bytes.get(..error.valid_up_to()).unwrap_or_default();
        (line_after(valid.iter().map(|byte| *byte == b'\n')), "not UTF-8; save the file as UTF-8".to_owned())
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, (u64, String)> {
    let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().map(|pair| unit(*pair)).collect();
    match String::from_utf16(&units) {
        Ok(text) if bytes.len().is_multiple_of(2) => Ok(text),
        _ => {
            let valid = char::decode_utf16(units).map_while(Result::ok);
            let line = line_after(valid.map(|letter| letter == '\n'));
            Err((line, "neither UTF-16 nor UTF-8; save the file as UTF-8".to_owned()))
        }
    }
}

/// The number of the line behind these characters.
fn line_after(is_line_end: impl Iterator<Item = bool>) -> u64 {
    1 + is_line_end.filter(|is_end| *is_end).map(|_| 1).sum::<u64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_read_in_every_encoding_that_editors_save() {
        let text = "name: jürgen\r\ndata-dir: x\n";
        let le: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let be: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let marked = |mark: &[u8], bytes: &[u8]| [mark, bytes].concat();
        for bytes in [
            text.as_bytes().to_vec(),
            marked(b"\xef\xbb\xbf", text.as_bytes()),
            marked(b"\xff\xfe", &le),
            marked(b"\xfe\xff", &be),
            le,
            be,
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text));
        }
        assert_eq!(decode(b""), Ok(String::new()));
    }

    #[test]
    fn text_that_is_not_unicode_is_reported_with_its_line() {
        let line = |bytes: &[u8]| decode(bytes).map_err(|(line, _)| line);
        assert_eq!(line(b"a: b\n# J\xfcrgen\n"), Err(2));
        assert_eq!(line(b"\xff\xfea\0\n\0\0\xd8b\0"), Err(2));
        assert_eq!(line(b"\xff\xfea\0b"), Err(1));
    }
}
