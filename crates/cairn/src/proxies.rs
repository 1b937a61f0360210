//! `cairn gateway start` and `cairn grpc-proxy start`.

use ctl::{Command, Failure, Run, group};
use discovery::Resolver;
use proxy::{COMMANDS, ParsedCommand, Proxy, Running};
use settings::line::{Line, Program};
use settings::note::Level;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use crate::{core_files, logging, open_files, systemd};

/// Runs a proxy. The exit codes are etcd's.
pub(crate) fn run(line: &Line, words: &[String]) -> Result<String, Failure> {
    match proxy::read(if line.program == Program::Etcd { "etcd" } else { "cairn" }, words) {
        ParsedCommand::Serve(proxy, unused) => match serve(proxy, &line.words, &unused) {
            Ok(()) => Ok(String::new()),
            Err(message) => {
                tracing::error!(
                    target: logging::FATAL,
                    error = message,
                    "the proxy is exiting because of an error"
                );
                Err(Failure::reported(1))
            }
        },
        ParsedCommand::Stop { stdout, stderr, code } => {
            eprint!("{stderr}");
            if code == 0 { Ok(stdout) } else { Err(Failure::reported(code)) }
        }
    }
}

fn serve(proxy: Proxy, args: &[String], unused: &[String]) -> Result<(), String> {
    core_files::forbid();
    let level = if proxy.is_debug() { Level::Debug } else { Level::Info };
    logging::start(&logging::Options { level, ..logging::Options::default() })
        .inspect_err(|error| eprintln!("{error}"))?;
    tracing::info!(?args, "Running: ");
    if !unused.is_empty() {
        tracing::warn!(?unused, "ignoring arguments that are not flags");
    }
    let to_message = |error| format!("cannot start a runtime: {error}");
    let machine = open_files::machine(admission::MemoryLimit::Auto);
    // A *shard* is a thread that serves requests. Their number depends on the resources of this machine.
    let threads = machine.shards();
    // The gRPC proxy starts its shards itself, so a single-threaded runtime is enough for it. The gateway
    // runs on the threads of this runtime.
    let mut builder =
        if proxy.has_shards() { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime = builder.worker_threads(threads).enable_all().build().map_err(to_message)?;
    // The most client connections that the limit of open files allows.
    let connections = open_files::for_clients(machine)?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).map_err(to_message)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(to_message)?;
        ctl::default_signals::suspend();
        let stopping = async move {
            let name = tokio::select! {
                _ = interrupt.recv() => "interrupt",
                _ = terminate.recv() => "terminated",
            };
            tracing::info!(signal = name, "received signal; shutting down");
            systemd::stopping();
        };
        let running =
            Running { connections, threads, ready: Box::new(systemd::ready), stopping: Box::pin(stopping) };
        proxy.serve(&Resolver::system(), running).await
    })
}

/// The proxies as commands of `cairn`.
pub(crate) fn commands() -> impl Iterator<Item = Command> {
    COMMANDS.iter().map(|proxy| {
        // Each proxy is a family with the single subcommand `start`. `proxy.start` is the one-line help text
        // of both. `Command::leaf` makes a command without subcommands, so `below` is added afterwards.
        let start = Command { usage: "start", short: proxy.start, flags: proxy.flags, ..Command::NONE };
        let family = Command::leaf(proxy.name, proxy.start, Run::Program);
        Command { group: group::ETCD, below: vec![start].leak(), ..family }
    })
}
