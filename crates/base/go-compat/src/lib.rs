//! Text in the formats of Go's standard library, for users and scripts that expect etcd's: strings, numbers,
//! durations, system errors and command lines. Existing Rust crates are not used, because their rules and
//! messages differ from Go's.
//!
//! | module | what it does |
//! |---|---|
//! | `command` | commands with subcommands, with cobra's rules and help |
//! | `csv` | lists in flags |
//! | `duration` | durations such as `1h30m` |
//! | `flags` | command lines with pflag's rules |
//! | `page` | HTTP responses |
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
    let mut text = Vec::new();
    write_quoted(bytes, &mut text);
    String::from_utf8(text).expect("invalid bytes are escaped")
}

/// Appends the result of [`quote`].
pub fn write_quoted(bytes: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    let start = out.len();
    // No input byte needs more than four bytes of output.
    out.resize(start + 4 * bytes.len(), 0);
    let room = &mut out[start..];
    let mut read = 0;
    let mut written = 0;
    while let Some(&byte) = bytes.get(read) {
        let next = bytes.get(read + 1).copied().unwrap_or(0);
        // Test for the start of a multi-byte character. `&` avoids a branch, which binary values would make
        // unpredictable.
        if (byte >= 0xc2) & (next & 0xc0 == 0x80)
            && let Some(letter) = first_multibyte_char(&bytes[read..])
        {
            written += write_multibyte_char(letter, &mut room[written..]);
            read += letter.len_utf8();
            continue;
        }
        let (text, length) = QUOTED_BYTES[usize::from(byte)];
        room[written..written + 4].copy_from_slice(&text);
        (read, written) = (read + 1, written + usize::from(length));
    }
    out.truncate(start + written);
    out.push(b'"');
}

/// Appends `\x` and two digits for each byte.
pub fn write_hex_escapes(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + 4 * bytes.len(), 0);
    for (text, byte) in out[start..].as_chunks_mut().0.iter_mut().zip(bytes) {
        *text = HEX_ESCAPES[usize::from(*byte)];
    }
}

const DIGITS: &[u8; 16] = b"0123456789abcdef";

static HEX_ESCAPES: [[u8; 4]; 256] = {
    let mut table = [[0; 4]; 256];
    let mut byte = 0;
    while byte < 256 {
        table[byte] = [b'\\', b'x', DIGITS[byte >> 4], DIGITS[byte & 15]];
        byte += 1;
    }
    table
};

/// For each byte that is not part of a multi-byte character: its quoted text, padded to four bytes, and the
/// length of that text without the padding.
static QUOTED_BYTES: [([u8; 4], u8); 256] = {
    let mut table = [([0; 4], 0); 256];
    let mut byte = 0;
    while byte < 256 {
        table[byte] = match byte as u8 {
            letter @ (b'"' | b'\\') => ([b'\\', letter, 0, 0], 2),
            7..=13 => ([b'\\', b"abtnvfr"[byte - 7], 0, 0], 2),
            letter @ b' '..=b'~' => ([letter, 0, 0, 0], 1),
            _ => (HEX_ESCAPES[byte], 4),
        };
        byte += 1;
    }
    table
};

/// The valid multi-byte UTF-8 character at the start of `bytes`, if there is one.
fn first_multibyte_char(bytes: &[u8]) -> Option<char> {
    let length = bytes.first()?.leading_ones() as usize;
    str::from_utf8(bytes.get(..length)?).ok()?.chars().next()
}

/// Writes a non-ASCII character to the start of the buffer `room`, as an escape unless it is printable.
/// Returns the number of bytes written.
fn write_multibyte_char(letter: char, room: &mut [u8]) -> usize {
    if is_printable(letter) {
        return letter.encode_utf8(room).len();
    }
    let (mark, digits) = if letter <= '\u{ffff}' { (b"\\u", 4) } else { (b"\\U", 8) };
    room[..2].copy_from_slice(mark);
    for (place, digit) in room[2..2 + digits].iter_mut().rev().enumerate() {
        *digit = DIGITS[(u32::from(letter) >> (4 * place)) as usize & 15];
    }
    2 + digits
}

/// Whether Go prints the character unescaped. Rust's `escape_debug` escapes the same characters as Go, except
/// at the beginning of a string. So the test escapes the pair of an `a` and the character: if the result
/// still has two characters, nothing was escaped.
fn is_printable(letter: char) -> bool {
    let mut pair = [b'a'; 5];
    let length = 1 + letter.encode_utf8(&mut pair[1..]).len();
    // `is_alphabetic` is much quicker than `escape_debug`, and enough for most text.
    letter.is_alphabetic()
        || str::from_utf8(&pair[..length]).is_ok_and(|pair| pair.escape_debug().count() == 2)
}

