//! Tables of Cairn's own commands: aligned columns without borders, fitted to the terminal.

use super::failure::{BAD_FEATURE, Failure};
use super::human::shortened;
use super::output::{self, Format, Output, Printer, line, text};
use super::terminal;

/// The spaces between columns.
const GAP: usize = 2;

/// The width below which a cell is not shortened.
const MIN_CELL_WIDTH: usize = 24;

/// A table of human-readable cells.
pub(crate) struct Table {
    /// The column headings. A heading that begins with a space marks a left-aligned column; all other columns
    /// are right-aligned.
    pub(crate) heads: Vec<&'static str>,
    pub(crate) rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(heads: &[&'static str]) -> Table {
        Table { heads: heads.to_vec(), rows: Vec::new() }
    }

    /// Formats the table as aligned columns without borders. For a terminal, the columns are fitted to its
    /// width.
    pub(crate) fn plain(&self) -> String {
        terminal::width().map_or_else(
            || self.columns(&Vec::from_iter(0..self.heads.len()), usize::MAX),
            |width| self.fitted(width),
        )
    }

    /// Prints the text of [`Table::plain`]. For a pipe it is streamed line by line, so that it is never in
    /// memory as a whole.
    pub(crate) fn print(&self) -> Result<(), Failure> {
        if let Some(width) = terminal::width() {
            return text(&self.fitted(width));
        }
        let mut out = Printer::new();
        self.lines(&Vec::from_iter(0..self.heads.len()), usize::MAX, |line| out.text(line).end_line());
        out.flush()
    }

    /// Formats the table for a terminal that is `width` characters wide. Empty columns are left out. Columns
    /// that still do not fit continue in another table, which repeats the first column.
    pub(crate) fn fitted(&self, width: usize) -> String {
        let is_used = |at: &usize| self.rows.is_empty() || self.rows.iter().any(|row| !row[*at].is_empty());
        let used: Vec<usize> = (0..self.heads.len()).filter(is_used).collect();
        let mut tables: Vec<Vec<usize>> = vec![Vec::new()];
        for &at in &used {
            let table = tables.last_mut().expect("there is one from the start");
            let filled_width: usize = table.iter().map(|at| self.width(*at) + GAP).sum();
            // The last column can be shortened.
            let needed =
                if Some(&at) == used.last() { self.width(at).min(MIN_CELL_WIDTH) } else { self.width(at) };
            if filled_width + needed <= width || table.len() < 2 {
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

    /// Formats the columns with these indexes. If a line would be wider than `max_width`, the middle of its
    /// last cell is cut out.
    fn columns(&self, columns: &[usize], max_width: usize) -> String {
        let mut text = String::new();
        self.lines(columns, max_width, |line| text.extend([line, "\n"]));
        text
    }

    /// Visits the lines of [`Table::columns`].
    fn lines(&self, columns: &[usize], max_width: usize, mut visit: impl FnMut(&str)) {
        let heads: Vec<String> = self.heads.iter().map(|head| head.trim_start().to_uppercase()).collect();
        let mut widths: Vec<usize> = columns.iter().map(|at| self.width(*at)).collect();
        if let Some((last, before)) = widths.split_last_mut() {
            *last = max_width
                .saturating_sub(before.iter().map(|width| width + GAP).sum())
                .max(MIN_CELL_WIDTH)
                .min(*last);
        }
        let mut line = String::new();
        let spaces = " ".repeat(widths.iter().max().unwrap_or(&0) + GAP);
        for row in std::iter::once(&heads).chain(&self.rows) {
            line.clear();
            // The spaces after a cell are added only if another cell follows.
            let mut pending_spaces = 0;
            for (&at, &width) in columns.iter().zip(&widths) {
                let cell = shortened(&row[at], width);
                let padding = width - terminal::columns(&cell);
                let left_padding = if self.heads[at].starts_with(' ') { 0 } else { padding };
                line.extend([&spaces[..pending_spaces], &spaces[..left_padding], &cell]);
                pending_spaces = padding - left_padding + GAP;
            }
            visit(line.trim_end());
        }
    }

    /// Prints the table in the format of `--write-out`. For `--write-out=json`, it prints the result of the
    /// closure `json` instead.
    ///
    /// # Errors
    /// The format is not supported, or standard output is closed.
    pub(crate) fn show(&self, output: &Output, json: impl FnOnce() -> String) -> Result<(), Failure> {
        match output.format {
            Format::Simple => self.print(),
            Format::Table => {
                let heads: Vec<&str> = self.heads.iter().map(|head| head.trim_start()).collect();
                text(&output::table(&heads, &self.rows))
            }
            Format::Json => line(&json()),
            Format::Fields | Format::Protobuf => Err(Table::unsupported_format()),
        }
    }

    /// The error for the formats `fields` and `protobuf`, which only etcdctl's commands support.
    pub(crate) fn unsupported_format() -> Failure {
        Failure::new(BAD_FEATURE, "this command supports only --write-out=simple, table or json")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_fits_the_terminal() {
        let row = |cells: [&str; 4]| cells.map(str::to_owned).to_vec();
        let key = "/registry/pods/kube-system/coredns-5d78c9869d-abcde";
        let rows = vec![row(["m1", "", "a wide cell", key]), row(["m2", "", "b", "/short"])];
        let table = Table { rows, ..Table::new(&[" member", "empty", "wide", " name"]) };
        let one = "MEMBER         WIDE  NAME\nm1      a wide cell  /registry/p…c9869d-abcde\nm2                b  /short\n";
        assert_eq!(table.fitted(45), one);
        for width in 32..100 {
            let text = table.fitted(width);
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
        let table = Table { rows, ..Table::new(&[" one", " two"]) };
        for width in 32..100 {
            let text = table.fitted(width);
            assert!(text.lines().all(|line| line.chars().count() + line.matches('长').count() <= width));
            assert!(text.ends_with("\na       b\n"), "{text}");
        }
    }

    #[test]
    fn a_cell_can_have_any_width() {
        let wide = "a".repeat(70_000);
        let table = Table { rows: vec![vec![wide.clone(); 2]], ..Table::new(&["right", " left"]) };
        assert!(table.columns(&[0, 1], usize::MAX).ends_with(&format!("RIGHT  LEFT\n{wide}  {wide}\n")));
        assert!(output::table(&table.heads, &table.rows).lines().all(|line| line.chars().count() == 140_007));
    }

    #[test]
    fn columns_are_aligned_left_or_right() {
        let rows = vec![
            vec!["1".into(), "long name".into(), "x".into()],
            vec!["20,000".into(), "b".into(), String::new()],
        ];
        let table = Table { rows, ..Table::new(&["keys", " name", " why"]) };
        assert_eq!(table.fitted(80), "  KEYS  NAME       WHY\n     1  long name  x\n20,000  b\n");
    }
}
