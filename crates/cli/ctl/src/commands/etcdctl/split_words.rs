//! Splits lines of interactive commands into words.

use go::{quote, text, unquote};

/// Splits a line into words. Words in double quotes are parsed as Go does, words in single quotes are taken
/// literally.
///
/// # Errors
/// A quoted word is invalid.
pub(crate) fn split_words(line: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() {
        let end = |rest: &str| rest.find(char::is_whitespace).unwrap_or(rest.len());
        if let Some(quoted) = rest.strip_prefix('\'').and_then(|rest| rest.split_once('\'')) {
            words.push(quoted.0.to_owned());
            rest = quoted.1;
        } else if rest.starts_with('"') {
            let (word, after) =
                unquote(rest).ok_or_else(|| format!("invalid quoted string {}", quote(rest.as_bytes())))?;
            words.push(text::of(&word));
            rest = after;
        } else {
            let (word, after) = rest.split_at(end(rest));
            words.push(word.to_owned());
            rest = after;
        }
        rest = rest.trim_start();
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn words_may_be_quoted_in_both_ways() {
        let line = r#"put k1  "a \x41 \"q\"" 'it "is"' --x=y"#;
        assert_eq!(split_words(line).unwrap(), ["put", "k1", "a A \"q\"", "it \"is\"", "--x=y"]);
        assert!(split_words("put \"open").is_err());
    }
}
