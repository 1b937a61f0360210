//! `etcdctl`: a client for people and scripts.
//!
//! **Problem.** Scripts, charts and habits call `etcdctl` by name and read what it prints.
//!
//! **Idea.** The same commands, flags, environment variables, output and exit codes, in the binary of the server. In
//! a pipe the output is etcdctl's, byte for byte. A terminal also gets colours, progress and hints.
//!
//! | module | what it does |
//! |---|---|
//! | `commands`, `global_flags` | the table of commands and flags |
//! | `command` | what a command is given |
//! | `client/` | settings of the client |
//! | `output/` | output formats, one file each |
//! | `migrate/` | `cairn migrate cluster` and `finish`, which etcdctl does not have |
//! | `inspect/` | `cairn status`, `log`, `undo` and the other commands for operators, likewise |
//! | the others | the commands, a file for each family, such as `kv` or `member` |
#![forbid(unsafe_code)]

mod auth;
mod check;
mod child;
mod client;
mod cluster;
mod command;
mod commands;
mod completion;
mod concurrency;
mod connected;
pub mod default_signals;
mod endpoint;
mod failure;
mod global_flags;
mod inspect;
mod kv;
mod lease;
mod log;
mod member;
mod migrate;
mod mirror;
mod output;
mod password;
mod role;
mod signals;
mod snapshot;
mod split_words;
mod terminal;
mod txn;
mod user;
mod watch;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;

use go::command::{arguments, find, help, known, nearest_flag, usage};
use go::flags::Flags;
use go::text;

use command::{Call, Command};
use commands::ROOT;
use failure::{ERROR, Failure};

pub use completion::described;
pub use failure::takes_escapes;
pub use inspect::sheet::readable;
pub use output::table;

/// Runs a command line, without the program's name, and returns the exit code.
pub fn main(line: &[OsString]) -> ExitCode {
    exit_code(run(&words(line)))
}

/// The clients among the subcommands of `backup` and `migrate`, whose others work on files.
static NESTED: [&[&Command; 3]; 3] = [&inspect::backup_now::PATH, &migrate::PATHS[0], &migrate::PATHS[1]];

/// Runs one of these, such as `cairn backup now`. None if the line does not begin with one.
pub fn nested(line: &[OsString]) -> Option<ExitCode> {
    let [first, second, rest @ ..] = line else { return None };
    let path =
        NESTED.iter().find(|[_, family, command]| first == family.name() && second == command.name())?;
    let rest = words(rest);
    Some(exit_code(perform(*path, &rest, &rest)))
}

/// These commands, each with the name of its family, for shell completion and the man page.
pub fn nested_lines() -> impl Iterator<Item = (&'static str, clap::Command)> {
    NESTED.iter().map(|[root, family, command]| (family.name(), completion::with_flags_of(root, command)))
}

/// Runs a command of `cairn` that asks a cluster, such as `cairn status`. None if the line does not begin with one.
pub fn inspect(line: &[OsString]) -> Option<ExitCode> {
    let line = inspect::with_backup_url(words(line));
    // Only whole names: `cairn st` may become another command one day.
    inspect_commands().find(|name| line.first().is_some_and(|word| word == name))?;
    let (path, rest) = find(&inspect::ROOT, &line);
    Some(exit_code(perform(&path, &rest, &line)))
}

/// Whether a flag of these commands, given by its name or letter, needs a value. None if none of them has the flag.
pub fn flag_needs_value(name: &str) -> Option<bool> {
    let own = inspect::ROOT.below.iter().flat_map(|command| command.flags);
    let mut flags = inspect::ROOT.shared.iter().chain(own);
    let flag =
        flags.find(|flag| flag.name == name || flag.short.is_some_and(|letter| name.chars().eq([letter])));
    flag.map(|flag| !flag.is_switch())
}

/// The names of the flags that all these commands accept.
pub fn connection_flags() -> impl Iterator<Item = &'static str> {
    global_flags::GLOBAL.iter().filter(|flag| !flag.is_hidden).map(|flag| flag.name)
}

/// The names of these commands.
pub fn inspect_commands() -> impl Iterator<Item = &'static str> {
    inspect::ROOT.below.iter().map(Command::name)
}

/// These commands, for shell completion and the man page.
pub fn inspect_lines() -> impl Iterator<Item = clap::Command> {
    inspect::ROOT.below.iter().map(|command| completion::with_flags_of(&inspect::ROOT, command))
}

