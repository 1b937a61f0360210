//! Processes that end with the one that started them.
//!
//! The owner of a [`Process`] kills it when dropped, also while a test panics. A test process that is killed itself
//! cannot, and would leave its servers running. So on Linux `setpriv` has the kernel kill each server when its parent
//! ends. The kernel means the parent's *thread*, and a runtime ends threads, so one thread that lives as long as the
//! process starts all servers.

use std::ffi::OsString;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::TIMEOUT;

/// A process to be started, with empty standard input and discarded standard output.
#[derive(Debug)]
pub struct Start {
    /// The executable.
    pub program: PathBuf,
    /// Its command line.
    pub arguments: Vec<String>,
    /// Variables beside those of this process.
    pub environment: Vec<(String, String)>,
    /// The destination of standard error, which is the log.
    pub log: Stdio,
}

impl Start {
    /// Starts it.
    ///
    /// # Errors
    /// If there is no such program.
    pub fn spawn(self) -> Result<Child> {
        // `setpriv` would start, and a missing program would look like one that ended at once.
        if self.program.is_absolute() && !self.program.exists() {
            bail!("{} does not exist", self.program.display());
        }
        let mut command = match setpriv() {
            Some(setpriv) => {
                let mut command = Command::new(setpriv);
                command.args(["--pdeathsig", "KILL", "--"]).arg(&self.program);
                command
            }
            None => Command::new(&self.program),
        };
        command
            .args(&self.arguments)
            .envs(self.environment)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(self.log);
        parent(command).with_context(|| format!("starting {}", self.program.display()))
    }
}

type Order = (Command, Sender<std::io::Result<Child>>);

/// Starts it from a thread that exists until the test process ends.
fn parent(command: Command) -> Result<Child> {
    static ORDERS: OnceLock<Mutex<Sender<Order>>> = OnceLock::new();
    let orders = ORDERS.get_or_init(|| {
        let (orders, received) = channel::<Order>();
        std::thread::spawn(move || {
            for (mut command, answer) in received {
                let _ = answer.send(command.spawn());
            }
        });
        Mutex::new(orders)
    });
    let (answer, started) = channel();
    orders
        .lock()
        .expect("sending does not panic")
        .send((command, answer))
        .ok()
        .context("the starter ended")?;
    Ok(started.recv().context("the starter ended")??)
}

fn setpriv() -> Option<&'static Path> {
    static FOUND: OnceLock<Option<PathBuf>> = OnceLock::new();
    FOUND
        .get_or_init(|| {
            let paths = std::env::var_os("PATH").unwrap_or_else(|| OsString::from("/usr/bin"));
            let found = std::env::split_paths(&paths).map(|directory| directory.join("setpriv"));
            found.filter(|path| path.is_file()).find(|path| {
                let asked = Command::new(path).args(["--pdeathsig", "KILL", "--", "true"]).output();
                asked.is_ok_and(|output| output.status.success())
            })
        })
        .as_deref()
}

/// Sends a signal to a process that this one has started.
///
/// # Errors
/// If it has ended.
pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(pid.try_into()?).context("a process has an id")?;
    kill_process(pid, signal)?;
    if signal == Signal::STOP {
        // The other threads run until one has handled the signal. `NOWAIT` leaves an exit status to `Child`.
        waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
    }
    Ok(())
}

/// The log lines of servers and proxies that accept clients.
const READY: [&str; 3] =
    ["ready to serve client requests", "ready to proxy client requests", "started gRPC proxy"];

/// A running server, whose log is read. It is killed when this is dropped. A test that fails prints the end of the log.
pub struct Process {
    child: Child,
    log: Arc<Log>,
}

#[derive(Default)]
struct Log {
    lines: Mutex<Lines>,
    news: Condvar,
}

#[derive(Default)]
struct Lines {
    all: Vec<String>,
    is_ready: bool,
    has_ended: bool,
}

impl Log {
    fn lines(&self) -> MutexGuard<'_, Lines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, note: impl FnOnce(&mut Lines)) {
        note(&mut self.lines());
        self.news.notify_all();
    }

    /// Reads the log to its end, since a full pipe would stop the server.
    fn follow(&self, log: impl BufRead) {
        for line in log.lines().map_while(std::io::Result::ok) {
            self.note(|lines| {
                lines.is_ready |= READY.iter().any(|words| line.contains(words));
                lines.all.push(line);
            });
        }
        self.note(|lines| lines.has_ended = true);
    }

    /// Waits until the server is ready or has ended.
    fn settled(&self) -> MutexGuard<'_, Lines> {
        let waits = |lines: &mut Lines| !lines.is_ready && !lines.has_ended;
        let settled = self.news.wait_timeout_while(self.lines(), TIMEOUT, waits);
        settled.unwrap_or_else(PoisonError::into_inner).0
    }
}

impl Process {
    /// Starts a server, without waiting for anything.
    ///
    /// # Errors
    /// If there is no such program.
    pub fn spawn(program: &Path, arguments: &[String], environment: &[(String, String)]) -> Result<Self> {
        let (program, arguments, environment) =
            (program.to_owned(), arguments.to_vec(), environment.to_vec());
        let mut child = Start { program, arguments, environment, log: Stdio::piped() }.spawn()?;
        let (stderr, log) = (child.stderr.take().context("a pipe")?, Arc::new(Log::default()));
        let followed = Arc::clone(&log);
        std::thread::spawn(move || followed.follow(BufReader::new(stderr)));
        Ok(Self { child, log })
    }

    /// Waits until it accepts clients.
    ///
    /// # Errors
    /// Its log, if it has ended or takes too long.
    pub fn ready(&self) -> Result<()> {
        let lines = self.log.settled();
        ensure!(lines.is_ready, "the server did not become ready:\n{}", lines.all.join("\n"));
        Ok(())
    }

    /// Waits for the end of a server that must refuse to start. Returns its exit status and its log.
    ///
    /// # Errors
    /// If it serves, or does not end.
    pub fn refusal(mut self) -> Result<(ExitStatus, String)> {
        let lines = self.log.settled();
        ensure!(!lines.is_ready && lines.has_ended, "the server does not refuse to start");
        let log = lines.all.join("\n");
        drop(lines);
        Ok((self.child.wait()?, log))
    }

    /// Its id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The lines that it has logged so far.
    pub fn log(&self) -> Vec<String> {
        self.log.lines().all.clone()
    }

    /// Sends it a signal.
    ///
    /// # Errors
    /// If it has ended.
    pub fn signal(&self, with: Signal) -> Result<()> {
        signal(self.id(), with)
    }

    /// Its exit status, once it has ended and all of its log is read.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        let is_read = self.log.lines().has_ended;
        self.child.try_wait().ok()?.filter(|_| is_read)
    }

    /// Waits for its end.
    ///
    /// # Errors
    /// If the system refuses.
    pub fn wait(mut self) -> Result<ExitStatus> {
        Ok(self.child.wait()?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let lines = self.log();
            eprintln!(
                "the log of process {} ends:\n{}",
                self.id(),
                lines[lines.len().saturating_sub(20)..].join("\n")
            );
        }
    }
}
