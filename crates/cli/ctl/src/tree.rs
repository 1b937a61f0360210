//! Finds the command that a command line names in a tree of commands, parses its flags, and runs it.
//!
//! Scripts read the error messages, so they keep etcd's two forms. After an invalid command line, a command
//! that connects to a cluster (a *client*) prints its usage, as etcdctl does. A command that works on local
//! files points to `--help`, as etcdutl does.

use go_compat::command::{arguments, find, help, known, nearest_flag, usage};
use go_compat::flags::{FlagError, Flags};

use crate::base::command::{Call, Command, Run, group, inherited, is_client, is_etcdctl_alias, names};
use crate::base::failure::{self, ERROR, Failure};
use crate::base::flags::GLOBAL;
use crate::base::{output, selectors};
use crate::commands::cluster::{self, linearizability};
use crate::commands::etcdctl::snapshot;
use crate::commands::etcdctl::{ETCDCTL, completion};
use crate::commands::{changes, keys};

/// The commands of `cairn` that connect to a cluster, apart from those in `backup` and `migrate`.
pub static CLIENTS: [&[Command]; 3] = [cluster::COMMANDS, changes::COMMANDS, keys::COMMANDS];

/// Adds etcdctl's commands to a tree, wherever their names are free.
pub fn with_etcdctl(root: &Command) -> Command {
    Command { below: merged(root.below, ETCDCTL.below, group::ETCD), ..*root }
}

/// Returns the commands `own`, with those of etcdctl's commands `others` whose names are free. Families of
/// the same name are merged. An added command is listed under `group`, and becomes an alias.
fn merged(own: &[Command], others: &[Command], group: &'static str) -> &'static [Command] {
    let renamed = |text: &str| -> &'static str { text.replace("etcdctl ", "cairn ").leak() };
    let mut all: Vec<Command> = own.iter().map(|command| Command { ..*command }).collect();
    // etcdctl's `help` is left out, because the crate `cairn` provides `cairn help`.
    for other in others.iter().filter(|other| other.name() != "help") {
        match all.iter_mut().find(|command| command.name() == other.name()) {
            Some(taken) => taken.below = merged(taken.below, other.below, ""),
            None => all.push(Command {
                group,
                short: renamed(other.short).trim_end_matches('.'),
                long: renamed(other.long),
                example: renamed(other.example),
                flags: if other.usage == snapshot::USAGE { &snapshot::CAIRN_FLAGS } else { other.flags },
                below: merged(&[], other.below, ""),
                run: other.run.map(|run| if let Run::Client(run) = run { Run::Etcdctl(run) } else { run }),
                ..*other
            }),
        }
    }
    all.leak()
}

/// Runs a command line, given without the program's name. Returns what is left to print to standard output.
///
/// # Errors
/// The line is invalid, or the command fails.
pub fn perform(root: &'static Command, line: &[String]) -> Result<String, Failure> {
    let call = parse(root, line)?;
    match call.command().run.filter(|_| !call.flags.is_set("help")) {
        _ if call.name == "help" => print_help_about(&call.args)?,
        Some(Run::Files(run)) => return run(&call),
        Some(Run::Client(run) | Run::Etcdctl(run)) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let result = runtime.block_on(run(call));
            // A thread may still be blocked on standard input.
            runtime.shutdown_background();
            result?;
        }
        _ if is_client(call.command()) => output::text(&page(&call.path))?,
        _ => return Ok(help(&call.path)),
    }
    Ok(String::new())
}

/// Parses a command line. The result names a command that can run, or requests help.
///
/// # Errors
/// A command or a flag is unknown, or a value is invalid.
pub fn parse(root: &'static Command, line: &[String]) -> Result<Call, Failure> {
    let (path, rest) = find(root, line);
    // `path` has the commands from the root to the named one, and `rest` the other words of the line.
    // `inherited` adds the flags that the named command inherits.
    let path = inherited(&path);
    let command = path[path.len() - 1];
    let is_etcdctl = root.name() == "etcdctl";
    // An unknown command is reported before the flags are parsed, because the flags belong to the command
    // that was meant, and would cause a misleading error. `arguments` returns the positions of the words that
    // are neither flags nor their values.
    if let Some(word) = arguments(&path, &rest).first().map(|at| &rest[*at]) {
        if is_etcdctl && path.len() == 1 {
            return Err(unknown_to_etcdctl(word));
        }
        if let Some(meant) = elsewhere(&path, word) {
            return Err(unknown_command(&path, word, Some(&meant)));
        }
    }
    let mut flags = Flags::new(known(&path));
    let args = flags.parse(&rest).map_err(|error| invalid_flag(&path, &error))?;
    // The usage of a command for files names its arguments in angle brackets.
    let accepts_arguments = is_client(command) || command.usage.contains('<');
    match (command.run, args.first()) {
        _ if flags.is_set("help") => {}
        _ if is_etcdctl && command.name() == "completion" => {
            completion::check(&args).map_err(|message| usage_failure(&path, &message))?;
        }
        _ if is_etcdctl => {}
        (Some(_), None) => {}
        (Some(_), Some(_)) if accepts_arguments => {}
        (None, None) if root.name() == "etcdutl" => {}
        (None, None) => return Err(usage_failure(&path, "a command is missing")),
        (None, Some(word)) if word == "help" => {
            // `etcdutl help snapshot` is `etcdutl snapshot --help`.
            let others = line.iter().filter(|word| *word != "help").cloned();
            return parse(root, &Vec::from_iter(others.chain(["--help".to_owned()])));
        }
        // `like` lists the subcommands with a similar name.
        (_, Some(word)) => return Err(unknown_command(&path, word, command.like(word).first().copied())),
    }
    if !is_etcdctl && !is_etcdctl_alias(command) && !flags.is_set("help") {
        // Refuses a flag that selects keys, such as `--namespace`, if it is empty or has surplus values.
        selectors::check(&flags)?;
    }
    // An alias gets etcdctl's tree as its root, because `txn` reads commands such as `put` from its input,
    // and looks them up below the root.
    let root = if is_etcdctl_alias(command) { &ETCDCTL } else { path[0] };
    Ok(Call { name: command.name(), flags, args, line: line.to_vec(), root, path })
}

