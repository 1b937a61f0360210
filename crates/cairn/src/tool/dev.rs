//! `cairn dev`: runs a throwaway cluster for tests, until the parent process exits. Its subcommands send
//! *controls* to such a cluster, which inject faults or advance its clock.

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::time::Duration;

use ctl::{Call, Command, Failure, Run, group};
use go_compat::flags::{Flag, Kind, flag, switch, text};
use rustix::fs::{FileType, fstat};
use rustix::process::{Pid, getpgrp, getpid, getppid};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::{logging, open_files};

/// The environment variable that is used if `--control` is not given.
const CONTROL_VARIABLE: &str = "CAIRN_DEV_CONTROL";

/// How often this process checks whether its parent has exited, and whether it is in the terminal's
/// foreground.
const POLL: Duration = Duration::from_millis(50);

const CONTROL: Flag =
    text("control", "the \"control\" URL that cairn dev printed (default: $CAIRN_DEV_CONTROL)");

pub(super) const DEV: Command = Command {
    usage: "dev",
    group: group::TESTS,
    short: "Starts a throwaway cluster for tests, and prints one JSON line when it is ready",
    long: "Starts a throwaway cluster for tests, and prints one JSON line when it is ready. It exits and \
           deletes its data\nwhen standard input closes, when its parent process dies, or on SIGINT, SIGTERM or SIGHUP.\n\n\
           The subcommands control a running cluster. Each returns when clients can observe its effect. A <member> is a \
           name such\nas m2, or leader, or follower. The output is always JSON, and the global flags do not apply.",
    flags: &[
        flag("members", Kind::Uint, "1", "number of members, from 1 to 9"),
        flag(
            "port",
            Kind::Uint,
            "0",
            "client port of the first member; the others use the next ports (default: free ports)",
        ),
        switch("verbose", "write the server log to standard error"),
    ],
    below: &CONTROLS,
    run: Some(Run::Files(run)),
    ..Command::NONE
};

const fn control(usage: &'static str, short: &'static str) -> Command {
    Command { usage, short, flags: &[CONTROL], run: Some(Run::Files(send)), ..Command::NONE }
}

static CONTROLS: [Command; 15] = [
    control("status", "Prints the leader, the revision and the state of each member"),
    control("advance <duration>", "Advances the lease clock, for example by 60s"),
    control("expire <key>", "Expires the lease of a key, or of the holder of a lock or an election"),
    control("kill [<member>]", "Stops a member as if it had crashed (default: the leader)"),
    control("restart [<member>]", "Restarts a killed member (default: all)"),
    control("pause [<member>]", "Freezes a member, and leaves its connections open (default: the leader)"),
    control("resume [<member>]", "Resumes a paused member (default: all)"),
    control(
        "partition [<member>]",
        "Disconnects a member from its peers, but not its clients (default: the leader)",
    ),
    control("heal [<member>]", "Reconnects a partitioned member (default: all)"),
    control("cut-watches", "Ends all watch streams with the code Unavailable"),
    control("hold", "Ends all watch streams, and makes clients wait, except at the bypass endpoints"),
    control("release", "Serves the clients that were held"),
    control("compact [<revision>]", "Compacts the history (default: up to the current revision)"),
    control("fill-quota", "Raises the NOSPACE alarm, so that writes fail"),
    control("free-quota", "Clears the NOSPACE alarm"),
];

/// Sends a control, and returns the response.
fn send(call: &Call) -> Result<String, Failure> {
    let name = call.name;
    let parameter = match name {
        "advance" => "by",
        "expire" => "key",
        "compact" => "revision",
        _ => "member",
    };
    let parameters = match &call.args[..] {
        [] if name == "advance" => return Err(Failure::args("dev advance requires a duration, such as 60s")),
        [] if name == "expire" => return Err(Failure::args("dev expire requires a key")),
        [] => vec![],
        [value] => vec![(parameter, value.as_str())],
        _ => return Err(Failure::args(format!("dev {name} accepts only one argument"))),
    };
    let url = match call.flags.text("control") {
        "" => std::env::var(CONTROL_VARIABLE).unwrap_or_default(),
        url => url.to_owned(),
    };
    if url.is_empty() {
        let message =
            format!("set --control or {CONTROL_VARIABLE} to the \"control\" URL that cairn dev printed");
        return Err(Failure::args(message));
    }
    cairntest::post(&url, name, &parameters).map_err(|error| Failure::from(error.to_string()))
}

