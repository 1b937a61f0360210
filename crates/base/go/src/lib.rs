//! Text in the formats of Go's standard library, for users and scripts that expect etcd's: strings, numbers,
//! durations, system errors and command lines. Crates for these have rules and messages of their own.
//!
//! | module | what it does |
//! |---|---|
//! | `command` | commands with subcommands, with cobra's rules and help |
//! | `csv` | lists in flags |
//! | `duration` | durations such as `1h30m` |
//! | `flags` | command lines with pflag's rules |
//! | `page` | answers over HTTP |
//! | `size` | sizes such as `8GiB` |
//! | `text` | arguments that are not UTF-8 |
#![forbid(unsafe_code)]

pub mod command;
pub mod csv;
pub mod duration;
pub mod flags;
pub mod page;
pub mod size;
pub mod text;

use std::fmt::Write as _;
use std::time::Duration;

/// Quotes a string as `%q` does.
pub fn quote(bytes: &[u8]) -> String {
    let mut text = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '"' => text.push_str("\\\""),
                '\\' => text.push_str("\\\\"),
                '\x07' => text.push_str("\\a"),
                '\x08' => text.push_str("\\b"),
                '\x0c' => text.push_str("\\f"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\t' => text.push_str("\\t"),
                '\x0b' => text.push_str("\\v"),
                _ if is_printable(letter) => text.push(letter),
                _ => {
                    let code = u32::from(letter);
                    let _ = match code {
                        0..0x80 => write!(text, "\\x{code:02x}"),
                        0x80..0x10000 => write!(text, "\\u{code:04x}"),
                        _ => write!(text, "\\U{code:08x}"),
                    };
                }
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text + "\""
}

/// True unless Go escapes the character. Rust escapes the same ones, except at the beginning of a string.
fn is_printable(letter: char) -> bool {
    let pair: String = ['a', letter].iter().collect();
    matches!(letter, '\'') || pair.escape_debug().count() == 2
}

/// Parses the output of [`quote`] at the start of `text`. Returns the string and the rest of the text.
pub fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    let mut rest = text.strip_prefix('"')?;
    let mut bytes = Vec::new();
    loop {
        let letter = rest.chars().next()?;
        rest = &rest[letter.len_utf8()..];
        match letter {
            '"' => return Some((bytes, rest)),
            '\n' => return None,
            '\\' => {
                let kind = rest.chars().next()?;
                rest = &rest[kind.len_utf8()..];
                let (digits, radix) = match kind {
                    'x' => (2, 16),
                    'u' => (4, 16),
                    'U' => (8, 16),
                    '0'..='7' => {
                        rest = &text[text.len() - rest.len() - 1..];
                        (3, 8)
                    }
                    _ => (0, 0),
                };
                if digits > 0 {
                    let code = rest.get(..digits).filter(|digits| !digits.starts_with('+'))?;
                    let code = u32::from_str_radix(code, radix).ok()?;
                    rest = &rest[digits..];
                    if digits < 4 {
                        bytes.push(u8::try_from(code).ok()?);
                    } else {
                        bytes.extend(char::from_u32(code)?.to_string().bytes());
                    }
                    continue;
                }
                bytes.push(match kind {
                    'a' => 7,
                    'b' => 8,
                    'f' => 12,
                    'n' => b'\n',
                    'r' => b'\r',
                    't' => b'\t',
                    'v' => 11,
                    '\\' => b'\\',
                    '"' => b'"',
                    _ => return None,
                });
            }
            letter => bytes.extend(crate::text::bytes(letter.encode_utf8(&mut [0; 4]))),
        }
    }
}

/// Quotes a string as `encoding/json` does, which also escapes characters of HTML.
pub fn json_string(text: &str) -> String {
    let mut json = String::from("\"");
    for letter in text.chars() {
        match letter {
            '"' => json.push_str("\\\""),
            '\\' => json.push_str("\\\\"),
            '\n' => json.push_str("\\n"),
            '\r' => json.push_str("\\r"),
            '\t' => json.push_str("\\t"),
            '\x08' => json.push_str("\\b"),
            '\x0c' => json.push_str("\\f"),
            '\0'..' ' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                let _ = write!(json, "\\u{:04x}", u32::from(letter));
            }
            _ => json.push(letter),
        }
    }
    json + "\""
}

