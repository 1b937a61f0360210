//! The end of the programs that `lock` and `watch` run.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use go::{quote, system_words};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;

/// The time that a program has to end after SIGTERM.
const GRACE: Duration = Duration::from_secs(5);

/// Stops a program with SIGTERM, and kills it if that does not end it.
pub(crate) async fn terminate(mut child: Child) {
    // Both signals can fail only for a program that has ended, or that runs as another user.
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        let _ = kill_process(pid, Signal::TERM);
    }
    if tokio::time::timeout(GRACE, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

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
