//! Keeps a terminal or a shell from interpreting text that users have chosen.
//!
//! **Problem.** Any client that may write a key, or name a member, chooses bytes that an operator's command
//! prints. A terminal interprets some of these bytes, and a shell interprets others when the operator pastes
//! a printed command.
//!
//! **Idea.** Everything is printed through a [`Stream`], which escapes the text with [`printable`] if the
//! stream leads to a terminal. So a command need not know which parts of a message are untrusted. Every
//! variable word of a printed command comes from [`shell::word`].
//!
//! Cairn's own colours and cursor movements are made here, around escaped text.
//! `crates/cairn/tests/printing.rs` checks that no other crate prints directly, or has escape sequences or
//! shell quoting of its own.
#![forbid(unsafe_code)]

pub mod shell;
mod stream;

pub use stream::{Stream, pass_bytes, stderr, stdout};

/// Escapes invalid UTF-8, and the characters that a terminal acts on, except for line feeds and tabs.
pub fn printable(bytes: &[u8]) -> String {
    if let Ok(text) = str::from_utf8(bytes)
        && go_compat::text::is_printable_ascii(bytes)
    {
        return text.to_owned();
    }
    let escaped = |bytes: &[u8]| go_compat::quote(bytes).trim_matches('"').to_owned();
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                ' '..='~' | '\n' | '\t' => text.push(letter),
                _ => text += &escaped(letter.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        text += &escaped(chunk.invalid());
    }
    text
}

/// As [`printable`], for text that must stay within one line or cell.
pub fn one_line(text: &str) -> String {
    if go_compat::text::is_printable_ascii(text.as_bytes()) {
        return text.to_owned();
    }
    printable(text.as_bytes()).replace('\n', "\\n").replace('\t', "\\t")
}

/// Escapes a text, and gives it a colour such as `1;31`. Print the result [unescaped](Stream::unescaped).
pub fn painted(colour: &str, text: &str) -> String {
    format!("\x1b[{colour}m{}\x1b[0m", printable(text.as_bytes()))
}

/// As [`std::eprint`], through [`stderr`]. It ignores errors, because a lost message must not abort a
/// command.
#[macro_export]
macro_rules! eprint {
    ($($format:tt)+) => {{
        let _ = ::std::io::Write::write_all(&mut $crate::stderr(), ::std::format!($($format)+).as_bytes());
    }};
}

/// As [`eprint`], with a line feed.
#[macro_export]
macro_rules! eprintln {
    () => { $crate::eprint!("\n") };
    ($($format:tt)+) => { $crate::eprint!("{}\n", format_args!($($format)+)) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_and_control_characters_are_escaped() {
        assert_eq!(printable("\"žluť\" \\\n\t".as_bytes()), "\"žluť\" \\\n\t");
        assert_eq!(printable(b"\x1b[2J\r\xff\xc2\x9b\xe2\x80\xae"), "\\x1b[2J\\r\\xff\\u009b\\u202e");
    }

    /// Text is escaped for its width in a table, and again when the table is printed.
    #[test]
    fn escaping_removes_control_characters_and_is_idempotent() {
        for bytes in (0..=u16::MAX).map(u16::to_be_bytes) {
            let text = printable(&bytes);
            assert!(
                !text.contains(|letter: char| letter.is_control() && !"\n\t".contains(letter)),
                "{text:?}"
            );
            assert_eq!(printable(text.as_bytes()), text);
        }
    }
}