/// Parses an integer as `strconv.ParseInt` does. With base 0 a prefix gives the base.
///
/// # Errors
/// Go's message.
pub fn int(text: &str, base: u32) -> Result<i64, String> {
    let (negative, digits) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    let failed = |message| format!("strconv.ParseInt: parsing {}: {message}", quote(text.as_bytes()));
    let size = digits_of(digits, base).map_err(failed)?;
    let value = if negative { -i128::from(size) } else { i128::from(size) };
    i64::try_from(value).map_err(|_| failed(RANGE))
}

/// Parses an integer as `strconv.ParseUint` does.
///
/// # Errors
/// Go's message.
pub fn uint(text: &str, base: u32) -> Result<u64, String> {
    digits_of(text, base)
        .map_err(|message| format!("strconv.ParseUint: parsing {}: {message}", quote(text.as_bytes())))
}

const SYNTAX: &str = "invalid syntax";
const RANGE: &str = "value out of range";

fn digits_of(text: &str, base: u32) -> Result<u64, &'static str> {
    let lower = text.to_ascii_lowercase();
    let (base, digits) = match lower.as_bytes() {
        _ if base != 0 => (base, lower.clone()),
        [b'0', b'x', _, ..] => (16, lower[2..].replace('_', "")),
        [b'0', b'o', _, ..] => (8, lower[2..].replace('_', "")),
        [b'0', b'b', _, ..] => (2, lower[2..].replace('_', "")),
        [b'0', _, ..] => (8, lower[1..].replace('_', "")),
        [b'1'..=b'9', .., b'0'..=b'9'] if !lower.contains("__") => (10, lower.replace('_', "")),
        _ => (10, lower.clone()),
    };
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(base)) {
        return Err(SYNTAX);
    }
    u64::from_str_radix(&digits, base).map_err(|_| RANGE)
}

/// Formats a duration as Go does: `1h0m5s`, `2.5s`, `4.910288ms`.
pub fn show_duration(duration: Duration) -> String {
    duration::show(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
}

/// The text of a system error as in Go: in lower case, without the number.
pub fn system_words(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut letters = text.chars();
    letters.next().map(|first| first.to_lowercase().chain(letters).collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn strings_are_quoted_as_go_quotes_them() {
        let cases: [(&[u8], &str); 6] = [
            (b"a b", r#""a b""#),
            (b"\"\\'", r#""\"\\'""#),
            (b"a\xff\t\x01\x7f", r#""a\xff\t\x01\x7f""#),
            ("é\u{a0}\u{200b}e\u{301}".as_bytes(), "\"é\\u00a0\\u200be\u{301}\""),
            ("\u{e0001}".as_bytes(), r#""\U000e0001""#),
            (b"\x07\x08\x0b\x0c\r\n", r#""\a\b\v\f\r\n""#),
        ];
        for (bytes, text) in cases {
            assert_eq!(quote(bytes), text);
            assert_eq!(unquote(text).unwrap(), (bytes.to_vec(), ""));
        }
        assert_eq!(unquote(r#""\101" x"#).unwrap(), (b"A".to_vec(), " x"));
        assert_eq!(unquote(r#""open"#), None);
        assert_eq!(unquote(r#""\q""#), None);
        assert_eq!(json_string("<a>&\"\u{2028}\u{1}"), r#""\u003ca\u003e\u0026\"\u2028\u0001""#);
    }

    #[test]
    fn numbers_are_read_and_durations_shown_as_go_does() {
        assert_eq!(int("-0x10", 0), Ok(-16));
        assert_eq!(int("1_000_000", 0), Ok(1_000_000));
        assert!(int("1_", 0).is_err() && int("1__0", 0).is_err());
        assert_eq!(int("7f", 16), Ok(127));
        assert_eq!(int("x", 10).unwrap_err(), "strconv.ParseInt: parsing \"x\": invalid syntax");
        let far = "strconv.ParseInt: parsing \"ffffffffffffffff\": value out of range";
        assert_eq!(int("ffffffffffffffff", 16).unwrap_err(), far);
        assert_eq!(uint("ffffffffffffffff", 16), Ok(u64::MAX));
        for (nanos, text) in [
            (0, "0s"),
            (999, "999ns"),
            (1_500, "1.5µs"),
            (4_910_288, "4.910288ms"),
            (2_000_000_000, "2s"),
            (3_605_500_000_000, "1h0m5.5s"),
        ] {
            assert_eq!(show_duration(Duration::from_nanos(nanos)), text);
        }
    }
}
