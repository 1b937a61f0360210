//! Shows the progress of a command on a terminal.

pub(super) use ctl::progress::Line;

use crate::offline::{Phase, Progress};

/// Calls `work` and shows its progress meanwhile. The line is erased at the end.
pub(super) fn show_progress<T>(work: impl FnOnce(Progress<'_>) -> T) -> T {
    let mut line = Line::new();
    work(&mut |phase, done, total| {
        let phase = match phase {
            Phase::Checking => "checking",
            Phase::Reading => "reading",
            Phase::Opening => "opening",
        };
        line.draw(phase, done, total);
    })
}