/// Parses the output of [`quote`] at the start of `text`. Returns the string and the rest of the text.
pub fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    let mut rest = text.strip_prefix('"')?;
    let mut bytes = Vec::new();
    loop {
        let plain = rest.bytes().position(|byte| matches!(byte, b'"' | b'\n' | b'\\'))?;
        // Append the text before that byte. `write_bytes` restores any non-UTF-8 bytes that the module `text`
        // has encoded in it.
        crate::text::write_bytes(&rest[..plain], &mut bytes);
        let end = rest.as_bytes()[plain];
        rest = &rest[plain + 1..];
        match end {
            b'"' => return Some((bytes, rest)),
            b'\n' => return None,
            _ => {
                let kind = rest.chars().next()?;
                rest = &rest[kind.len_utf8()..];
                let (digits, radix) = match kind {
                    'x' => (2, 16),
                    'u' => (4, 16),
                    'U' => (8, 16),
                    // The first octal digit was consumed as `kind`, so step back by one character.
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
                    // `\x` and octal escapes stand for a byte, and `\u` and `\U` for a character.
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

/// The error for a text that is not an integer, or whose value is out of range, like Go's `strconv.NumError`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("strconv.{function}: parsing {}: {cause}", quote(.text.as_bytes()))]
pub struct NumberError {
    /// The Go function that would have failed.
    function: &'static str,
    text: String,
    cause: &'static str,
}

/// Parses an integer as `strconv.ParseInt` does. With base 0 a prefix gives the base.
///
/// # Errors
/// Go's message.
pub fn int(text: &str, base: u32) -> Result<i64, NumberError> {
    let (negative, digits) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    let failed = |cause| NumberError { function: "ParseInt", text: text.to_owned(), cause };
    let size = parse_magnitude(digits, base).map_err(failed)?;
    let value = if negative { -i128::from(size) } else { i128::from(size) };
    i64::try_from(value).map_err(|_| failed(RANGE))
}

/// Parses an integer as `strconv.ParseUint` does.
///
/// # Errors
/// Go's message.
pub fn uint(text: &str, base: u32) -> Result<u64, NumberError> {
    parse_magnitude(text, base).map_err(|cause| NumberError {
        function: "ParseUint",
        text: text.to_owned(),
        cause,
    })
}

const SYNTAX: &str = "invalid syntax";
const RANGE: &str = "value out of range";

/// Parses a number without a sign. With base 0, a prefix selects the base, and underscores may separate
/// digits.
fn parse_magnitude(text: &str, base: u32) -> Result<u64, &'static str> {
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

    /// The rules of [`quote`], one character at a time.
    fn quoted_slowly(bytes: &[u8]) -> String {
        let letter = |letter: char| match ("\"\\\x07\x08\x0c\n\r\t\x0b".find(letter), u32::from(letter)) {
            (Some(at), _) => format!("\\{}", &"\"\\abfnrtv"[at..=at]),
            _ if letter == '\'' || format!("a{letter}").escape_debug().count() == 2 => letter.to_string(),
            (_, code @ 0..0x80) => format!("\\x{code:02x}"),
            (_, code @ 0x80..0x10000) => format!("\\u{code:04x}"),
            (_, code) => format!("\\U{code:08x}"),
        };
        let mut text = String::new();
        for chunk in bytes.utf8_chunks() {
            text.extend(chunk.valid().chars().map(letter));
            text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
        }
        format!("\"{text}\"")
    }

    #[test]
    fn characters_and_their_fragments_are_quoted_by_the_rules() {
        let letters = ('\0'..'\u{4000}')
            .chain(('\u{4000}'..=char::MAX).step_by(61))
            .map(|one| one.to_string().into_bytes());
        let edges =
            [0, b'"', 0x7f, 0x80, 0x8f, 0x90, 0xa0, 0xbf, 0xc1, 0xc2, 0xe0, 0xed, 0xf0, 0xf4, 0xf5, 0xff];
        let fragments =
            (0..=u16::MAX).map(|n| [0, 4, 8, 12].map(|shift| edges[usize::from(n >> shift & 15)]).to_vec());
        for bytes in letters.chain(fragments) {
            let text = quote(&bytes);
            assert_eq!(text, quoted_slowly(&bytes));
            assert_eq!(unquote(&text).unwrap(), (bytes, ""));
        }
        let mut text = b"-".to_vec();
        write_hex_escapes(b"\0a\xff", &mut text);
        assert_eq!(text, br"-\x00\x61\xff");
    }

    #[test]
    fn numbers_are_read_and_durations_shown_as_go_does() {
        assert_eq!(int("-0x10", 0), Ok(-16));
        assert_eq!(int("1_000_000", 0), Ok(1_000_000));
        assert!(int("1_", 0).is_err() && int("1__0", 0).is_err());
        assert_eq!(int("7f", 16), Ok(127));
        assert_eq!(int("x", 10).unwrap_err().to_string(), "strconv.ParseInt: parsing \"x\": invalid syntax");
        let far = "strconv.ParseInt: parsing \"ffffffffffffffff\": value out of range";
        assert_eq!(int("ffffffffffffffff", 16).unwrap_err().to_string(), far);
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
