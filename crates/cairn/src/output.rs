//! Prints the final result of a command to standard output.

use std::io::{ErrorKind, Write};
use std::process::ExitCode;

/// Prints a text, and returns a failing exit code if it could not be written, as on a full disk.
pub(crate) fn print(text: &str) -> ExitCode {
    let mut stdout = tty::stdout();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        // A broken pipe is no error: the reader has exited early, as in `cairn man | head`.
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            eprintln!("Error: write standard output: {}", go_compat::system_words(&error));
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}
