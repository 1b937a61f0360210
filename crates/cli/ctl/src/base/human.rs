//! Formats keys, values, sizes, numbers and times for human-readable output.

use std::borrow::Cow;

use chrono::{DateTime, Local};
use go_compat::quote;
pub(crate) use tty::{one_line, printable};

use super::output::Printer;
use super::terminal;

/// Formats a key. It is quoted if it is empty, or has spaces or characters that need an escape.
pub(crate) fn key(key: &[u8]) -> String {
    if is_plain(key) {
        return String::from_utf8_lossy(key).into_owned();
    }
    let quoted = quote(key);
    match std::str::from_utf8(key) {
        Ok(plain) if !plain.is_empty() && !plain.contains(' ') && quoted[1..quoted.len() - 1] == *plain => {
            plain.to_owned()
        }
        _ => quoted,
    }
}

/// Appends the result of [`key`] to `out`, without an allocation for a plain key.
pub(crate) fn print_key<'a>(key: &[u8], out: &'a mut Printer) -> &'a mut Printer {
    if is_plain(key) { out.bytes(key) } else { out.text(&self::key(key)) }
}

/// Whether a key is ASCII that needs no quotes, as nearly all are.
fn is_plain(key: &[u8]) -> bool {
    !key.is_empty() && key.iter().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\'))
}

/// Formats a number of bytes with a binary unit, such as MiB.
pub(crate) fn size(bytes: i64) -> String {
    api::binary_size(u64::try_from(bytes).unwrap_or(0))
}

/// Formats a number with commas between thousands.
pub(crate) fn number(number: i64) -> String {
    let digits = number.unsigned_abs().to_string();
    let mut text = if number < 0 { "-".to_owned() } else { String::new() };
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats seconds since 1970 as a time in this machine's time zone. 0 becomes a dash.
pub(crate) fn time(seconds: i64) -> String {
    match DateTime::from_timestamp(seconds, 0) {
        Some(time) if seconds > 0 => time.with_timezone(&Local).format("%Y-%m-%d %H:%M:%S").to_string(),
        _ => "-".to_owned(),
    }
}

/// Formats a number with the singular or the plural of a noun, such as `1 key` or `2 keys`.
pub(crate) fn count(number: usize, one: &str, many: &str) -> String {
    format!(
        "{} {}",
        self::number(i64::try_from(number).unwrap_or(i64::MAX)),
        if number == 1 { one } else { many }
    )
}

/// Formats a stored value: a Kubernetes object as YAML, and anything else without control characters.
pub fn readable(value: &[u8], show_secrets: bool) -> String {
    match kubernetes::render(value, kubernetes::Show { secrets: show_secrets, managed_fields: false }) {
        Some(object) => object.yaml.trim_end_matches('\n').to_owned(),
        None => printable(value),
    }
}

/// Replaces the middle of a text by `…`, so that it occupies at most `width` columns.
pub(crate) fn shortened(text: &str, width: usize) -> Cow<'_, str> {
    if terminal::columns(text) <= width {
        return text.into();
    }
    // Returns the length in bytes of the first letters that fit into `max_width` columns.
    let fitting = |letters: &mut dyn Iterator<Item = char>, max_width: usize| -> usize {
        let mut used = 0;
        let fits = |letter: &char| {
            used += terminal::columns(letter.encode_utf8(&mut [0; 4]));
            used <= max_width
        };
        letters.take_while(fits).map(char::len_utf8).sum()
    };
    let head_bytes = fitting(&mut text.chars(), (width - 1) / 2);
    let tail_bytes = fitting(&mut text.chars().rev(), width / 2);
    format!("{}…{}", &text[..head_bytes], &text[text.len() - tail_bytes..]).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusual_keys_are_quoted_and_numbers_get_commas() {
        for (bytes, shown) in [
            (&b"/a/b"[..], "/a/b"),
            ("žluť".as_bytes(), "žluť"),
            (b"", "\"\""),
            (b"a b", "\"a b\""),
            (b"a\"b", "\"a\\\"b\""),
            (b"a\x1b[31m", "\"a\\x1b[31m\""),
            (b"\xff\n", "\"\\xff\\n\""),
        ] {
            assert_eq!(key(bytes), shown);
        }
        assert_eq!([0, 999, 1_000, -1_234_567].map(number), ["0", "999", "1,000", "-1,234,567"]);
    }
}
