//! The human-readable log format for a terminal: the time of day, the message, and as many fields as fit on
//! one line.
//!
//! ```text
//! 14:05:03 info  raft leadership changed  term=2 leading=true
//! 14:05:09 warn  the member has no backups  advice="name a folder with --backup-url"
//! ```
//!
//! Warnings and errors are never truncated. Control characters are escaped, so that a logged value cannot
//! control the terminal. The few colours are plain ANSI codes.

use std::time::SystemTime;

use chrono::{DateTime, Local};
use rustix::termios::tcgetwinsize;
use serde_json::Value;
use settings::note::Level;
use tty::one_line;

/// The width that is assumed if the terminal does not report one.
const DEFAULT_COLUMNS: usize = 100;

/// The width of the time and the level, with the spaces after them.
const PREFIX_COLUMNS: usize = 15;

/// The smallest width that is used, since a narrower line would show too little.
const MIN_COLUMNS: usize = 40;

/// The width of the terminal on standard error.
fn columns() -> usize {
    match tcgetwinsize(tty::stderr()) {
        Ok(size) if size.ws_col > 0 => usize::from(size.ws_col).max(MIN_COLUMNS),
        _ => DEFAULT_COLUMNS,
    }
}

/// Formats a line, including its newline.
pub(super) fn line(
    level: Level,
    at: SystemTime,
    message: &str,
    fields: &[(String, Value)],
    is_coloured: bool,
) -> String {
    let width = if level >= Level::Warn { usize::MAX } else { columns() - PREFIX_COLUMNS };
    assemble(
        level,
        &DateTime::<Local>::from(at).format("%H:%M:%S").to_string(),
        message,
        fields,
        is_coloured,
        width,
    )
}

/// Joins the parts of a line. The message and the fields together are truncated to `width` characters.
fn assemble(
    level: Level,
    time: &str,
    message: &str,
    fields: &[(String, Value)],
    is_coloured: bool,
    width: usize,
) -> String {
    let paint = |code: &str, text: &str| match is_coloured && !text.is_empty() {
        true => tty::painted(code, text),
        false => text.to_owned(),
    };
    let (message, left) = cut(&one_line(message), width);
    let fields: Vec<String> = fields.iter().map(|(name, value)| field(name, value)).collect();
    let fields = if fields.is_empty() { String::new() } else { format!("  {}", fields.join(" ")) };
    // The fields are omitted if fewer than 12 columns are left, which is about one field name and the start
    // of its value.
    let fields = if left < 12 { String::new() } else { cut(&fields, left).0 };
    // The ANSI codes for dim, green, yellow and bold red.
    let colour = match level {
        Level::Debug => "2",
        Level::Info => "32",
        Level::Warn => "33",
        Level::Error | Level::Panic | Level::Fatal => "1;31",
    };
    let level = format!("{:<5}", level.name());
    format!("{} {} {message}{}\n", paint("2", time), paint(colour, &level), paint("2", &fields))
}

/// Formats `name=value`. A string is quoted only if it is empty, or has a space, `"` or `=`. `one_line`
/// escapes control characters.
fn field(name: &str, value: &Value) -> String {
    let value = match value {
        Value::String(text) if !text.is_empty() && !text.contains([' ', '"', '=']) => one_line(text),
        value => one_line(&value.to_string()),
    };
    format!("{name}={value}")
}

/// Truncates `text` to `width` characters. Returns the result, and the width that remains.
fn cut(text: &str, width: usize) -> (String, usize) {
    let length = text.chars().count();
    match length <= width {
        true => (text.to_owned(), width - length),
        false => (text.chars().take(width.saturating_sub(1)).chain(['…']).collect(), 0),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(level: Level, message: &str, is_coloured: bool, width: usize) -> String {
        let fields =
            [("name".to_owned(), json!("m1")), ("urls".to_owned(), json!(["http://a:1", "\u{1b}[2J"]))];
        assemble(level, "14:05:03", message, &fields, is_coloured, width)
    }

    #[test]
    fn a_line_is_truncated_to_the_terminal_width() {
        let whole = "14:05:03 warn  ready  name=m1 urls=[\"http://a:1\",\"\\u001b[2J\"]\n";
        assert_eq!(shown(Level::Warn, "ready", false, usize::MAX), whole);
        assert_eq!(shown(Level::Info, "ready", false, 25), "14:05:03 info  ready  name=m1 urls=[\"ht…\n");
        assert_eq!(shown(Level::Info, "ready to serve", false, 10), "14:05:03 info  ready to …\n");
    }

    #[test]
    fn control_characters_other_than_colours_are_escaped() {
        let line = shown(Level::Error, "a\u{1b}]0;title\u{7}\nb", true, usize::MAX);
        let start = "\x1b[2m14:05:03\x1b[0m \x1b[1;31merror\x1b[0m a\\x1b]0;title\\a\\nb\x1b[2m  name=m1";
        assert!(line.starts_with(start), "{line:?}");
        assert_eq!(shown(Level::Error, "a\u{1b}", false, 99).matches('\u{1b}').count(), 0);
    }
}