/// Runs the cluster until it is no longer needed.
fn run(call: &Call) -> Result<String, Failure> {
    let parent = getppid();
    let was_adopted = parent.is_some_and(is_adoptive);
    if call.flags.is_set("verbose") {
        logging::start(&logging::Options::default())?;
    }
    // The cluster's data need not survive this process.
    platform::make_files_throwaway();
    // This call raises the limit of open files, and checks that the limit is high enough. Its result is not
    // needed here.
    open_files::limits(admission::MemoryLimit::Auto)?;
    let members = usize::try_from(call.flags.uint("members")).unwrap_or(usize::MAX);
    let failed = |error: io::Error| Failure::from(format!("cannot start: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    runtime.block_on(async {
        let catch = |kind| signal(kind).map_err(failed);
        let mut interrupt = catch(SignalKind::interrupt())?;
        let mut terminate = catch(SignalKind::terminate())?;
        let mut hangup = catch(SignalKind::hangup())?;
        ctl::default_signals::suspend();
        let orphaned = async {
            while !was_adopted && getppid() == parent {
                tokio::time::sleep(POLL).await;
            }
        };
        // Standard input is read only after the ready line is printed, so that line appears even if the input
        // is already closed.
        let (close, closed) = oneshot::channel();
        let ready = |line: &str| {
            writeln!(tty::stdout(), "{line}")?;
            let wait = move || wait_for_end_of_input().then(|| close.send(()));
            std::thread::Builder::new().name("stdin".to_owned()).spawn(wait).map(drop)
        };
        tokio::select! {
            Err(error) = devcluster::run(members, call.flags.uint("port"), ready) => return Err(match error {
                devcluster::Error::Invalid(message) => Failure::args(message),
                error => Failure::from(error.to_string()),
            }),
            Ok(()) = closed => {}
            () = orphaned => {}
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
        Ok(String::new())
    })
}

/// Whether `parent` has adopted this process because the real parent has already died. A process is in the
/// session of the parent that started it, unless it leads a session of its own. So if this process leads no
/// session, a parent in another session must have adopted it.
fn is_adoptive(parent: Pid) -> bool {
    let own = getpid();
    let id = own.as_raw_nonzero().get();
    // A `/proc` of another PID namespace describes other processes.
    let is_ours = std::fs::read_link("/proc/self").is_ok_and(|link| link.as_os_str() == &*id.to_string());
    is_ours && session(own).zip(session(parent)).is_some_and(|(ours, theirs)| ours != theirs && ours != id)
}

/// The session ID of a process, from `/proc`. `getsid` is not used, because its wrapper cannot return the ID
/// 0, which many init processes have.
fn session(process: Pid) -> Option<i32> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.as_raw_nonzero())).ok()?;
    // In `stat`, the program's name is in parentheses, and is followed by the state, the parent, the process
    // group and the session.
    stat.rsplit_once(") ")?.1.split(' ').nth(3)?.parse().ok()
}

/// Blocks until standard input is closed, and then returns true. Returns false at once for `/dev/null`, which
/// shells give to background jobs and which nothing can close.
fn wait_for_end_of_input() -> bool {
    let mut stdin = io::stdin();
    let is_device =
        fstat(&stdin).is_ok_and(|file| FileType::from_raw_mode(file.st_mode) == FileType::CharacterDevice);
    if is_device && !stdin.is_terminal() {
        return false;
    }
    loop {
        // Wait while this process is in the background, since reading from the terminal would stop it
        // (SIGTTIN).
        while rustix::termios::tcgetpgrp(&stdin).is_ok_and(|foreground| foreground != getpgrp()) {
            std::thread::sleep(POLL);
        }
        match stdin.read(&mut [0; 4096]) {
            Ok(1..) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(POLL),
            Ok(0) | Err(_) => return true,
        }
    }
}