/// The commands of etcdctl, for shell completion.
pub fn command_line() -> clap::Command {
    completion::described(&ROOT)
}

fn words(line: &[OsString]) -> Vec<String> {
    line.iter().map(|word| text::of(word.as_bytes())).collect()
}

fn exit_code(result: Result<(), Failure>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.print();
            ExitCode::from(failure.code)
        }
    }
}

fn run(line: &[String]) -> Result<(), Failure> {
    let (path, rest) = find(&ROOT, line);
    let unknown = arguments(&path, &rest).first().map(|at| rest[*at].as_str());
    if let ([root], Some(word)) = (&path[..], unknown) {
        return Err(Failure::new(ERROR, unknown_command(root, word)));
    }
    perform(&path, &rest, line)
}

/// Runs the last command in a path with the rest of the command line.
fn perform(path: &[&'static Command], rest: &[String], line: &[String]) -> Result<(), Failure> {
    // There, the exit code 1 means a violation.
    let gives_verdict = path.last().is_some_and(|last| last.usage == inspect::linearizability::COMMAND.usage);
    let code = if gives_verdict { faulttest::NO_VERDICT } else { ERROR };
    let wrong = |message: String| Failure::new(code, format!("{message}\n{}", usage(path)));
    // etcdctl's output in a pipe must stay as it is.
    let is_etcdctl = path.first().is_some_and(|root| root.name() == "etcdctl");
    let mut flags = Flags::new(known(path));
    let args = flags.parse(rest).map_err(|message| {
        let unknown = message.strip_prefix("unknown flag: --");
        if let Some(near) = unknown
            .and_then(|name| nearest_flag(path, name))
            .filter(|_| !is_etcdctl || failure::is_terminal())
        {
            eprintln!("Did you mean --{near}?");
        }
        wrong(message)
    })?;
    let (Some(&root), Some(command)) = (path.first(), path.last()) else { return Ok(()) };
    if command.name() == "help" {
        return print_help_about(&args);
    }
    if !is_etcdctl && command.run.is_none() && !flags.is_set("help") {
        let Some(word) = args.first() else { return Err(wrong("a command is missing".to_owned())) };
        let near =
            command.like(word).first().map(|near| format!(". Did you mean {near}?")).unwrap_or_default();
        return Err(wrong(format!("unknown command {word:?}{near}")));
    }
    let Some(run) = command.run.filter(|_| !flags.is_set("help")) else {
        return output::text(&page(path));
    };
    if command.name() == "completion" {
        completion::check(&args).map_err(wrong)?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(run(Call { name: command.name(), flags, args, line: line.to_vec(), root }));
    // A thread may still be blocked on standard input.
    runtime.shutdown_background();
    result
}

/// The output of `--help` for the last command in a path.
fn page(path: &[&'static Command]) -> String {
    let is_etcdctl = path.first().is_some_and(|root| root.name() == "etcdctl");
    let options =
        "Use \"etcdctl options\" for a list of global command-line options (applies to all commands).\n";
    if is_etcdctl {
        return help(path) + options;
    }
    // `tenant set` has a `--user` of its own, which hides the global one.
    let is_own = |name| path.last().is_some_and(|command| command.flags.iter().any(|flag| flag.name == name));
    let is_hidden =
        |line: &str| global_flags::GLOBAL.iter().any(|flag| is_own(flag.name) && line.contains(flag.help));
    help(path).split_inclusive('\n').filter(|line| !is_hidden(line)).collect()
}

/// `etcdctl help COMMAND`.
fn print_help_about(words: &[String]) -> Result<(), Failure> {
    let (path, rest) = find(&ROOT, words);
    if rest.is_empty() || path.len() > 1 {
        return output::text(&page(&path));
    }
    let topics: Vec<String> = words.iter().map(|word| format!("`{word}`")).collect();
    eprint!("Unknown help topic [{}]\n{}", topics.join(" "), usage(&path));
    Ok(())
}

fn unknown_command(root: &Command, word: &str) -> String {
    let like = root.like(word);
    let mut message = format!("unknown command {word:?} for \"etcdctl\"\n");
    if !like.is_empty() {
        let like: String = like.iter().map(|name| format!("\t{name}\n")).collect();
        message += &format!("\nDid you mean this?\n{like}\n");
    }
    message + "Run 'etcdctl --help' for usage."
}
