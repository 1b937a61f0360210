//! Decodes a configuration file, which is UTF-8, or UTF-16 with a byte-order mark, as in etcd.

use std::borrow::Cow;

use super::tree::Fault;

/// Decodes a file.
///
/// # Errors
/// The line with an invalid byte, and a message.
pub(super) fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, Fault> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        return Err((
            valid.split('\n').count() as u64,
            format!("not {}; save the file as UTF-8", encoding.name()),
        ));
    }
    Ok(text)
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
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text));
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn text_that_is_not_unicode_is_reported_with_its_line() {
        let line = |bytes: &[u8]| decode(bytes).map(drop).map_err(|(line, _)| line);
        assert_eq!(line(b"a: b\n# J\xfcrgen\n"), Err(2));
        assert_eq!(line(b"\xff\xfea\0\n\0\0\xd8b\0"), Err(2));
        assert_eq!(line(b"\xff\xfea\0b"), Err(1));
    }

    #[test]
    fn utf16_without_a_mark_is_named_as_the_cause() {
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes = Vec::from_iter("name: a\n".encode_utf16().flat_map(unit));
            let why = super::super::read("a.yml", &bytes, &mut Vec::new()).err();
            assert!(why.is_some_and(|why| why.contains("UTF-16 without a byte-order mark")));
        }
    }
}
