//! The step between the command and each of its servers.
//!
//! The command starts itself with a hidden flag, and that process becomes the server. In between it asks the kernel to
//! kill it when the command dies, even by SIGKILL. This needs neither unsafe code nor another program.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use go_compat::flags::Flags;
use process_harness::{Launch, Process, Signal};
use rustix::process::{Pid, kill_process_group};

/// Its value is the process ID of the command.
pub(crate) const FLAG: &str = "server-of";

pub(crate) fn wrap(launch: Launch) -> Result<Launch> {
    let own = std::env::current_exe().context("cannot find the path of the cairn binary")?;
    let flag = format!("--{FLAG}={}", std::process::id());
    Ok(launch.through(&own.to_string_lossy(), &["check", "linearizability", &flag, "--"]))
}

/// Replaces this process by the server in `line` if a run has started it for that, and otherwise returns.
///
/// # Errors
/// The server cannot be executed, or the run is over.
pub fn become_server(flags: &Flags, line: &[String]) -> Result<()> {
    let Some((program, arguments)) = line.split_first().filter(|_| flags.is_given(FLAG)) else {
        return Ok(());
    };
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    ensure!(
        u64::from(std::os::unix::process::parent_id()) == flags.uint(FLAG),
        "the test has already exited, so its server is not started"
    );
    // In a group of its own, it does not receive the terminal's Ctrl-C, which would look like a crash.
    let error = command(program.as_ref()).args(arguments).process_group(0).exec();
    Err(error).with_context(|| format!("cannot run {program}"))
}

/// Sends a signal to a server and its children, since `--server` may name a script that does not `exec`.
pub(crate) fn signal(process: &Process, signal: Signal) -> Result<()> {
    let group = Pid::from_raw(process.id().cast_signed()).context("a process has an ID")?;
    // A server that has only just been started has no group yet.
    let _ = kill_process_group(group, signal);
    process.signal(signal)
}

/// A server without the variables that configure the user's real one, such as its data directory or its backups.
pub(crate) fn command(program: &std::path::Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let is_setting = ["ETCD_", "CAIRN_", "NOTIFY_SOCKET"]
            .iter()
            .any(|start| name.to_string_lossy().starts_with(start));
        if is_setting && name != "ETCD_UNSUPPORTED_ARCH" {
            command.env_remove(name);
        }
    }
    command
}
