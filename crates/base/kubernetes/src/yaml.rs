//! Prints a JSON tree as YAML in the style of `kubectl`: sorted keys, and list items at the indentation of
//! their key.

use std::fmt::Write as _;

use serde_json::{Map, Value};

/// The longest key, in bytes, that is printed as `key:`. YAML requires `? ` before a longer key.
const MAX_IMPLICIT_KEY: usize = 1024;

pub(crate) fn document(object: &Map<String, Value>) -> String {
    let mut out = String::new();
    mapping(&mut out, object, 0);
    out
}

/// Prints the entries of a map. The cursor is already indented for the first one.
fn mapping(out: &mut String, object: &Map<String, Value>, indent: usize) {
    for (at, (key, value)) in object.iter().enumerate() {
        if at > 0 {
            pad(out, indent);
        }
        let start = out.len();
        string(out, key);
        if out.len() - start > MAX_IMPLICIT_KEY {
            out.insert_str(start, "? ");
            out.push('\n');
            pad(out, indent);
        }
        out.push(':');
        match value {
            Value::Object(fields) if !fields.is_empty() => {
                out.push('\n');
                pad(out, indent + 2);
                mapping(out, fields, indent + 2);
            }
            Value::Array(items) if !items.is_empty() => {
                out.push('\n');
                pad(out, indent);
                sequence(out, items, indent);
            }
            other => {
                out.push(' ');
                scalar(out, other, indent + 2);
            }
        }
    }
}

/// Prints the items of a list. The cursor is already indented for the first one.
fn sequence(out: &mut String, items: &[Value], indent: usize) {
    for (at, item) in items.iter().enumerate() {
        if at > 0 {
            pad(out, indent);
        }
        out.push_str("- ");
        match item {
            Value::Object(fields) if !fields.is_empty() => mapping(out, fields, indent + 2),
            Value::Array(items) if !items.is_empty() => sequence(out, items, indent + 2),
            other => scalar(out, other, indent + 2),
        }
    }
}

/// Prints a value without children and ends the line. Text of several lines becomes a block, so that a diff
/// shows single lines.
fn scalar(out: &mut String, value: &Value, indent: usize) {
    match value {
        Value::String(text) if fits_block(text) => {
            out.push_str(if text.ends_with('\n') { "|" } else { "|-" });
            for line in text.lines() {
                out.push('\n');
                pad(out, if line.is_empty() { 0 } else { indent });
                out.push_str(line);
            }
        }
        Value::String(text) => string(out, text),
        other => _ = write!(out, "{other}"),
    }
    out.push('\n');
}

/// Whether a text has several lines, and a literal block (`|` or `|-`) can hold it exactly.
fn fits_block(text: &str) -> bool {
    text.contains('\n')
        && !text.starts_with([' ', '\t', '\n'])
        && !text.ends_with("\n\n")
        && text.chars().all(|char| matches!(char, '\n' | '\t') || is_visible(char))
}

/// Prints a string on one line, in quotes if YAML would read it as something else.
fn string(out: &mut String, text: &str) {
    if is_plain(text) {
        return out.push_str(text);
    }
    out.push('"');
    for char in text.chars() {
        match char {
            '"' | '\\' => out.extend(['\\', char]),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            _ if is_visible(char) => out.push(char),
            _ => _ = write!(out, "\\u{:04x}", u32::from(char)),
        }
    }
    out.push('"');
}

/// Whether YAML reads this text as the same string without quotes.
fn is_plain(text: &str) -> bool {
    const SPECIAL_WORDS: [&str; 17] = [
        "", "~", "null", "true", "false", "yes", "no", "y", "n", "on", "off", ".inf", "-.inf", "+.inf",
        ".nan", "<<", "=",
    ];
    let starts_with_syntax = text.starts_with(|first| " ?:,[]{}#&*!|>'\"%@`".contains(first))
        || text == "-"
        || text.starts_with("- ")
        || text.starts_with("---")
        || text.starts_with("...");
    !starts_with_syntax
        && !SPECIAL_WORDS.iter().any(|word| word.eq_ignore_ascii_case(text))
        && !is_number_or_date(text)
        && !text.ends_with([' ', ':'])
        && !text.contains(": ")
        && !text.contains(" #")
        && text.chars().all(is_visible)
}

/// Whether YAML 1.1 or 1.2 could read the text as a number or a timestamp. Kubernetes quantities such as
/// `100Mi`, and IP addresses, are neither.
fn is_number_or_date(text: &str) -> bool {
    let digits = text.trim_start_matches(['+', '-']).replace(['_', ':'], "");
    let is_number = digits.starts_with(|first: char| first.is_ascii_digit() || first == '.')
        && (digits.parse::<f64>().is_ok() || ["0x", "0o", "0b"].iter().any(|base| digits.starts_with(base)));
    let is_date =
        text.split_once('-').is_some_and(|(year, _)| year.len() == 4 && year.parse::<u16>().is_ok());
    is_number || is_date
}

/// False for control characters, and for characters that break a line or change the direction of text.
fn is_visible(char: char) -> bool {
    !char.is_control()
        && !matches!(char, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
        && !matches!(char, '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn pad(out: &mut String, indent: usize) {
    out.extend(std::iter::repeat_n(' ', indent));
}
