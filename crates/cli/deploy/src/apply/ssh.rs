//! A root shell on a machine, through the system's `ssh`.
//!
//! The command line of `ssh` is constant. Passwords, files and arguments travel on its standard input, each
//! only after the remote side has requested it, so none appears in a process list or in sudo's log.
//!
//! The remote shell holds the machine's lock, which keeps other runs of `apply` away. The shell exits if it
//! receives nothing for 45 seconds. A thread sends keep-alives between the calls. The shell ends each
//! response with one of the [`MARKS`].

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tty::shell::portable;

/// The remote command: it starts a root shell, through sudo if needed. Every login shell parses this quoting
/// in the same way.
const LOGIN: &str = r#"exec sh -c '[ "$(id -u)" = 0 ] || set -- sudo -S -p @"password"@; exec "$@" sh -c "printf @%s@ ok; exec sh" 2>&1'"#;
/// What the remote side prints at the end of a response, or to request sudo's password.
const MARKS: [&str; 3] = ["@ok@", "@failed@", "@password@"];
/// How long a remote command may run without any output. `ssh` notices a dead machine sooner.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(300);
/// The time between two keep-alives. The remote shell exits after nine are missed.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The shell functions that are sent to the remote shell when a session begins.
const SCRIPT: &str = concat!(
    include_str!("remote/session.sh"),
    include_str!("remote/sealed.sh"),
    include_str!("remote/facts.sh"),
    include_str!("remote/changes.sh"),
);

/// An open session, or the reason why the machine cannot be used.
pub(super) type SessionAttempt = Result<Session, String>;

/// Why a session could not be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    /// The connection has failed, for the reason that `ssh` has printed. The run can go on without the
    /// machine.
    #[error("{0}")]
    Unreachable(String),
    /// `ssh` cannot be run, or the login with sudo's password has failed. This ends the run, since more
    /// attempts could lock the account.
    #[error("{0}")]
    Fatal(String),
}

pub(super) struct Session {
    ssh: Child,
    /// The mutex is held for a whole request and its response, so that no keep-alive gets into the middle of
    /// an upload.
    pipes: Arc<Mutex<Pipes>>,
}

struct Pipes {
    /// The standard input of `ssh`; `None` once the session is lost.
    input: Option<ChildStdin>,
    output: Receiver<Vec<u8>>,
}

impl Session {
    /// Opens a root shell on `host`, through sudo if needed. If sudo needs a password, and `password` is
    /// empty or rejected, this prompts for one and stores it in `password`.
    pub(super) fn open(host: &str, user: &str, password: &mut Option<String>) -> Result<Session, OpenError> {
        let session = Session::spawn(host, user)
            .map_err(|error| OpenError::Fatal(format!("cannot run ssh: {error}")))?;
        // Once a password has been sent, another prompt or an exit means that sudo has rejected it.
        let mut has_sent_password = false;
        loop {
            let mark = session.pipes().receive();
            match mark {
                Ok(("@password@", _)) if has_sent_password && !io::stdin().is_terminal() => break,
                Ok(("@password@", _)) => {}
                Ok(_) => return session.begin().map_err(OpenError::Unreachable),
                Err(_) if has_sent_password => break,
                Err(why) => return Err(OpenError::Unreachable(why)),
            }
            if has_sent_password || password.is_none() {
                *password = ctl::prompt_password(&format!("Password for sudo on {host}: "))
                    .ok()
                    .filter(|typed| !typed.is_empty());
            }
            let typed = password.as_ref().ok_or_else(|| {
                OpenError::Fatal(format!(
                    "sudo on {host} needs a password: type it, or pass it on standard input"
                ))
            })?;
            session.pipes().send(format!("{typed}\n").as_bytes()).map_err(OpenError::Fatal)?;
            has_sent_password = true;
        }
        Err(OpenError::Fatal(format!(
            "sudo on {host} has refused the password, or the user may not use sudo. Check the password and \
             --ssh-user"
        )))
    }

