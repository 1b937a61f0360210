//! Starts, signals and kills the server processes of tests and benchmarks.
//!
//! Dropping a [`Process`] kills the server, also while a test panics. A test process that is killed drops
//! nothing, and would leave its servers running. So on Linux, `setpriv` makes the kernel kill each server
//! when its parent exits. For the kernel the parent is the *thread* that started the server, and a runtime's
//! threads can exit early. One thread that lives as long as the test process therefore starts all servers.
//!
//! A server writes its log straight to a file. That costs a benchmark no thread, and a test can read a line
//! as soon as the server has written it.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::TIMEOUT;

/// The log messages by which a server or a proxy reports that it accepts clients.
const READY: [&str; 3] =
    ["ready to serve client requests", "ready to proxy client requests", "started gRPC proxy"];

/// The description of a process, which can be started repeatedly. Its standard input is empty, and its
/// standard output is discarded.
#[derive(Clone, Debug)]
pub struct Launch {
    /// The executable.
    pub program: PathBuf,
    /// The arguments of the executable.
    pub arguments: Vec<String>,
    /// Environment variables in addition to those of this process.
    pub environment: Vec<(String, String)>,
    /// The file to which standard error is appended. With `None`, the log is a temporary file that is deleted
    /// with the [`Process`].
    pub log: Option<PathBuf>,
}

impl Launch {
    /// Wraps the command in a program such as `taskset`, which sets something up and then executes the rest
    /// of its arguments.
    pub fn through(self, wrapper: &str, arguments: &[&str]) -> Self {
        let wrapper_arguments = arguments.iter().map(|&argument| argument.to_owned());
        let arguments =
            wrapper_arguments.chain([self.program.display().to_string()]).chain(self.arguments).collect();
        Self { program: wrapper.into(), arguments, ..self }
    }

    /// Starts the process, and does not wait until it is ready.
    ///
    /// # Errors
    /// Fails if the program does not exist, or if the log cannot be opened.
    pub fn spawn(&self) -> Result<Process> {
        // Without this check `setpriv` would start, and a missing program would look like one that exited at
        // once.
        if self.program.is_absolute() && !self.program.exists() {
            bail!("{} does not exist", self.program.display());
        }
        let log = match &self.log {
            Some(path) => File::options().create(true).read(true).append(true).open(path)?,
            None => tempfile::tempfile()?,
        };
        let log_start = log.metadata()?.len();
        let mut command = Command::new(setpriv().unwrap_or(&self.program));
        if setpriv().is_some() {
            command.args(["--pdeathsig", "KILL", "--"]).arg(&self.program);
        }
        command.args(&self.arguments).envs(self.environment.iter().cloned());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log.try_clone()?);
        let child = spawn_from_lasting_thread(command)
            .with_context(|| format!("starting {}", self.program.display()))?;
        Ok(Process { child, log, log_start, keeps_log: self.log.is_some() })
    }
}

/// A started server. It is killed and reaped when this value is dropped. Until then its process ID is not
/// reused, even if it has exited.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: File,
    /// The offset in `log` of this process's first line. Earlier starts may have written to the same file.
    log_start: u64,
    /// Whether the log file outlives the process. If it does not, a test that panics prints the end of the
    /// log.
    keeps_log: bool,
}

impl Process {
    /// Starts a process like [`Launch::spawn`], with a temporary log.
    ///
    /// # Errors
    /// Fails if the program does not exist.
    pub fn spawn(program: &Path, arguments: &[String], environment: &[(String, String)]) -> Result<Self> {
        let arguments = arguments.to_vec();
        let environment = environment.to_vec();
        Launch { program: program.to_owned(), arguments, environment, log: None }.spawn()
    }

    /// Waits until the server has logged that it accepts clients.
    ///
    /// # Errors
    /// Fails with the server's log if the server exits, or is not ready within [`TIMEOUT`].
    pub fn ready(&self) -> Result<()> {
        let mut offset = self.log_start;
        self.ready_when(TIMEOUT, || {
            let text = self.read_lines(&mut offset);
            READY.iter().any(|words| text.contains(words))
        })
    }

    /// Waits until `is_ready` returns true.
    ///
    /// # Errors
    /// Fails with the server's log if the server exits, or is not ready within `limit`.
    pub fn ready_when(&self, limit: Duration, mut is_ready: impl FnMut() -> bool) -> Result<()> {
        let settled = poll(limit, || {
            // A server that became ready and then exited must count as ready. So `is_ready` is called after
            // the exit status is read, and sees all that the server did before that exit.
            let status = self.ended();
            if is_ready() { Some(Ok(())) } else { status.map(Err) }
        });
        let cause = match settled {
            Some(Ok(())) => return Ok(()),
            Some(Err(status)) => format!(", and exited with {status}"),
            None => String::new(),
        };
        bail!("the server did not become ready{cause}:\n{}", self.log().join("\n"))
    }

    /// Waits for the exit of a server that must refuse to start. Returns its exit status and its log.
    ///
    /// # Errors
    /// Fails if the server becomes ready, or does not exit.
    pub fn refusal(self) -> Result<(ExitStatus, String)> {
        let status = self.ready().err().and_then(|_| self.ended());
        Ok((status.context("the server does not refuse to start")?, self.log().join("\n")))
    }

    /// The process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The lines that the process has logged so far.
    pub fn log(&self) -> Vec<String> {
        let mut offset = self.log_start;
        self.read_lines(&mut offset).lines().map(str::to_owned).collect()
    }

