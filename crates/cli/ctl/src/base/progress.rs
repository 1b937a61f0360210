//! The progress of a command that reads files, on a terminal.

use std::time::{Duration, Instant};

use api::human_size;

/// The shortest interval between two redraws of the line within one phase.
const REDRAW: Duration = Duration::from_millis(100);

/// A progress line at the bottom of standard error, if that is a terminal. The line is erased when this value
/// is dropped.
pub struct Line {
    /// When the line was last drawn.
    drawn_at: Option<Instant>,
    /// Whether standard error is a terminal. Otherwise the line is never drawn.
    is_shown: bool,
}

impl Line {
    /// A line that is not drawn yet.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Line {
        Line { drawn_at: None, is_shown: tty::stderr().is_screen() }
    }

    /// Shows that `done` of the `total` bytes of a phase are processed.
    pub fn draw(&mut self, phase: &str, done: u64, total: u64) {
        if !self.is_shown {
            return;
        }
        let is_redraw_due = self.drawn_at.is_none_or(|drawn_at| drawn_at.elapsed() >= REDRAW);
        // The start of a phase is always drawn.
        if is_redraw_due || done == 0 {
            self.drawn_at = Some(Instant::now());
            tty::stderr().progress(&text(phase, done, total));
        }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        if self.drawn_at.is_some() {
            tty::stderr().progress("");
        }
    }
}

fn text(phase: &str, done: u64, total: u64) -> String {
    let percent = done.saturating_mul(100).checked_div(total).unwrap_or(100);
    format!("{phase}: {} of {} ({percent} %)", human_size(done), human_size(total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_has_phase_bytes_and_percentage() {
        assert_eq!(text("reading", 500_000, 2_000_000), "reading: 500 kB of 2.0 MB (25 %)");
        assert_eq!(text("opening", 0, 0), "opening: 0 B of 0 B (100 %)");
    }
}
