//! Tables for people, and how keys, sizes and times are written in them.

use std::borrow::Cow;

use chrono::{DateTime, Local};
use go_compat::quote;
pub(crate) use tty::{one_line as name, printable};

use super::failure::{BAD_FEATURE, Failure};
use super::output::{Format, Output, Printer, line, table, text};
use super::terminal;

/// The spaces between columns.
const GAP: usize = 2;

/// The width below which a cell is not shortened.
const SHORTEST: usize = 24;

/// What is printed: columns for people, or a JSON document.
pub(crate) struct Sheet {
    /// The headings. Those of columns of text begin with a space, and their cells stand at the left.
    pub(crate) heads: Vec<&'static str>,
    pub(crate) rows: Vec<Vec<String>>,
}

impl Sheet {
    pub(crate) fn new(heads: &[&'static str]) -> Sheet {
        Sheet { heads: heads.to_vec(), rows: Vec::new() }
    }

    /// Columns that line up, without borders. A terminal gets them fitted to its width.
    pub(crate) fn plain(&self) -> String {
        terminal::width().map_or_else(
            || self.columns(&Vec::from_iter(0..self.heads.len()), usize::MAX),
            |width| self.fitted(width),
        )
    }

    /// Prints the result of [`Sheet::plain`], without holding all of it for a pipe.
    pub(crate) fn print(&self) -> Result<(), Failure> {
        if let Some(width) = terminal::width() {
            return text(&self.fitted(width));
        }
        let mut out = Printer::new();
        self.lines(&Vec::from_iter(0..self.heads.len()), usize::MAX, |line| out.text(line).end_line());
        out.flush()
    }

    /// Leaves out empty columns. What still does not fit continues in another table, with the first column again.
    pub(crate) fn fitted(&self, width: usize) -> String {
        let is_used = |at: &usize| self.rows.is_empty() || self.rows.iter().any(|row| !row[*at].is_empty());
        let used: Vec<usize> = (0..self.heads.len()).filter(is_used).collect();
        let mut tables: Vec<Vec<usize>> = vec![Vec::new()];
        for &at in &used {
            let table = tables.last_mut().expect("there is one from the start");
            let before: usize = table.iter().map(|at| self.width(*at) + GAP).sum();
            // The last column can be shortened.
            let needed = if Some(&at) == used.last() { self.width(at).min(SHORTEST) } else { self.width(at) };
            if before + needed <= width || table.len() < 2 {
                table.push(at);
            } else {
                tables.push(vec![used[0], at]);
            }
        }
        tables.iter().map(|table| self.columns(table, width)).collect::<Vec<_>>().join("\n")
    }

    fn width(&self, at: usize) -> usize {
        let cells = self.rows.iter().map(|row| terminal::columns(&row[at]));
        cells.max().unwrap_or(0).max(self.heads[at].trim_start().len())
    }

    /// A table of some columns. Cells of the last one lose their middle if the line would be wider than `most`.
    fn columns(&self, columns: &[usize], most: usize) -> String {
        let mut text = String::new();
        self.lines(columns, most, |line| text.extend([line, "\n"]));
        text
    }

    /// Visits the lines of [`Sheet::columns`].
    fn lines(&self, columns: &[usize], most: usize, mut visit: impl FnMut(&str)) {
        let heads: Vec<String> = self.heads.iter().map(|head| head.trim_start().to_uppercase()).collect();
        let mut widths: Vec<usize> = columns.iter().map(|at| self.width(*at)).collect();
        if let Some((last, before)) = widths.split_last_mut() {
            *last =
                most.saturating_sub(before.iter().map(|width| width + GAP).sum()).max(SHORTEST).min(*last);
        }
        let (mut line, spaces) = (String::new(), " ".repeat(widths.iter().max().unwrap_or(&0) + GAP));
        for row in std::iter::once(&heads).chain(&self.rows) {
            line.clear();
            // The spaces after a cell are added only if another one follows.
            let mut owed = 0;
            for (&at, &width) in columns.iter().zip(&widths) {
                let cell = shortened(&row[at], width);
                let padding = width - terminal::columns(&cell);
                let before = if self.heads[at].starts_with(' ') { 0 } else { padding };
                line.extend([&spaces[..owed], &spaces[..before], &cell]);
                owed = padding - before + GAP;
            }
            visit(line.trim_end());
        }
    }

    /// Prints the rows as the flag `--write-out` says; `json` is the document for machines.
    ///
    /// # Errors
    /// There is no such format here, or standard output is closed.
    pub(crate) fn show(&self, output: &Output, json: impl FnOnce() -> String) -> Result<(), Failure> {
        match output.format {
            Format::Simple => self.print(),
            Format::Table => {
                text(&table(&self.heads.iter().map(|head| head.trim_start()).collect::<Vec<_>>(), &self.rows))
            }
            Format::Json => line(&json()),
            Format::Fields | Format::Protobuf => Err(unsupported()),
        }
    }
}

/// Replaces the middle of a text by `…`, so that it occupies at most `width` columns.
pub(crate) fn shortened(text: &str, width: usize) -> Cow<'_, str> {
    if terminal::columns(text) <= width {
        return text.into();
    }
    // The bytes of the first letters that fit into `most` columns.
    let fitting = |letters: &mut dyn Iterator<Item = char>, most: usize| -> usize {
        let mut used = 0;
        let fits = |letter: &char| {
            used += terminal::columns(letter.encode_utf8(&mut [0; 4]));
            used <= most
        };
        letters.take_while(fits).map(char::len_utf8).sum()
    };
    let (start, end) =
        (fitting(&mut text.chars(), (width - 1) / 2), fitting(&mut text.chars().rev(), width / 2));
    format!("{}…{}", &text[..start], &text[text.len() - end..]).into()
}