    /// The last 20 lines of the log, for an error message.
    pub fn log_tail(&self) -> String {
        let lines = self.log();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// Reads the log from `offset` on, and advances `offset`. A line that is still being written is left out.
    fn read_lines(&self, offset: &mut u64) -> String {
        // After the exit, an unterminated last line will not grow any more.
        let is_complete = self.ended().is_some();
        let length = self.log.metadata().map_or(0, |metadata| metadata.len());
        let mut bytes = vec![0; length.saturating_sub(*offset) as usize];
        self.log.read_exact_at(&mut bytes, *offset).expect("a log is readable, and only grows");
        if !is_complete {
            bytes.truncate(bytes.iter().rposition(|&byte| byte == b'\n').map_or(0, |last| last + 1));
        }
        *offset += bytes.len() as u64;
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Sends a signal to the process, which has no effect if it has exited.
    ///
    /// # Errors
    /// Fails if the kernel refuses the signal.
    pub fn signal(&self, with: Signal) -> Result<()> {
        signal(self.id(), with)
    }

    /// The exit status, or `None` while the process runs. The process is not reaped.
    pub fn ended(&self) -> Option<ExitStatus> {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(Pid::from_child(&self.child)), options).ok()??;
        // The encoding of `wait`: an exit code is in the second byte, a signal in the first.
        status.exit_status().map(|code| code << 8).or(status.terminating_signal()).map(ExitStatus::from_raw)
    }

    /// Waits until the process exits.
    ///
    /// # Errors
    /// Fails with the end of the log if the process does not exit within [`TIMEOUT`].
    pub fn wait(&self) -> Result<ExitStatus> {
        poll(TIMEOUT, || self.ended())
            .with_context(|| format!("the server does not exit:\n{}", self.log_tail()))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() && !self.keeps_log {
            eprintln!("the log of process {} ends:\n{}", self.id(), self.log_tail());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Calls `check` until it returns `Some`, or until `limit` has passed. The pause between calls is 1% of the
/// time waited so far, between 1 ms and 10 ms. A caller that measures the wait overestimates it by at most
/// one pause.
fn poll<T>(limit: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let begun = Instant::now();
    loop {
        let waited = begun.elapsed();
        let found = check();
        if found.is_some() || waited > limit {
            return found;
        }
        std::thread::sleep((waited / 100).clamp(Duration::from_millis(1), Duration::from_millis(10)));
    }
}

/// A command to start, and the channel for the result.
type SpawnRequest = (Command, Sender<std::io::Result<Child>>);

/// Starts a command from a thread that lives until the test process exits.
fn spawn_from_lasting_thread(command: Command) -> Result<Child> {
    static REQUESTS: OnceLock<Mutex<Sender<SpawnRequest>>> = OnceLock::new();
    let requests = REQUESTS.get_or_init(|| {
        let (requests, received) = channel::<SpawnRequest>();
        std::thread::spawn(move || {
            for (mut command, result_sender) in received {
                let _ = result_sender.send(command.spawn());
            }
        });
        Mutex::new(requests)
    });
    let (result_sender, started) = channel();
    requests
        .lock()
        .expect("sending does not panic")
        .send((command, result_sender))
        .ok()
        .context("the starter ended")?;
    Ok(started.recv().context("the starter ended")??)
}

/// The path of a `setpriv` that supports `--pdeathsig`, if this machine has one.
fn setpriv() -> Option<&'static Path> {
    static FOUND: OnceLock<Option<PathBuf>> = OnceLock::new();
    FOUND
        .get_or_init(|| {
            let paths = std::env::var_os("PATH").unwrap_or_else(|| OsString::from("/usr/bin"));
            let found = std::env::split_paths(&paths).map(|directory| directory.join("setpriv"));
            found.filter(|path| path.is_file()).find(|path| {
                let probe = Command::new(path).args(["--pdeathsig", "KILL", "--", "true"]).output();
                probe.is_ok_and(|output| output.status.success())
            })
        })
        .as_deref()
}

/// Sends a signal to a process that this one has started.
///
/// # Errors
/// Fails if the process no longer exists.
pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(pid.try_into()?).context("a process has an id")?;
    kill_process(pid, signal)?;
    if signal == Signal::STOP {
        // The process's other threads keep running until one has handled the signal, so this waits for the
        // stop. `NOWAIT` leaves an exit status for the owner to collect.
        waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn shell(script: &str, log: Option<PathBuf>) -> Process {
        let arguments = vec!["-c".to_owned(), script.to_owned()];
        Launch { program: "/bin/sh".into(), arguments, environment: Vec::new(), log }.spawn().unwrap()
    }

    #[test]
    fn a_process_reports_its_own_log_lines_and_exit_status() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let (status, text) = shell("echo no >&2; exit 3", Some(log.clone())).refusal().unwrap();
        assert_eq!((status.code(), text.as_str()), (Some(3), "no"));
        let process = shell("printf 'started gRPC proxy\\nhalf' >&2; exec sleep 600", Some(log));
        process.ready().unwrap();
        assert_eq!(process.log(), ["started gRPC proxy"]);
        process.signal(Signal::KILL).unwrap();
        assert_eq!(process.wait().unwrap().signal(), Some(Signal::KILL.as_raw()));
        assert!(process.refusal().is_err());
    }
}
