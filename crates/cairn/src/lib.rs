//! The code of the `cairn` binary: its commands, its server log, and the start of a member.
//!
//! The binary also replaces etcd's programs when it is called through a link named `etcd`, `etcdctl` or
//! `etcdutl`. So many messages, exit codes and formats here are copies of theirs.
//!
//! Commands form *trees*, as in Go's cobra library, which etcdctl uses: a command has flags, and subcommands
//! `below` it. A *family* is a command with subcommands, and a `Call` is a parsed command line. A `Note` is a
//! log message as a value, which can be created before the log is open. A member's *store* is its database,
//! the file `member/cairn.redb`; the type `backup::Store` is the directory or bucket of the backups instead.
//! `member.duties` has the settings of the member's *controllers*, its background tasks, and these include
//! its name and URLs.
//!
//! A *replica* copies a cluster's data without being a member, and can be *promoted* to a cluster of its own.
//! `--join` lists all machines, which then create or join the cluster by themselves. Scheduled backups
//! consist of *full backups* and of *increments* with the later log entries, which *manifests* list. A
//! *timeline* is the backups of one Raft log, and a *route* is the backup files that lead to one state. A
//! `Moment` is a state's index, revision and time.
//!
//! The crate `ctl` has the client commands and the parser of all commands. `go_compat` reproduces Go's
//! formats; `system_words` is Go's text for an I/O error. `tty` wraps the standard streams, and escapes
//! control characters on a terminal. `ctl::default_signals::suspend` turns off the handlers that exit at
//! once, after the caller has installed its own.
//!
//! | module | what it does |
//! |---|---|
//! | `help` | prints `--help` and `--version` |
//! | `serve` | runs a member until it stops |
//! | `launcher` | does the network steps of a start, before the member serves |
//! | `bootstrap` | finds the members of a new cluster |
//! | `repair` | restarts the process of a damaged member, and requests its repair |
//! | `listeners` | opens ports, with TLS |
//! | `memory`, `open_files`, `core_files` | `--memory-mlock`, the limit of open files, and the prevention of core dumps |
//! | `output` | prints to standard output |
//! | `logging` | writes the log in etcd's format |
//! | `systemd` | notifies the service manager |
//! | `tool` | reads the invocation, and has the subcommands |
//! | `offline` | works on the files of a stopped member |
//! | `proxies` | runs `gateway` and `grpc-proxy` |

#[macro_use(eprint, eprintln)]
extern crate tty;

mod bootstrap;
mod core_files;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod help;
mod launcher;
mod listeners;
mod logging;
mod memory;
pub mod offline;
mod open_files;
mod output;
mod proxies;
mod repair;
mod serve;
mod systemd;
mod tool;

use std::net::{IpAddr, UdpSocket};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::ExitCode;

use settings::config::load::{LoadOutcome, Loaded, System, WRONG_SETTING, load, refusal_notes};
use settings::config::{self, Config};
use settings::line::{Line, Program};
use settings::note::Note;

use tool::invocation::{Action, Invocation};

/// Runs the binary: a member, a client, a proxy or a subcommand.
pub fn main() -> ExitCode {
    // This guard flushes the log when `main` returns or panics.
    let _flush_log_on_exit = logging::Finish;
    // In Cairn's container image, change to the working directory of etcd's image if the data are there.
    config::image::places::enter_working_dir();
    // Select a writable directory for temporary files.
    offline::temporary::choose();
    // Arguments such as keys, values and directories need not be UTF-8. `text::of` encodes any bytes as a
    // string without loss.
    let words = Vec::from_iter(std::env::args_os().map(|word| go_compat::text::of(word.as_bytes())));
    let Invocation { line, action } = Invocation::read(&words, Path::is_dir);
    // etcd's programs print bytes unescaped, even on a terminal.
    if acts_as_etcd(&line, &action) {
        tty::pass_bytes();
    }
    let result = match action {
        Action::Serve => return start(&line),
        Action::Proxy(words) => proxies::run(&line, &words),
        Action::Command(root, words) => tool::run(root, &words),
    };
    match result {
        Ok(text) => output::print(&text),
        Err(failure) => {
            failure.print();
            ExitCode::from(failure.code)
        }
    }
}

