//! Parses files of variables as systemd's `EnvironmentFile=` does. Also corrects shell syntax that operators
//! type into such files, and that systemd would misread, such as `export` and trailing comments.

use std::collections::BTreeMap;
use std::ops::Range;

use settings::flags::{self, Flag, Kind};

/// Values by the name of their variable.
pub(crate) type Variables = BTreeMap<String, String>;

/// The value of a variable; empty if it has none.
pub(crate) fn value<'a>(variables: &'a Variables, name: &str) -> &'a str {
    variables.get(name).map_or("", String::as_str)
}

/// The flag that a variable sets.
pub(crate) fn flag_of(name: &str) -> Option<&'static Flag> {
    flags::find(&name.strip_prefix("ETCD_")?.to_ascii_lowercase().replace('_', "-"))
}

/// A line that is neither blank nor a comment, with the lines that continue it.
#[derive(Clone, Default)]
pub(crate) struct Assignment {
    /// The assignment's bytes in the file.
    pub span: Range<usize>,
    /// The number of the first line, counted from 1.
    pub line: usize,
    pub name: String,
    pub value: String,
    /// Whether the line begins with `export`, which makes systemd ignore it.
    pub is_exported: bool,
    /// The offset in `value` at which a shell would see the start of a comment.
    comment: Option<usize>,
    has_open_quote: bool,
}

impl Assignment {
    /// Whether the name is valid for a variable.
    fn has_name(&self) -> bool {
        self.name.starts_with(|c: char| !c.is_ascii_digit())
            && self.name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    }

    /// Reads the value at the start of `text` into `self`, and returns how many bytes of `text` it occupies.
    fn read_value(&mut self, text: &str) -> usize {
        // `is_bare` is set once the value has an unquoted character. From then on, systemd reads a quote as
        // an ordinary character. `kept` is the length of the value without unquoted blanks at its end.
        let mut chars = text.char_indices();
        let mut quote = None;
        let mut is_bare = false;
        let mut kept = 0;
        let end = loop {
            let Some((at, c)) = chars.next() else { break text.len() };
            match (quote, c) {
                (None, '\n' | '\r') => break at,
                (None, ' ' | '\t') => {
                    self.value.extend(is_bare.then_some(c));
                    continue;
                }
                (None, '\'' | '"') if !is_bare => quote = Some(c),
                (Some(open), _) if open == c => quote = None,
                (None | Some('"'), '\\') => match chars.next() {
                    None | Some((_, '\n')) => {}
                    Some((_, next)) if quote.is_none() || "\"\\`$".contains(next) => self.value.push(next),
                    Some((_, next)) => self.value.extend([c, next]),
                },
                (None, '#') if text[..at].ends_with([' ', '\t']) => {
                    self.comment.get_or_insert(kept);
                    self.value.push(c);
                }
                _ => self.value.push(c),
            }
            is_bare |= quote.is_none() && !"'\"".contains(c);
            kept = self.value.len();
        };
        self.value.truncate(kept);
        self.has_open_quote = quote.is_some();
        end
    }

    /// The value that the operator intended, without a trailing comment, and in a spelling that every release
    /// of Cairn accepts. No error message shows a secret.
    pub(crate) fn intended_value(&self) -> Result<String, String> {
        let name = &self.name;
        let flag = flag_of(&self.name);
        if !self.has_name() || self.value.contains('\0') {
            return Err("expected NAME=VALUE, or a comment that begins with #".to_owned());
        } else if self.has_open_quote {
            return Err(format!("the value of {name} lacks its closing quote"));
        }
        // Some flags, such as numbers, durations and log levels, never have a `#` in their value, so a `#`
        // must begin a comment. In other values, such as secrets and paths, a `#` could be meant literally.
        let never_contains_hash = |flag: &Flag| match flag.kind {
            Kind::Text | Kind::List | Kind::Set => {
                ["-limit", "-retention", "-schedule", "-history", "-level"]
                    .iter()
                    .any(|end| flag.name.ends_with(end))
            }
            _ => true,
        };
        let value = match self.comment {
            None => &self.value,
            Some(at) if flag.is_some_and(never_contains_hash) => &self.value[..at],
            Some(_) => {
                return Err(format!(
                    "systemd would read the # and the text after it as part of the value of {name}. Move the \
                     comment to its own line, or quote the whole value"
                ));
            }
        };
        match flag {
            Some(flag) if !value.is_empty() => {
                // This validates the value, and returns it in its canonical spelling.
                settings::config::spelled(flag, value).map_err(|why| format!("{name}: {why}"))
            }
            _ => Ok(value.to_owned()),
        }
    }
}