    fn spawn(host: &str, user: &str) -> io::Result<Session> {
        let (mut reader, writer) = io::pipe()?;
        let mut ssh = Command::new("ssh")
            .args([
                "-T",
                "-a",
                "-oConnectTimeout=10",
                "-oServerAliveInterval=5",
                "-oServerAliveCountMax=6",
                // OpenSSH before 7.6 lacks the option RemoteCommand, and must ignore it. This IgnoreUnknown
                // replaces the one in the user's configuration, so its pattern is `*`, which covers the
                // user's pattern too.
                "-oIgnoreUnknown=*",
                "-oRemoteCommand=none",
            ])
            .args((!user.is_empty()).then_some(["-l", user]).into_iter().flatten())
            .args(["--", host, LOGIN])
            .stdin(Stdio::piped())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()?;
        let (sender, output) = mpsc::sync_channel(16);
        std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(length @ 1..) = reader.read(&mut buffer)
                && sender.send(buffer[..length].to_vec()).is_ok()
            {}
        });
        Ok(Session { pipes: Arc::new(Mutex::new(Pipes { input: ssh.stdin.take(), output })), ssh })
    }

    /// Sends the scripts to the remote shell, and starts the thread for keep-alives.
    fn begin(self) -> SessionAttempt {
        self.pipes().send(SCRIPT.as_bytes())?;
        let pipes = Arc::downgrade(&self.pipes);
        std::thread::spawn(move || {
            while pipes.upgrade().is_some_and(|pipes| locked(&pipes).send(b"beat\n").is_ok()) {
                std::thread::sleep(KEEP_ALIVE_INTERVAL);
            }
        });
        Ok(self)
    }

    fn pipes(&self) -> MutexGuard<'_, Pipes> {
        locked(&self.pipes)
    }

    /// Calls functions of the scripts in `remote` until one fails, and returns their output. The shell reads
    /// all calls before it begins, and finishes them even if the connection breaks.
    pub(super) fn call(&mut self, calls: &[Vec<&str>]) -> Result<String, String> {
        // Each call is a function's name and its arguments. `portable` quotes a word for any shell.
        let lines =
            calls.iter().map(|words| Vec::from_iter(words.iter().map(|word| portable(word))).join(" "));
        self.pipes().exchange(format!("call {}\n", portable(&Vec::from_iter(lines).join("\n"))).as_bytes())
    }

    /// Acquires the machine's lock, which is held until the session ends.
    pub(super) fn lock(&mut self) -> Result<String, String> {
        self.pipes().exchange(b"lock\n")
    }

    /// Announces a package's size and digest, and sends its bytes when the remote shell is ready for them.
    pub(super) fn upload(&mut self, package: &[u8]) -> Result<String, String> {
        let line = format!("upload {} {}\n", package.len(), crate::files::digest(package));
        let mut pipes = self.pipes();
        pipes.exchange(line.as_bytes())?;
        pipes.exchange(package)
    }

    pub(super) fn is_lost(&self) -> bool {
        self.pipes().input.is_none()
    }
}

fn locked(pipes: &Mutex<Pipes>) -> MutexGuard<'_, Pipes> {
    pipes.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Pipes {
    fn exchange(&mut self, bytes: &[u8]) -> Result<String, String> {
        match self.send(bytes).and_then(|()| self.receive()) {
            Ok(("@ok@", output)) => Ok(output),
            Ok((_, output)) => Err(output),
            Err(why) => {
                // The session is given up, because a late response would be mistaken for the response to the
                // next call.
                self.input = None;
                Err(format!("the SSH session is lost: {why}"))
            }
        }
    }

    fn send(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.input
            .as_mut()
            .ok_or("the connection is closed")?
            .write_all(bytes)
            .map_err(|error| go_compat::system_words(&error))
    }

    /// Reads output up to the next of the [`MARKS`]. Returns that mark, and the text before it.
    fn receive(&mut self) -> Result<(&'static str, String), String> {
        let mut text = String::new();
        loop {
            match self.output.recv_timeout(OUTPUT_TIMEOUT) {
                Ok(bytes) => text.extend(
                    String::from_utf8_lossy(&bytes).chars().filter(|c| *c == '\n' || !c.is_control()),
                ),
                Err(RecvTimeoutError::Timeout) => {
                    return Err("the machine has not responded for five minutes".to_owned());
                }
                Err(_) => return Err(text.trim().lines().last().unwrap_or("ssh has exited").to_owned()),
            }
            if let Some((mark, (before, _))) =
                MARKS.into_iter().find_map(|mark| Some((mark, text.split_once(mark)?)))
            {
                return Ok((mark, before.trim().to_owned()));
            }
        }
    }
}

impl Drop for Session {
    /// Closes the shell's input and waits briefly, so that the shell releases the lock before the next run
    /// requests it.
    fn drop(&mut self) {
        let mut pipes = locked(&self.pipes);
        pipes.input = None;
        let _ = pipes.output.recv_timeout(Duration::from_secs(2));
        let _ = self.ssh.kill();
        let _ = self.ssh.wait();
    }
}
