//! Removes unfinished files, which can hold decrypted data, also when a signal ends the command.
//!
//! A separate thread waits for the signal, since the command may be blocked. Once a signal has arrived, that
//! thread holds the lock on the list of unfinished paths until the process exits. So the command can neither
//! exit before the removal is complete, nor rename a half-removed directory to its final name.

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fs, process, thread};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::{flag, low_level};

/// The unfinished paths, each with the function that cleans it up after a signal.
type List = Vec<(PathBuf, fn(&Path) -> io::Result<()>)>;

fn list() -> MutexGuard<'static, List> {
    static LIST: Mutex<List> = Mutex::new(Vec::new());
    LIST.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A file or directory that is removed when this guard is dropped, or when a signal arrives after a call of
/// [`on_signals`].
pub struct Unfinished {
    path: PathBuf,
    is_removed_on_drop: bool,
}

impl Unfinished {
    /// Guards a path that the caller has created.
    pub fn new(path: PathBuf) -> Unfinished {
        list().push((path.clone(), remove));
        Unfinished { path, is_removed_on_drop: true }
    }

    /// Guards a directory that the caller removes itself, so dropping the guard removes nothing. A signal
    /// does not remove the directory either, but calls the function `empty` to delete its contents. The
    /// directory that is left behind shows that the command was interrupted.
    pub fn contents(path: PathBuf, empty: fn(&Path) -> io::Result<()>) -> Unfinished {
        list().push((path.clone(), empty));
        Unfinished { path, is_removed_on_drop: false }
    }

    /// The guarded path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        let mut list = list();
        list.retain(|(path, _)| *path != self.path);
        if self.is_removed_on_drop {
            // The removal fails if the finished file was renamed, which is the normal case.
            let _ = remove(&self.path);
        }
    }
}

/// Runs `work` so that the cleanup after a signal cannot interrupt it: if the cleanup has begun, `work` never
/// runs. `work` must not create or drop an [`Unfinished`], which would deadlock.
pub fn uninterrupted<T>(work: impl FnOnce() -> T) -> T {
    let _list = list();
    work()
}

/// Installs handlers for SIGINT, SIGTERM and SIGHUP, which remove every [`Unfinished`] path and then
/// terminate the process.
///
/// # Errors
/// The process cannot get a thread or a file descriptor.
pub fn on_signals() -> io::Result<()> {
    static IS_INSTALLED: AtomicBool = AtomicBool::new(false);
    if IS_INSTALLED.swap(true, Ordering::SeqCst) {
        return Ok(());
    }
    let (mut receiver, sender) = UnixStream::pair()?;
    let last_signal = Arc::new(AtomicUsize::new(0));
    for signal in [SIGINT, SIGTERM, SIGHUP].into_iter().filter(|signal| !is_ignored(*signal)) {
        flag::register_usize(signal, Arc::clone(&last_signal), signal as usize)?;
        low_level::pipe::register(signal, sender.try_clone()?)?;
    }
    // This turns off the program's standard handlers for signals, which would exit before the cleanup.
    super::default_signals::suspend();
    let wait = move || {
        receiver.read_exact(&mut [0]).map(|()| clean_up_and_exit(last_signal.load(Ordering::SeqCst) as i32))
    };
    thread::Builder::new().name("cleanup".to_owned()).spawn(wait).map(drop)
}

/// Cleans up all unfinished paths, and terminates the process as `signal` would have.
fn clean_up_and_exit(signal: i32) {
    let list = list();
    // The command still runs, and can create a file during a removal, so each path is cleaned three times.
    for (path, clean) in list.iter().cycle().take(3 * list.len()) {
        let _ = clean(path);
    }
    // The first process of a container cannot kill itself with a signal, so it exits with the shell's code
    // for the signal.
    if process::id() != 1 {
        let _ = low_level::emulate_default_handler(signal);
    }
    low_level::exit(128 + signal)
}

/// Whether the parent process, such as `nohup`, has set a signal to be ignored. Without /proc, only SIGHUP is
/// assumed to be ignored.
fn is_ignored(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.map_or(signal == SIGHUP, |mask| mask & (1 << (signal - 1)) != 0)
}

fn remove(path: &Path) -> io::Result<()> {
    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}