/// Whether the process acts as one of etcd's programs: by its name, or through `cairn ctl` or `cairn util`.
fn acts_as_etcd(line: &Line, action: &Action) -> bool {
    line.program != Program::Cairn || matches!(action, Action::Command(root, _) if root.name() != "cairn")
}

/// Reads the settings of the server, and acts on them.
fn start(line: &Line) -> ExitCode {
    let env = Vec::from_iter(std::env::vars_os().map(|(name, value)| {
        let name = name.to_string_lossy().into_owned();
        // Only variables that name directories keep bytes that are not UTF-8. Other values are converted
        // lossily, as release 0.7.0 did, so that a secret with such bytes has the same value as in that
        // release.
        let value = if name.ends_with("_DIR") {
            go_compat::text::of(value.as_bytes())
        } else {
            value.to_string_lossy().into()
        };
        (name, value)
    }));
    let system = System {
        read: &repair::read_settings,
        default_host: &default_host,
        is_own_host: &|host| UdpSocket::bind((host, 0)).is_ok(),
        commit: help::COMMIT,
        ..System::FILES
    };
    let Loaded { notes, outcome } = load(line, &env, &system);
    match outcome {
        LoadOutcome::Serve(mut config) => match logging::start(&config.log) {
            Ok(()) => {
                notes.iter().for_each(logging::note);
                config.member.is_named_etcd = line.program == Program::Etcd;
                run(*config)
            }
            Err(message) => {
                log_refusal(&[notes, refusal_notes(&message)].concat());
                ExitCode::FAILURE
            }
        },
        LoadOutcome::Help => output::print(&help::of(line, tty::stdout().is_terminal())),
        LoadOutcome::Version => output::print(&help::version()),
        LoadOutcome::Refuse(invalid) => {
            tool::explain_refusal(line, || log_refusal(&[notes, refusal_notes(&invalid.message)].concat()));
            ExitCode::from(WRONG_SETTING)
        }
        LoadOutcome::Stop { stderr, code } => {
            tool::explain_refusal(line, || {
                log_refusal(&notes);
                eprint!("{stderr}");
            });
            ExitCode::from(code)
        }
    }
}

/// Logs why the process refuses to start. As in etcd, the notes go to stderr, since the configured log
/// outputs may be invalid.
fn log_refusal(notes: &[Note]) {
    if notes.is_empty() {
        return;
    }
    match logging::start(&logging::Options::default()) {
        Ok(()) => notes.iter().for_each(logging::note),
        Err(error) => eprintln!("{error}"),
    }
}

/// Runs a member until it stops.
fn run(config: Config) -> ExitCode {
    // Failpoints exist only in builds for tests.
    if failpoints::ARMED
        && let Err(error) = set_failpoints()
    {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    config::secret::check_file(&config).iter().for_each(logging::note);
    serve::serve(&config)
}

/// Arms failpoints from the environment, as an etcd built with gofail does.
fn set_failpoints() -> Result<(), String> {
    let variable = |name| std::env::var(name).unwrap_or_default();
    failpoints::set_all(&variable("GOFAIL_FAILPOINTS")).map_err(|error| error.to_string())?;
    let address = variable("GOFAIL_HTTP");
    if address.is_empty() {
        return Ok(());
    }
    web::serve_failpoints(&address).map(drop).map_err(|error| format!("failpoints at {address}: {error}"))
}

/// Guesses the address at which other members reach this machine: the local address of the first network
/// route that exists. The routes to the `members` that are IP addresses are tried first, then the default
/// route, and then the routes to the `members` that are host names.
fn default_host(members: &[&str]) -> Option<IpAddr> {
    // This address is reserved for documentation, so only the default route leads to it.
    const ELSEWHERE: &str = "192.0.2.1";
    let (addresses, names): (Vec<&str>, Vec<&str>) =
        members.iter().partition(|member| member.parse::<IpAddr>().is_ok());
    addresses.into_iter().chain([ELSEWHERE]).chain(names).find_map(address_on_route)
}

/// The address of this machine on the route to a host. No packet is sent: to connect a datagram socket only
/// reads the routing table.
fn address_on_route(host: &str) -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect((host, 9)).ok()?;
    let address = socket.local_addr().ok()?.ip();
    (!address.is_unspecified() && !address.is_loopback()).then_some(address)
}
