//! Standard output, for what is printed and then done.

use std::io::{ErrorKind, Write};
use std::process::ExitCode;

/// Prints a text and returns the exit code, which tells whether all of it was written: the disk may be full.
pub(crate) fn print(text: &str) -> ExitCode {
    let mut stdout = tty::stdout();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        // The reader has seen enough, as in `cairn man | head`.
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            eprintln!("Error: write standard output: {}", go_compat::system_words(&error));
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}
