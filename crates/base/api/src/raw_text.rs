//! Strings that are not UTF-8, such as a user's name in Latin-1. etcd up to 3.6 accepts, logs and stores
//! them.
//!
//! In memory, each invalid byte is the noncharacter U+FFFF and two hexadecimal digits. The database keeps the
//! original bytes.

use std::borrow::Cow;
use std::fmt::Write as _;

/// The character that begins an escape. Unicode reserves it for the internal use of programs.
const MARK: char = '\u{ffff}';

/// Converts bytes to a string by escaping the invalid ones. Valid UTF-8 is unchanged.
pub fn escape(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        // A literal `MARK` is escaped too, so that every `MARK` in the result begins an escape.
        text.push_str(&chunk.valid().replace(MARK, "\u{ffff}ef\u{ffff}bf\u{ffff}bf"));
        for byte in chunk.invalid() {
            write!(text, "{MARK}{byte:02x}").expect("a string accepts all text");
        }
    }
    text.into()
}

/// Reverses [`escape`].
pub fn unescape(text: &str) -> Cow<'_, [u8]> {
    original(text).map_or(text.as_bytes().into(), Cow::Owned)
}

/// Whether `text` is the escaped form of bytes that are not UTF-8.
pub fn is_escaped(text: &str) -> bool {
    original(text).is_some()
}

/// The bytes whose escaped form is `text`; `None` if `text` has no escapes, or [`escape`] could not have
/// produced it.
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
    fn all_short_byte_strings_survive_escaping_and_unescaping() {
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
    fn valid_utf_8_is_not_escaped() {
        for name in
            ["", "rené", r"DOMAIN\xabier", "\u{ffff}", "\u{ffff}41", "\u{ffff}E9", "\u{ffff}c3\u{ffff}a9"]
        {
            assert_eq!(unescape(name), name.as_bytes());
        }
    }
}
