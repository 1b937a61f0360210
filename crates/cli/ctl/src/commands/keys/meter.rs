//! The progress of a command that handles many keys.

use crate::base::sheet;

/// The keys between two updates. Fewer keys show no progress.
const STEP: usize = 2_000;

/// The last line of standard error, if that is a terminal. It is erased at the end.
pub(super) struct Meter {
    phase: &'static str,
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
            let total = total.map(|total| format!(" of {}", sheet::number(total as i64))).unwrap_or_default();
            tty::stderr().progress(&format!("{}: {}{total} keys", self.phase, sheet::number(done as i64)));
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
