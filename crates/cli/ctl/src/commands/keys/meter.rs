//! The progress of a command that handles many keys.

use crate::base::human;

/// The number of keys between two updates. A command with fewer keys shows no progress.
const STEP: usize = 2_000;

/// A progress line at the bottom of standard error, if that is a terminal. The line is erased when this value
/// is dropped.
pub(super) struct Meter {
    /// The label at the start of the line, which says what the command is doing.
    phase: &'static str,
    /// The number of keys at the last update.
    shown: usize,
}

impl Meter {
    pub(super) fn new(phase: &'static str) -> Meter {
        Meter { phase, shown: 0 }
    }

    pub(super) fn show(&mut self, done: usize, total: Option<usize>) {
        if done < self.shown + STEP {
            return;
        }
        self.shown = done;
        if tty::stderr().is_screen() {
            let total = total.map(|total| format!(" of {}", human::number(total as i64))).unwrap_or_default();
            tty::stderr().progress(&format!("{}: {}{total} keys", self.phase, human::number(done as i64)));
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        if self.shown > 0 && tty::stderr().is_screen() {
            tty::stderr().progress("");
        }
    }
}
