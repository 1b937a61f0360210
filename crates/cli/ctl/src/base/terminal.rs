//! The size and the modes of the terminal.

use std::io;

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// The columns of the terminal; none if standard output is not a terminal.
pub(crate) fn width() -> Option<usize> {
    let columns = tcgetwinsize(tty::stdout()).map_or(0, |size| usize::from(size.ws_col));
    // A terminal that reports no size is assumed to have 80 columns.
    tty::stdout().is_terminal().then_some(if columns == 0 { 80 } else { columns })
}

/// A guard that turns off modes of the terminal at standard input, such as echo, and restores them when it is
/// dropped.
pub(crate) struct ModesOff(Option<Termios>);

impl ModesOff {
    pub(crate) fn new(modes: LocalModes) -> ModesOff {
        let stdin = io::stdin();
        let before = tcgetattr(&stdin).ok();
        if let Some(before) = &before {
            let mut changed = before.clone();
            changed.local_modes.remove(modes);
            let _ = tcsetattr(&stdin, OptionalActions::Now, &changed);
        }
        ModesOff(before)
    }
}

impl Drop for ModesOff {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
        }
    }
}

/// The columns that a text occupies on a terminal: two for a Chinese character, and none for a combining
/// accent.
pub(crate) fn columns(text: &str) -> usize {
    if text.is_ascii() {
        return text.len();
    }
    text.chars().map(|letter| unicode_width::UnicodeWidthChar::width(letter).unwrap_or(1)).sum()
}
