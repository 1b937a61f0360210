//! Stops all servers when the driver gets a signal.
//!
//! A [`Server`](crate::process::Server) ends its processes and removes temporary data when dropped, but a
//! signal drops nothing. So running servers are also listed here, for the thread that waits for SIGINT and
//! SIGTERM.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::Result;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tokio::signal::unix::{SignalKind, signal};

static RUNNING: Mutex<Vec<(u32, Option<PathBuf>)>> = Mutex::new(Vec::new());

/// Adds a running child, and the directory to remove with it.
pub(crate) fn remember(pid: u32, removed: Option<&Path>) {
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner).push((pid, removed.map(Path::to_owned)));
}

/// Removes a child that its owner is about to end.
pub(crate) fn forget(pid: u32) {
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner).retain(|(other, _)| *other != pid);
}

/// Starts the thread that waits for a signal, and then ends all children and the driver.
///
/// # Errors
/// The signals cannot be caught.
pub(crate) fn watch() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        });
        // Held until the process exits, so that no child is started or ended meanwhile.
        let running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
        for (pid, removed) in running.iter() {
            if let Some(pid) = i32::try_from(*pid).ok().and_then(Pid::from_raw) {
                let _ = kill_process(pid, Signal::KILL);
                let _ = waitpid(Some(pid), WaitOptions::empty());
            }
            if let Some(directory) = removed {
                let _ = std::fs::remove_dir_all(directory);
            }
        }
        std::process::exit(130);
    });
    Ok(())
}
