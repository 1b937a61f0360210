//! Strings that are not UTF-8, such as a user's name in Latin-1. etcd up to 3.6 accepts, logs and stores them.
//!
//! In memory, each invalid byte is the noncharacter U+FFFF and two hexadecimal digits. Rows keep the original bytes.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Unicode reserves it for the internal use of programs.
const MARK: char = '\u{ffff}';

/// The text that stands for these bytes. Valid UTF-8 stands for itself.
pub fn escape(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        // Its own bytes are escaped too, so that it always begins an escape.
        text.push_str(&chunk.valid().replace(MARK, "\u{ffff}ef\u{ffff}bf\u{ffff}bf"));
        for byte in chunk.invalid() {
            write!(text, "{MARK}{byte:02x}").expect("a string accepts all text");
        }
    }
    text.into()
}

/// The bytes that a text stands for.
pub fn unescape(text: &str) -> Cow<'_, [u8]> {
    original(text).map_or(text.as_bytes().into(), Cow::Owned)
}

/// Whether a text stands for other bytes than its own.
pub fn is_escaped(text: &str) -> bool {
    original(text).is_some()
}

fn original(text: &str) -> Option<Vec<u8>> {
    let (first, rest) = text.split_once(MARK)?;
    let mut bytes = first.as_bytes().to_vec();
    for part in rest.split(MARK) {
        let (digits, valid) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(valid.as_bytes());
    }
    (escape(&bytes) == text).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_short_byte_strings_return_unchanged() {
        let letters = [b'a', b'9', 0x80, 0xbf, 0xc3, 0xe9, 0xef, 0xff];
        for mut number in 0..9_usize.pow(4) {
            let mut bytes = Vec::new();
            while number > 0 {
                bytes.extend(letters.get(number % 9));
                number /= 9;
            }
            let text = escape(&bytes);
            assert_eq!(unescape(&text), bytes, "{text:?}");
            assert_eq!(is_escaped(&text), std::str::from_utf8(&bytes).is_err(), "{text:?}");
        }
    }

    #[test]
    fn valid_names_stand_for_themselves() {
        for name in
            ["", "rené", r"DOMAIN\xabier", "\u{ffff}", "\u{ffff}41", "\u{ffff}E9", "\u{ffff}c3\u{ffff}a9"]
        {
            assert_eq!(unescape(name), name.as_bytes());
        }
    }
}
