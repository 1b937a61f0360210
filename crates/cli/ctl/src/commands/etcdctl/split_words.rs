//! Splits lines of interactive commands into words, exactly as etcdctl does: with any other rule, existing
//! scripts would write different keys and values.
//!
//! Lines can have bytes that are not UTF-8. `text::of` encodes arbitrary bytes in a `String` without loss,
//! and `text::bytes` decodes them.

use go_compat::{text, unquote};

/// Splits a line at ASCII white space. A word that begins with a quote ends with the next such quote. A word
/// in double quotes is parsed as in Go, and a word in single quotes is literal. An unmatched quote is
/// dropped.
///
/// # Errors
/// A word in double quotes has an invalid escape.
pub(crate) fn split_words(line: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut rest = line;
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '"' => double_quoted_length(rest),
            '\'' => rest[1..].find('\'').map(|inside| inside + 2),
            _ if first.is_ascii_whitespace() => None,
            _ => Some(rest.bytes().position(|byte| byte.is_ascii_whitespace()).unwrap_or(rest.len())),
        };
        let Some(length) = length else {
            rest = &rest[1..];
            continue;
        };
        let word;
        (word, rest) = rest.split_at(length);
        words.push(match first {
            '"' => text::of(&scan_quoted(word).ok_or("invalid syntax")?.0),
            '\'' => word[1..length - 1].to_owned(),
            _ => word.to_owned(),
        });
    }
    Ok(words)
}

/// Reads a string in double quotes or backquotes, as `%q` does in Go's `Sscanf`. Returns the string and the
/// rest of the line.
pub(crate) fn scan_quoted(line: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(rest) = line.strip_prefix('`') {
        let (word, rest) = rest.split_once('`')?;
        return Some((as_utf8(word).into_bytes(), rest));
    }
    let (word, rest) = line.split_at(double_quoted_length(line)?);
    Some((unquote(&text::of(as_utf8(word).as_bytes()))?.0, rest))
}

/// The length of the string in double quotes at the start of `line`, including both quotes.
fn double_quoted_length(line: &str) -> Option<usize> {
    let mut bytes = line.strip_prefix('"')?.bytes().enumerate();
    loop {
        match bytes.next()? {
            (at, b'"') => return Some(at + 2),
            (_, b'\\') => drop(bytes.next()),
            _ => {}
        }
    }
}

/// Replaces each byte that is not valid UTF-8 by U+FFFD, as Go does when it scans characters.
fn as_utf8(word: &str) -> String {
    let mut valid = String::new();
    for chunk in text::bytes(word).utf8_chunks() {
        valid.push_str(chunk.valid());
        valid.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    valid
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn words_may_be_quoted_in_both_ways() {
        let line = r#"put k1  "a \x41 \"q\"" 'it "is"' --x=y"#;
        assert_eq!(split_words(line).unwrap(), ["put", "k1", "a A \"q\"", "it \"is\"", "--x=y"]);
        assert_eq!(split_words(r#"'a'"b"c"d "open"#).unwrap(), ["a", "b", "c\"d", "open"]);
        assert!(split_words(r#"put "\x+1""#).is_err());
    }

    #[test]
    fn only_five_characters_separate_words() {
        let separates = |letter: &char| split_words(&format!("a{letter}b")).unwrap().len() > 1;
        assert_eq!(String::from_iter(('\0'..='\u{3000}').filter(separates)), "\t\n\x0c\r ");
    }
}
