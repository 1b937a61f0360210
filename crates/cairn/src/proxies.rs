//! `cairn gateway start` and `cairn grpc-proxy start`.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use clap::{Arg, ArgAction, Command};
use discovery::Resolver;
use go::flags::Kind;
use proxy::{COMMANDS, Proxy, Running, Verdict};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use crate::note::Level;
use crate::{core_files, logging, open_files, output, systemd};

/// Runs a proxy. The arguments begin with the program's name. The exit codes are etcd's.
pub(crate) fn run(args: &[String]) -> ExitCode {
    let is_etcd =
        args.first().is_some_and(|called| Path::new(called).file_name().is_some_and(|name| name == "etcd"));
    let program = if is_etcd { "etcd" } else { "cairn" };
    match proxy::read(program, args.get(1..).unwrap_or_default()) {
        Verdict::Serve(proxy) => match serve(proxy, args) {
            Ok(()) => ExitCode::SUCCESS,
            Err(message) => {
                tracing::error!(target: logging::FATAL, error = message, "the proxy cannot go on");
                ExitCode::FAILURE
            }
        },
        Verdict::Stop { stdout, stderr, code } => {
            let _ = std::io::stderr().write_all(stderr.as_bytes());
            if code == 0 { output::print(&stdout) } else { ExitCode::from(code) }
        }
    }
}

fn serve(proxy: Proxy, args: &[String]) -> Result<(), String> {
    core_files::forbid();
    let level = if proxy.is_debugged() { Level::Debug } else { Level::Info };
    logging::start(&logging::Options { level, ..logging::Options::default() })
        .inspect_err(|error| eprintln!("{error}"))?;
    tracing::info!(?args, "Running: ");
    let unheard = |error| format!("cannot start a runtime: {error}");
    let runtime = Builder::new_multi_thread().enable_all().build().map_err(unheard)?;
    let connections = open_files::connections()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).map_err(unheard)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(unheard)?;
        ctl::default_signals::suspend();
        let stopping = async move {
            let name = tokio::select! {
                _ = interrupt.recv() => "interrupt",
                _ = terminate.recv() => "terminated",
            };
            tracing::info!(signal = name, "received signal; shutting down");
            systemd::stopping();
        };
        let running = Running { connections, ready: Box::new(systemd::ready), stopping: Box::pin(stopping) };
        proxy.serve(&Resolver::system(), running).await
    })
}

/// The commands, for shell completion and the man page.
pub(crate) fn command_lines() -> Vec<Command> {
    let arg = |flag: &'static go::flags::Flag| {
        let arg = Arg::new(flag.name).long(flag.name).help(flag.help.trim_end_matches('.'));
        arg.action(if flag.kind == Kind::Bool { ArgAction::SetTrue } else { ArgAction::Set })
    };
    let command = |command: &'static proxy::Command| {
        let start = Command::new("start").about(command.start).args(command.flags.iter().map(arg));
        Command::new(command.name).about(command.start).disable_help_subcommand(true).subcommand(start)
    };
    COMMANDS.iter().map(command).collect()
}
