//! Starts the test's servers so that they cannot outlive `cairn check linearizability`.
//!
//! For each server, the command runs its own binary with a hidden flag. That child process asks the kernel to
//! kill it when its parent dies, which works even if the parent is killed by SIGKILL. The child then replaces
//! itself with the server by `exec`. This needs neither unsafe code nor another program.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use go_compat::flags::Flags;
use process_harness::{Launch, Process, Signal};
use rustix::process::{Pid, kill_process_group};

/// The hidden flag that marks the child process. Its value is the process ID of the parent command.
pub(crate) const FLAG: &str = "server-of";

/// Changes `launch` so that the server is started through [`become_server`].
pub(crate) fn wrap(launch: Launch) -> Result<Launch> {
    let cairn_binary = std::env::current_exe().context("cannot find the path of the cairn binary")?;
    let flag = format!("--{FLAG}={}", std::process::id());
    // `through` puts this program and these arguments before the server's command line.
    Ok(launch.through(&cairn_binary.to_string_lossy(), &["check", "linearizability", &flag, "--"]))
}

/// If the hidden flag is given, replaces this process with the server whose program and arguments are in
/// `command_line`. Otherwise returns without effect.
///
/// # Errors
/// Fails if the server cannot be executed, or if the parent command has already exited.
pub fn become_server(flags: &Flags, command_line: &[String]) -> Result<()> {
    let Some((program, arguments)) = command_line.split_first().filter(|_| flags.is_given(FLAG)) else {
        return Ok(());
    };
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    ensure!(
        u64::from(std::os::unix::process::parent_id()) == flags.uint(FLAG),
        "the test has already exited, so its server is not started"
    );
    // The server gets its own process group, so that it does not receive the terminal's Ctrl-C. Otherwise
    // Ctrl-C would make the server exit, which the test would report as a crash.
    let error = command(program.as_ref()).args(arguments).process_group(0).exec();
    Err(error).with_context(|| format!("cannot run {program}"))
}

/// Sends a signal to a server and its children, since `--server` may name a script that does not `exec`.
pub(crate) fn signal(process: &Process, signal: Signal) -> Result<()> {
    let group = Pid::from_raw(process.id().cast_signed()).context("a process has an ID")?;
    // A server that has only just been started has no process group yet, so it is also signalled directly.
    let _ = kill_process_group(group, signal);
    process.signal(signal)
}

/// Builds the command for a test server. It omits the environment variables that configure the user's real
/// server, such as its data directory or its backups.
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
