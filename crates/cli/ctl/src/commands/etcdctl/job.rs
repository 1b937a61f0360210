//! The job of `cairn lock`: a program with all the processes that it starts.
//!
//! The job stays in this process's group, so it reads the terminal and gets Ctrl-C and Ctrl-Z as if the shell
//! had started it. A signal to that group would also hit the rest of a pipeline or script, so the job's
//! processes are found by their parents instead. On Linux this process adopts the job's orphans, which
//! therefore stay its descendants. If this process already had children before the job, it does not adopt
//! orphans, because the orphans of those children would look like the job's. Without adoption, an orphan is
//! found only if it was listed while its parent was alive.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep};

/// The time that a job has to exit after SIGTERM.
const GRACE: Duration = Duration::from_secs(5);
/// How long SIGKILL is repeated. A process of another user, or one that waits for a disk, can outlast it.
const KILL_TIME: Duration = Duration::from_secs(2);
/// How often the processes are listed while they exit.
const POLL: Duration = Duration::from_millis(50);
/// The most rounds in which [`Job::stop`] lists and pauses the job's processes. A further round finds
/// processes that were started during the previous one.
const PAUSE_ROUNDS: usize = 10;

/// A running job. This process must start no other program meanwhile, since the job collects the status of
/// every child.
pub(crate) struct Job {
    program: Pid,
    /// The descendants that this process had before the job started, such as the `tee` in
    /// `cairn lock … > >(tee log)`.
    preexisting: Vec<Pid>,
    /// The job's processes in the last listing.
    known: Vec<Pid>,
    child_exits: unix::Signal,
}

impl Job {
    pub(crate) fn start(command: &mut Command) -> io::Result<Job> {
        let child_exits = unix::signal(SignalKind::child())?;
        let preexisting = descendants(&[], &[]);
        #[cfg(target_os = "linux")]
        if preexisting.is_empty() {
            // Some sandboxes refuse the adoption of orphans. The job then runs as on other systems.
            let _ = rustix::process::set_child_subreaper(Some(getpid()));
        }
        Ok(Job { program: Pid::from_child(&command.spawn()?), preexisting, known: Vec::new(), child_exits })
    }

    /// Waits until the program exits, and reaps the adopted processes meanwhile.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            match wait(WaitOptions::NOHANG)? {
                Some((pid, status)) if pid == self.program => {
                    return Ok(ExitStatus::from_raw(status.as_raw()));
                }
                Some(_) => {}
                None => _ = self.child_exits.recv().await,
            }
        }
    }

    /// Sends SIGTERM to all processes, and SIGKILL to those that are left after [`GRACE`]. Returns those that
    /// still run.
    pub(crate) async fn stop(mut self) -> Vec<Pid> {
        // All processes are paused first, because a running one could start another between the listing and
        // the signal.
        let mut paused = Vec::new();
        for _ in 0..PAUSE_ROUNDS {
            let found = Vec::from_iter(self.processes().into_iter().filter(|pid| !paused.contains(pid)));
            if found.is_empty() {
                break;
            }
            send(&found, Signal::STOP);
            paused.extend(found);
        }
        send(&paused, Signal::TERM);
        // Children are continued before their parents, because a shell with job control would treat a child
        // that is still paused as a suspended job.
        paused.reverse();
        send(&paused, Signal::CONT);
        let kill_at = Instant::now() + GRACE;
        loop {
            let left = self.processes();
            if left.is_empty() || Instant::now() >= kill_at + KILL_TIME {
                return left;
            }
            if Instant::now() >= kill_at {
                send(&left, Signal::KILL);
            }
            sleep(POLL).await;
        }
    }

    /// The job's processes, each after its parent.
    fn processes(&mut self) -> Vec<Pid> {
        let mut all = descendants(&self.known, &self.preexisting);
        // Without a listing, as in a container without /proc, only the program is known.
        let is_running = rustix::process::waitpid(Some(self.program), WaitOptions::NOHANG);
        if matches!(is_running, Ok(None)) && !all.contains(&self.program) {
            all.push(self.program);
        }
        self.known.clone_from(&all);
        all
    }
}

/// Sends a signal to each process. Errors are ignored: they occur only for a process that has exited or
/// belongs to another user, and the next listing shows whether the process still runs.
fn send(processes: &[Pid], signal: Signal) {
    for pid in processes {
        let _ = kill_process(*pid, signal);
    }
}

/// The live descendants of this process, each after its parent, except for `preexisting` and their
/// descendants. The `known` processes count as descendants even if they have become orphans.
fn descendants(known: &[Pid], preexisting: &[Pid]) -> Vec<Pid> {
    let mut rest = if cfg!(target_os = "linux") { listed_in_proc() } else { listed_by_ps() };
    rest.retain(|process| !preexisting.contains(&process.id));
    let mut found = vec![getpid()];
    found.extend(known.iter().filter(|pid| rest.iter().any(|process| process.id == **pid)));
    rest.retain(|process| !known.contains(&process.id));
    let mut visited = 0;
    while let Some(parent) = found.get(visited).copied() {
        found.extend(rest.extract_if(.., |process| process.parent == parent).map(|process| process.id));
        visited += 1;
    }
    // The first entry is this process itself.
    found.split_off(1)
}

#[derive(Debug, PartialEq)]
struct Process {
    id: Pid,
    parent: Pid,
}

impl Process {
    /// Parses the fields of a process listing. Returns `None` for a zombie, which no longer runs.
    fn parse(id: &str, state: &str, parent: &str) -> Option<Process> {
        let pid = |text: &str| Pid::from_raw(text.parse::<u32>().ok()?.try_into().ok()?);
        Some(Process { id: pid(id)?, parent: pid(parent)? }).filter(|_| !state.starts_with('Z'))
    }
}

fn listed_in_proc() -> Vec<Process> {
    // In the /proc of another PID namespace, the numbers stand for other processes than they do here.
    let own = std::fs::read_link("/proc/self").unwrap_or_default();
    if own.as_os_str() != std::process::id().to_string().as_str() {
        return Vec::new();
    }
    let read = |entry: std::fs::DirEntry| {
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The program's name is in parentheses, and can contain any byte, so the fields are read after the
        // last `)`.
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        Process::parse(entry.file_name().to_str()?, fields.next()?, fields.next()?)
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

fn listed_by_ps() -> Vec<Process> {
    let mut ps = Command::new("ps");
    ps.args(["-A", "-o", "pid=", "-o", "state=", "-o", "ppid="]).stdout(Stdio::piped());
    let Ok(ps) = ps.spawn() else { return Vec::new() };
    let own = Pid::from_child(&ps);
    let listing = ps.wait_with_output().map(|output| output.stdout).unwrap_or_default();
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        Process::parse(fields.next()?, fields.next()?, fields.next()?)
    };
    String::from_utf8_lossy(&listing).lines().filter_map(parse).filter(|process| process.id != own).collect()
}

#[cfg(all(test, target_os = "linux"))]
#[test]
fn both_listings_have_this_process_with_its_parent() {
    let own = rustix::process::getppid().map(|parent| Process { id: getpid(), parent });
    for listing in [listed_in_proc(), listed_by_ps()] {
        assert_eq!(listing.into_iter().find(|process| process.id == getpid()), own);
    }
}