/// Parses all lines that are neither blank nor comments. A line without `=` yields an empty name.
pub(crate) fn assignments(text: &str) -> Vec<Assignment> {
    let mut found = Vec::new();
    let mut end = 0;
    while let Some(skipped) = text[end..].find(|c| !" \t\r\n".contains(c)) {
        let start = end + skipped;
        let row = text[start..].split(['\n', '\r']).next().unwrap_or_default();
        end = start + row.len();
        if row.starts_with(['#', ';']) {
            continue;
        }
        let mut one = Assignment { line: text[..start].matches('\n').count() + 1, ..Assignment::default() };
        if let Some((key, _)) = row.split_once('=') {
            let exported = key.strip_prefix("export").filter(|name| name.starts_with([' ', '\t']));
            (one.name, one.is_exported) =
                (exported.unwrap_or(key).trim_ascii().to_owned(), exported.is_some());
            end = start + key.len() + 1;
            end += one.read_value(&text[end..]);
        }
        found.push(Assignment { span: start..end, ..one });
    }
    found
}

/// The variables that systemd gives a service from this file.
pub(crate) fn variables(text: &str) -> Variables {
    let counted = assignments(text).into_iter().filter(|one| one.has_name() && !one.is_exported);
    counted.map(|one| (one.name, one.value)).collect()
}

/// Formats an assignment so that systemd and shells read the same value.
pub(crate) fn line(name: &str, value: &str) -> String {
    let escaped = value.chars().flat_map(|c| "\"\\`$".contains(c).then_some('\\').into_iter().chain([c]));
    match value.contains('\'') {
        true => format!("{name}=\"{}\"", String::from_iter(escaped)),
        false => format!("{name}={}", tty::shell::portable(value)),
    }
}

/// Rewrites a file so that systemd reads the intended values. An error has the line number and the reason.
pub(crate) fn corrected(text: &str) -> Result<String, (usize, String)> {
    let mut result = String::new();
    let mut end = 0;
    // If a comment ends with a backslash, systemd before version 254 reads the next line as part of the
    // comment. A space after the backslash prevents that.
    let correct_comments = |text: &str| text.replace("\\\n", "\\ \n");
    for one in assignments(text) {
        let intended_value = one.intended_value().map_err(|why| (one.line, why))?;
        result += &correct_comments(&text[end..one.span.start]);
        // A trailing comment moves to its own line above the assignment.
        result.extend(one.comment.map(|at| format!("{}\n", one.value[at..].trim_matches([' ', '\t', '\\']))));
        result += &line(&one.name, &intended_value);
        end = one.span.end;
    }
    Ok(result + &correct_comments(&text[end..]))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn values_are_read_as_by_systemd() {
        for (text, expected) in [
            (" A = b c \r\n", "b c"),
            ("A=1\nA=2\nexport A=3\n;A=4", "2"),
            ("A=b # c", "b # c"),
            ("A='b\n' \"c\" d", "b\ncd"),
            ("A=b'c'", "b'c'"),
            ("A=b\\\nc\\ ", "bc "),
            (r#"A="\$\n\"""#, r#"$\n""#),
        ] {
            assert_eq!(variables(text), [("A".to_owned(), expected.to_owned())].into(), "{text}");
        }
    }

    #[test]
    fn values_round_trip_and_correction_is_idempotent() {
        testkit::seeds::each(0..20_000, |seed| {
            let mut random = testkit::Random::new(seed);
            let pieces =
                ["A=", "export ", "ETCD_MAX_TXN_OPS=1", "'", "\"", "\\", "\n", "\r", " ", "#", "$", "é"];
            let text = String::from_iter((0..random.below(9)).map(|_| random.pick(&pieces)));
            assert_eq!(variables(&corrected(&line("A", &text)).unwrap())["A"], text);
            if let Ok(once) = corrected(&text) {
                let intended_value = assignments(&text)
                    .into_iter()
                    .map(|one| (one.name.clone(), one.intended_value().unwrap()));
                assert_eq!(variables(&once), intended_value.collect(), "{text:?}");
                assert_eq!(corrected(&once).unwrap(), once, "{text:?}");
            }
        });
    }
}
