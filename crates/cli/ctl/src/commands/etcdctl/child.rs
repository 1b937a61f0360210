//! Errors of the programs that `lock` and `watch` run.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use go_compat::{quote, system_words};

/// Go's message for a program that failed.
pub(crate) fn exit_message(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, signal) => format!("signal: {}", signal.unwrap_or_default()),
    }
}

/// Go's message for a program that cannot be started.
pub(crate) fn spawn_error(program: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound if !program.contains('/') => {
            format!("exec: {}: executable file not found in $PATH", quote(program.as_bytes()))
        }
        _ => format!("fork/exec {program}: {}", system_words(error)),
    }
}
