//! Removes the characters that editors, shells and tools leave around settings: a byte-order mark before the
//! first variable of a file, a carriage return or spaces at the end of a line, and quotes that no shell has
//! removed.
//!
//! A value is left unchanged if it is the path of an existing file or directory, stray characters included.
//! An earlier start may have created that path, and the member must still find it.

use std::path::Path;

use super::load::System;
use crate::note::{Level, Note};

/// Cleans the `ETCD_*` variables, with a warning for each change.
pub(super) fn environment(
    env: &[(String, String)],
    system: &System,
    notes: &mut Vec<Note>,
) -> Vec<(String, String)> {
    let clean = |(name, value): &(String, String)| {
        let plain = name.trim_start_matches('\u{feff}');
        if !plain.starts_with("ETCD_") {
            return (name.clone(), value.clone());
        }
        if plain != name {
            notes.push(
                Note::new(
                    Level::Warn,
                    "ignoring a byte-order mark before the name of an environment variable; save its file \
                     without the mark",
                )
                .text("variable-name", plain),
            );
        }
        // A password may begin or end with a space.
        let trims_blanks = !plain.contains("PASSWORD");
        let value =
            cleaned(value, trims_blanks, system, |warning| notes.push(warning.text("variable-name", plain)));
        (plain.to_owned(), value)
    };
    env.iter().map(clean).collect()
}

/// Cleans a command line, which begins with the program's name.
pub(super) fn arguments(args: &[String], system: &System, notes: &mut Vec<Note>) -> Vec<String> {
    let clean = |(at, arg): (usize, &String)| {
        let (name, value) = match arg.split_once('=') {
            Some((name, value)) if name.starts_with('-') => (Some(name), value),
            _ => (None, arg.as_str()),
        };
        // Spaces are kept on the command line, since a shell passes them only if they were quoted on purpose.
        let value = cleaned(value, false, system, |warning| {
            notes.push(match name {
                Some(name) => warning.text("flag", name),
                None => warning.with("argument", at),
            });
        });
        name.map_or(value.clone(), |name| format!("{name}={value}"))
    };
    args.iter().enumerate().map(clean).collect()
}

/// Cleans one value, and calls `warn` for each kind of change.
fn cleaned(value: &str, trims_blanks: bool, system: &System, mut warn: impl FnMut(Note)) -> String {
    let line = value.trim_end_matches('\r');
    let whole = if trims_blanks { line.trim() } else { line };
    let unquoted = ['"', '\''].iter().find_map(|quote| {
        let inner = whole.strip_prefix(*quote)?.strip_suffix(*quote)?;
        // A list such as `"a","b"` also begins and ends with a quote, but is not one quoted value.
        (!inner.contains(*quote)).then_some(inner)
    });
    let clean = unquoted.unwrap_or(whole);
    if clean == value || (system.exists)(Path::new(value)) {
        return value.to_owned();
    }
    if whole != line {
        warn(Note::new(Level::Warn, "ignoring spaces around the value of a setting; remove them"));
    }
    if line != value {
        let message =
            "ignoring a carriage return at the end of a setting; save its file with Unix line endings";
        warn(Note::new(Level::Warn, message));
    }
    if unquoted.is_some() {
        warn(Note::new(Level::Warn, "ignoring literal quotes around the value of a setting; remove them"));
    }
    clean.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYSTEM: System = System { exists: &|path| path == Path::new("old\r"), ..System::EMPTY };

    /// A file of Windows, as `docker run --env-file` hands it over.
    #[test]
    fn marks_line_endings_and_quotes_are_removed_from_variables() {
        let cases = [
            (("ETCD_DATA_DIR", "x\r"), ("ETCD_DATA_DIR", "x"), 1),
            (("ETCD_DATA_DIR", " x \t"), ("ETCD_DATA_DIR", "x"), 1),
            (("ETCD_DATA_DIR", "\"x \" \r"), ("ETCD_DATA_DIR", "x "), 3),
            (("ETCD_DISCOVERY_PASSWORD", "x "), ("ETCD_DISCOVERY_PASSWORD", "x "), 0),
            (("ETCD_DATA_DIR", "old\r"), ("ETCD_DATA_DIR", "old\r"), 0),
            (("ETCD_NAME", "\"a b\"\r"), ("ETCD_NAME", "a b"), 2),
            (("ETCD_NAME", "'a','b'"), ("ETCD_NAME", "'a','b'"), 0),
            (("ETCD_NAME", "\""), ("ETCD_NAME", "\""), 0),
            (("\u{feff}ETCD_NAME", "a"), ("ETCD_NAME", "a"), 1),
            (("OTHER", "x\r"), ("OTHER", "x\r"), 0),
        ];
        for ((name, value), (clean, expected), warnings) in cases {
            let mut notes = Vec::new();
            let env = environment(&[(name.to_owned(), value.to_owned())], &SYSTEM, &mut notes);
            assert_eq!(env, [(clean.to_owned(), expected.to_owned())]);
            assert_eq!(notes.len(), warnings, "{name}={value:?}");
        }
    }

    /// A script of Windows ends each line with a carriage return, which the shell takes for a part of the
    /// last word.
    #[test]
    fn line_endings_and_quotes_are_removed_from_arguments() {
        let line = ["cairn", "--name", "a\r", "--data-dir=\"x\"", "--wal-dir=old\r", "--pre-vote\r"];
        let mut notes = Vec::new();
        let clean = arguments(&line.map(str::to_owned), &SYSTEM, &mut notes);
        assert_eq!(clean, ["cairn", "--name", "a", "--data-dir=x", "--wal-dir=old\r", "--pre-vote"]);
        assert_eq!(notes.len(), 3);
    }
}
