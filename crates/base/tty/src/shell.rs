//! Quotes text as single words of a shell command line.

use std::path::Path;

/// Quotes bytes as one word of a command that is printed to be pasted. The word has no characters that a
/// terminal acts on.
pub fn word(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        // `one_line` escapes line breaks, tabs and the characters that a terminal acts on. If it changes
        // nothing, ordinary quotes suffice. All other input needs the form `$'…'`.
        Ok(text) if crate::one_line(text) == text => portable(text),
        _ => {
            let escaped = |byte: &u8| {
                if is_plain(byte) { char::from(*byte).to_string() } else { format!("\\{byte:03o}") }
            };
            format!("$'{}'", bytes.iter().map(escaped).collect::<String>())
        }
    }
}

/// The [`word`] for a text.
pub fn quoted(text: &str) -> String {
    word(text.as_bytes())
}

/// The [`word`] for a path.
pub fn path(path: &Path) -> String {
    word(path.as_os_str().as_encoded_bytes())
}

/// Quotes a word for a script or a file, whose shell may not support `$'…'`. The result keeps control
/// characters, so it is not safe to print.
pub fn portable(text: &str) -> String {
    // zsh expands `=name` to the path of a program.
    let needs_quotes = text.is_empty() || text.starts_with('=') || !text.as_bytes().iter().all(is_plain);
    if needs_quotes { format!("'{}'", text.replace('\'', r"'\''")) } else { text.to_owned() }
}

/// Whether a byte can stand in a shell word without quotes.
fn is_plain(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"/._-:@%+,=".contains(byte)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn read_by(shell: &str, words: &[String]) -> Vec<u8> {
        let script = format!("printf '%s\\0' {}", words.join(" "));
        std::process::Command::new(shell).args(["-c", &script]).output().unwrap().stdout
    }

    #[test]
    fn quoted_words_survive_the_shell_unchanged() {
        let mut keys: Vec<Vec<u8>> = (1..=255).map(|byte| vec![b'a', byte, b'1']).collect();
        keys.extend(["", "~", "=a", "$HOME", "žluť it's", "\u{202e}\u{9b}", "a\\n\n"].map(Vec::from));
        let words: Vec<String> = keys.iter().map(|key| word(key)).collect();
        assert!(words.iter().all(|word| crate::one_line(word) == *word));
        assert_eq!(read_by("bash", &words), [keys.join(&0), vec![0]].concat());

        let texts = Vec::from_iter(keys.iter().filter_map(|key| std::str::from_utf8(key).ok()));
        let words = Vec::from_iter(texts.iter().map(|text| portable(text)));
        assert_eq!(read_by("sh", &words), (texts.join("\0") + "\0").into_bytes());
    }
}
