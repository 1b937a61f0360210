//! Standard output and standard error.

use std::ffi::OsStr;
use std::io::{self, IsTerminal as _, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use crate::printable;

/// Whether [`pass_bytes`] has turned escaping off for new streams.
static PASSES_BYTES: AtomicBool = AtomicBool::new(false);

/// Turns escaping off for all streams that this process opens from now on. They then write bytes unchanged
/// even to a terminal, as etcd's programs do.
pub fn pass_bytes() {
    PASSES_BYTES.store(true, Relaxed);
}

/// Standard output.
pub fn stdout() -> Stream<io::Stdout> {
    Stream::new(io::stdout())
}

/// Standard error.
pub fn stderr() -> Stream<io::Stderr> {
    Stream::new(io::stderr())
}

/// A stream that escapes what it writes to a terminal. Pipes and files get the bytes.
///
/// Each write is escaped by itself, so a character that is split over two writes appears as escaped bytes.
#[derive(Debug)]
pub struct Stream<T> {
    to: T,
    is_terminal: bool,
    /// Whether control characters and invalid UTF-8 are escaped.
    escapes: bool,
}

impl<T: Write + AsFd> Stream<T> {
    fn new(to: T) -> Self {
        let is_terminal = to.as_fd().is_terminal();
        Stream { to, is_terminal, escapes: is_terminal && !PASSES_BYTES.load(Relaxed) }
    }

    /// Whether the stream is a terminal.
    pub fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Whether the stream is a terminal that supports escape sequences.
    pub fn is_screen(&self) -> bool {
        self.is_terminal && supports_escapes(std::env::var_os("TERM").as_deref())
    }

    /// Whether the stream supports colours, and the user has not turned them off.
    pub fn has_colours(&self) -> bool {
        self.is_screen() && std::env::var_os("NO_COLOR").is_none()
    }

    /// Turns escaping off. Use it only for text whose parts have all been escaped already, by [`printable`]
    /// or by [`painted`](crate::painted), which also adds a colour.
    #[must_use]
    pub fn unescaped(self) -> Self {
        Stream { escapes: false, ..self }
    }

    /// Prints a message after `Error:`, which is red if the stream has colours. Errors are ignored.
    pub fn error(&mut self, message: &str) {
        let label = if self.has_colours() { crate::painted("31", "Error:") } else { "Error:".to_owned() };
        let message = if self.escapes { printable(message.as_bytes()) } else { message.to_owned() };
        let _ = self.write_raw(&format!("{label} {message}\n"));
    }

    /// Replaces the last line of a terminal. An empty text erases the line. Errors are ignored, and a pipe
    /// gets nothing.
    pub fn progress(&mut self, text: &str) {
        if self.is_terminal {
            let erase = if self.is_screen() { "\x1b[K" } else { "" };
            let _ = self.write_raw(&format!("\r{erase}{}", printable(text.as_bytes())));
        }
    }

    /// Clears the screen.
    ///
    /// # Errors
    /// The stream is closed.
    pub fn clear(&mut self) -> io::Result<()> {
        self.write_raw("\x1b[2J")
    }

    /// Replaces the screen's contents without flicker: moves the cursor home, overwrites each line, and
    /// erases whatever is left.
    ///
    /// # Errors
    /// The stream is closed.
    pub fn redraw(&mut self, page: &str) -> io::Result<()> {
        self.write_raw(&format!("\x1b[H{}\x1b[J", printable(page.as_bytes()).replace('\n', "\x1b[K\n")))
    }

    /// Writes text without escaping it, and flushes.
    fn write_raw(&mut self, text: &str) -> io::Result<()> {
        self.to.write_all(text.as_bytes()).and_then(|()| self.to.flush())
    }
}

impl<T: Write> Write for Stream<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.escapes {
            true => self.to.write_all(printable(bytes).as_bytes()).map(|()| bytes.len()),
            false => self.to.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

impl<T: AsFd> AsFd for Stream<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.to.as_fd()
    }
}

/// Whether a terminal with this `TERM` supports escape sequences. Editors and build tools set it to `dumb`.
fn supports_escapes(term: Option<&OsStr>) -> bool {
    term.is_some_and(|term| !term.is_empty() && term != "dumb")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_need_a_terminal_with_escape_sequences() {
        assert!(supports_escapes(Some(OsStr::new("xterm-256color"))));
        for term in [None, Some(""), Some("dumb")] {
            assert!(!supports_escapes(term.map(OsStr::new)), "{term:?}");
        }
    }
}