/// Suggests where `cairn` has the subcommand `word` that a family lacks: in etcdctl's family of the same
/// name, or at the top level.
fn elsewhere(path: &[&'static Command], word: &str) -> Option<String> {
    let [root, family] = path else { return None };
    if root.name() != "cairn" || family.run.is_some() {
        return None;
    }
    let below = |above: &'static Command, name: &str| above.below.iter().find(|one| one.name() == name);
    if below(&ETCDCTL, family.name()).and_then(|family| below(family, word)).is_some() {
        return Some(format!("cairn ctl {} {word}", family.name()));
    }
    // Commands for keys are not suggested: a user who types `tenant ls` wants tenants, and not `cairn ls`.
    below(root, word).filter(|top| top.group != group::KEYS).map(|_| format!("cairn {word}"))
}

fn ends_in_client(path: &[&'static Command]) -> bool {
    path.last().is_some_and(|last| is_client(last))
}

/// The failure for an invalid line.
fn usage_failure(path: &[&'static Command], message: &str) -> Failure {
    // For `check linearizability`, the exit code 1 means a violation, so an invalid command line needs
    // another code.
    let gives_verdict = path.last().is_some_and(|last| last.usage == linearizability::COMMAND.usage);
    let code = if gives_verdict { faulttest::NO_VERDICT } else { ERROR };
    match ends_in_client(path) {
        true => Failure::new(code, format!("{message}\n{}", usage(path))),
        false => Failure::new(code, format!("{message}\nRun '{} --help' for usage.", names(path))),
    }
}

fn invalid_flag(path: &[&'static Command], error: &FlagError) -> Failure {
    let mut message = error.to_string();
    // In a pipe, the output of `etcdctl` must stay etcd's, which suggests no flag.
    let may_suggest = match path[0].name() {
        "etcdctl" => failure::is_terminal(),
        program => program == "cairn",
    };
    let unknown = match error {
        FlagError::Unknown(name) if may_suggest => Some(name),
        _ => None,
    };
    match unknown.and_then(|name| nearest_flag(path, name)) {
        Some(near) if ends_in_client(path) => eprintln!("Did you mean --{near}?"),
        Some(near) => message += &format!("\nDid you mean --{near}?"),
        None => {}
    }
    usage_failure(path, &message)
}

fn unknown_command(path: &[&'static Command], word: &str, meant: Option<&str>) -> Failure {
    let (mut message, separator) = match ends_in_client(path) {
        true => (format!("unknown command {word:?}"), ". "),
        false => (format!("unknown command {word:?} for {:?}", names(path)), "\n"),
    };
    if let Some(meant) = meant.filter(|_| path[0].name() == "cairn") {
        message += &format!("{separator}Did you mean {meant}?");
    }
    usage_failure(path, &message)
}

fn unknown_to_etcdctl(word: &str) -> Failure {
    let like = ETCDCTL.like(word);
    let mut message = format!("unknown command {word:?} for \"etcdctl\"\n");
    if !like.is_empty() {
        let like: String = like.iter().map(|name| format!("\t{name}\n")).collect();
        message += &format!("\nDid you mean this?\n{like}\n");
    }
    Failure::new(ERROR, message + "Run 'etcdctl --help' for usage.")
}

/// The output of `--help` for a client.
fn page(path: &[&'static Command]) -> String {
    let is_etcdctl = path.first().is_some_and(|root| root.name() == "etcdctl");
    let options =
        "Use \"etcdctl options\" for a list of global command-line options (applies to all commands).\n";
    if is_etcdctl {
        return help(path) + options;
    }
    // `tenant set` has a `--user` of its own, which hides the global one.
    let is_own = |name| path.last().is_some_and(|command| command.flags.iter().any(|flag| flag.name == name));
    let is_hidden = |line: &str| GLOBAL.iter().any(|flag| is_own(flag.name) && line.contains(flag.help));
    help(path).split_inclusive('\n').filter(|line| !is_hidden(line)).collect()
}

/// Prints the output of `etcdctl help COMMAND`.
fn print_help_about(words: &[String]) -> Result<(), Failure> {
    let (path, rest) = find(&ETCDCTL, words);
    if rest.is_empty() || path.len() > 1 {
        return output::text(&page(&path));
    }
    let topics: Vec<String> = words.iter().map(|word| format!("`{word}`")).collect();
    eprint!("Unknown help topic [{}]\n{}", topics.join(" "), usage(&path));
    Ok(())
}
