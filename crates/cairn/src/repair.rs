//! The process's part of `--auto-repair`: a damaged member restarts its own process
//! ([`server::repair_after`]), and then requests a fresh copy of the data from its cluster.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::{LazyLock, Mutex, PoisonError};

use server::InitialCluster;

use crate::bootstrap::wait;
use crate::listeners::Ports;
use crate::logging;

/// The environment variable that tells a restarted process to read the contents of [`PIPES`] from its
/// standard input, as JSON.
const PIPES_ON_STDIN: &str = "CAIRN_PIPES_ON_STDIN";

/// The contents of pipes from which settings were read, as in `--cluster-secret-file=<(...)`. A pipe can be
/// read only once.
static PIPES: LazyLock<Mutex<BTreeMap<PathBuf, Vec<u8>>>> = LazyLock::new(|| {
    let inherited = std::env::var_os(PIPES_ON_STDIN).and_then(|_| serde_json::from_reader(io::stdin()).ok());
    Mutex::new(inherited.unwrap_or_default())
});

/// Reads a file with settings. If it is a pipe, its contents are kept for the process after a restart.
pub(crate) fn read_settings(path: &Path) -> io::Result<Vec<u8>> {
    let mut pipes = PIPES.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(contents) = pipes.get(path) {
        return Ok(contents.clone());
    }
    let contents = std::fs::read(path)?;
    if !path.is_file() {
        pipes.insert(path.to_owned(), contents.clone());
    }
    Ok(contents)
}

/// Requests the repair from the cluster, and moves the data aside if it is granted. Returns the cluster to
/// join, or `None` if the repair is blocked. The client ports are closed meanwhile, so that clients use other
/// members.
///
/// # Errors
/// The member was removed permanently, the data cannot be moved aside, or a signal has arrived.
pub(crate) fn rejoin(member: &server::Config, ports: Ports) -> Result<Option<InitialCluster>, String> {
    let mut listeners = ports.listeners;
    let peer = std::mem::take(&mut listeners.peer);
    // The metrics ports stay open for liveness probes.
    let _for_probes = std::mem::take(&mut listeners.metrics);
    drop(listeners);
    wait(server::rejoin(member, peer))?.map_err(|error| error.to_string())
}

/// Replaces this process with a new one that has the same arguments and the same PID. No damaged state in
/// memory survives, and no service manager has to restart the process.
pub(crate) fn restart_process() -> ExitCode {
    // Dropping a `Finish` flushes the log. That must be done here, since `exec` runs no destructors.
    drop(logging::Finish);
    let error = match restart_command() {
        Ok(mut command) => command.exec(),
        Err(error) => error,
    };
    tracing::error!(%error, "cannot restart the process; start Cairn again to continue the repair or the \
        replica promotion");
    ExitCode::FAILURE
}

/// The command that starts this program again, with the contents of [`PIPES`] on its standard input.
fn restart_command() -> io::Result<Command> {
    // This path leads to the running program even after an upgrade has replaced its executable file.
    const SELF: &str = "/proc/self/exe";
    let program = if Path::new(SELF).exists() { SELF.into() } else { std::env::current_exe()? };
    let mut arguments = std::env::args_os();
    let mut command = Command::new(program);
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    let pipes = PIPES.lock().unwrap_or_else(PoisonError::into_inner);
    if !pipes.is_empty() {
        // A socket keeps secrets off the disk and out of the environment. Nothing reads it yet, so a write
        // must not block.
        let (mut ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        ours.write_all(&serde_json::to_vec(&*pipes)?)?;
        command.stdin(OwnedFd::from(theirs)).env(PIPES_ON_STDIN, "1");
    }
    Ok(command)
}

/// Restores the name of a restarted process, by which `ps` and `pgrep` find it. Linux has named the process
/// `exe`, after `/proc/self/exe`.
pub(crate) fn restore_process_name() {
    let is_renamed = std::fs::read("/proc/self/comm").is_ok_and(|name| name == b"exe\n");
    let called = std::env::args_os().next().map(PathBuf::from).filter(|_| is_renamed);
    if let Some(name) = called.as_deref().and_then(Path::file_name) {
        // A failure is ignored, since nothing depends on the name.
        let _ = std::fs::write("/proc/self/comm", name.as_bytes());
    }
}