/// Whether a command that prints no table is to print JSON.
pub(crate) fn is_json(output: &Output, command: &str) -> Result<bool, Failure> {
    match output.format {
        Format::Simple => Ok(false),
        Format::Json => Ok(true),
        _ => Err(Failure::new(BAD_FEATURE, format!("{command} supports only --write-out=simple or json"))),
    }
}

/// A stored value for people: a Kubernetes object as YAML, anything else without control characters.
pub fn readable(value: &[u8], show_secrets: bool) -> String {
    match kubernetes::render(value, kubernetes::Show { secrets: show_secrets, managed_fields: false }) {
        Some(object) => object.yaml.trim_end_matches('\n').to_owned(),
        None => printable(value),
    }
}

/// The error for formats that only etcdctl's commands have.
pub(crate) fn unsupported() -> Failure {
    Failure::new(BAD_FEATURE, "this command supports only --write-out=simple, table or json")
}

/// A key as it is, or quoted if it would not look like itself.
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

/// Adds the result of [`key`].
pub(crate) fn print_key<'a>(key: &[u8], out: &'a mut Printer) -> &'a mut Printer {
    if is_plain(key) { out.bytes(key) } else { out.text(&self::key(key)) }
}

/// Whether a key is ASCII that needs no quotes, as nearly all are.
fn is_plain(key: &[u8]) -> bool {
    !key.is_empty() && key.iter().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\'))
}

/// Bytes, for people.
pub(crate) fn size(bytes: i64) -> String {
    api::binary_size(u64::try_from(bytes).unwrap_or(0))
}

/// A number with a comma between thousands.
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

/// Seconds since 1970 in the machine's time zone; a dash for 0.
pub(crate) fn time(seconds: i64) -> String {
    match DateTime::from_timestamp(seconds, 0) {
        Some(time) if seconds > 0 => time.with_timezone(&Local).format("%Y-%m-%d %H:%M:%S").to_string(),
        _ => "-".to_owned(),
    }
}

/// A number of things, in the right form.
pub(crate) fn count(number: usize, one: &str, many: &str) -> String {
    format!(
        "{} {}",
        self::number(i64::try_from(number).unwrap_or(i64::MAX)),
        if number == 1 { one } else { many }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_fits_the_terminal() {
        let row = |cells: [&str; 4]| cells.map(str::to_owned).to_vec();
        let key = "/registry/pods/kube-system/coredns-5d78c9869d-abcde";
        let rows = vec![row(["m1", "", "a wide cell", key]), row(["m2", "", "b", "/short"])];
        let sheet = Sheet { rows, ..Sheet::new(&[" member", "empty", "wide", " name"]) };
        let one = "MEMBER         WIDE  NAME\nm1      a wide cell  /registry/p…c9869d-abcde\nm2                b  /short\n";
        assert_eq!(sheet.fitted(45), one);
        for width in 32..100 {
            let text = sheet.fitted(width);
            assert!(text.lines().all(|line| line.chars().count() <= width), "{width}: {text}");
            assert!(
                text.contains("a wide cell") && text.contains("/short") && !text.contains("EMPTY"),
                "{text}"
            );
        }
    }

    #[test]
    fn wide_characters_count_as_two_columns() {
        let rows = vec![vec!["长".repeat(3), "长".repeat(60)], vec!["a".to_owned(), "b".to_owned()]];
        let sheet = Sheet { rows, ..Sheet::new(&[" one", " two"]) };
        for width in 32..100 {
            let text = sheet.fitted(width);
            assert!(text.lines().all(|line| line.chars().count() + line.matches('长').count() <= width));
            assert!(text.ends_with("\na       b\n"), "{text}");
        }
    }

    #[test]
    fn a_cell_can_have_any_width() {
        let wide = "a".repeat(70_000);
        let sheet = Sheet { rows: vec![vec![wide.clone(); 2]], ..Sheet::new(&["right", " left"]) };
        assert!(sheet.columns(&[0, 1], usize::MAX).ends_with(&format!("RIGHT  LEFT\n{wide}  {wide}\n")));
        assert!(table(&sheet.heads, &sheet.rows).lines().all(|line| line.chars().count() == 140_007));
    }

    #[test]
    fn odd_keys_are_quoted_and_columns_line_up() {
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
        let rows = vec![
            vec!["1".into(), "long name".into(), "x".into()],
            vec!["20,000".into(), "b".into(), String::new()],
        ];
        let sheet = Sheet { rows, ..Sheet::new(&["keys", " name", " why"]) };
        assert_eq!(sheet.fitted(80), "  KEYS  NAME       WHY\n     1  long name  x\n20,000  b\n");
    }
}
