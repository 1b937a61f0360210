//! The subcommands: etcdutl's, with its flags, output and exit codes, shell completion and the man page.
//!
//! `offline` does the work on files. This module parses arguments and prints results.

mod backup;
mod cert;
mod commands;
mod completion;
mod confirm;
mod dev;
mod failure;
mod files;
mod man_page;
mod migration;
mod print;
mod progress;
mod restore;
mod retry;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use go::command::{find, help, known, nearest_flag};
use go::flags::Flags;

use crate::flags::help::ETCD_VERSION;
use crate::flags::nearest::nearest;
use crate::{flags, output};
use commands::{CAIRN, Call, Command, ETCDUTL, Run};
pub(crate) use completion::subcommands;
use failure::Failure;

/// Runs the subcommand in the arguments, which begin with the program's name. None if there is no subcommand.
pub(crate) fn run(args: &[String]) -> Option<ExitCode> {
    Some(perform(&CAIRN, &arranged(args.get(1..)?)?))
}

/// The position of the first word that is not a flag or its value. None if there is none, or if a flag of the server comes first.
pub(crate) fn command_position(args: &[OsString]) -> Option<usize> {
    next_word(args, 1)
}

fn next_word(args: &[OsString], mut at: usize) -> Option<usize> {
    loop {
        let word = args.get(at)?.to_string_lossy();
        let Some(flag) = word.strip_prefix('-') else { return Some(at) };
        let flag = flag.trim_start_matches('-');
        let (name, has_value) = flag.split_once('=').map_or((flag, false), |(name, _)| (name, true));
        let needs_value = match ctl::flag_needs_value(name) {
            Some(needs_value) => needs_value,
            None if name.is_empty() || flags::find(name).is_some() => return None,
            // `-wjson`, `--help`, or a typo that the command will report.
            None => word.starts_with("--") && name != "help",
        };
        at += if needs_value && !has_value { 2 } else { 1 };
    }
}

/// Moves a client's command, such as `status` or `ctl`, in front of the flags that precede it. None if there is nothing to move.
pub(crate) fn client_command_first(args: &[OsString]) -> Option<Vec<OsString>> {
    let program = std::path::Path::new(args.first()?).file_name()?;
    let first = command_position(args).filter(|_| program != "etcdctl" && program != "etcdutl")?;
    let is_client = |second: &usize| {
        [
            ("backup", "now"),
            ("check", "cluster"),
            ("check", "linearizability"),
            ("migrate", "cluster"),
            ("migrate", "finish"),
        ]
        .iter()
        .any(|(family, name)| args[first] == *family && args[*second] == *name)
    };
    let words = match next_word(args, first + 1).filter(is_client) {
        Some(second) => vec![0, first, second],
        None if ctl::inspect_commands().chain(["ctl"]).any(|name| args[first] == name) => vec![0, first],
        None => return None,
    };
    let rest = (0..args.len()).filter(|at| !words.contains(at));
    let arranged: Vec<OsString> = words.iter().copied().chain(rest).map(|at| args[at].clone()).collect();
    (arranged != args).then_some(arranged)
}

/// The command that was probably meant by an unknown one: one of `cairn ctl`, or one with a similar name.
pub(crate) fn meant(word: &str) -> Option<String> {
    if ctl::command_line().find_subcommand(word).is_some() {
        return Some(format!("cairn ctl {word}"));
    }
    let others = ["ctl", "gateway", "grpc-proxy", "help", "util"];
    nearest(word, CAIRN.below.iter().map(Command::name).chain(ctl::inspect_commands()).chain(others))
        .map(|name| format!("cairn {name}"))
}

/// Runs `etcdctl snapshot status` and `restore`, which etcdctl has handed to etcdutl and scripts still call. None for
/// every other command of etcdctl.
pub(crate) fn moved_from_etcdctl(line: &[OsString]) -> Option<ExitCode> {
    let [snapshot, command, ..] = line else { return None };
    if snapshot != "snapshot" || (command != "status" && command != "restore") {
        return None;
    }
    eprintln!("Deprecated: Use `etcdutl snapshot {}` instead.", command.display());
    let line: Vec<String> = line.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    Some(etcdutl(&line))
}

/// Runs a command line of `etcdutl`, without the program's name.
pub(crate) fn etcdutl(line: &[String]) -> ExitCode {
    perform(&ETCDUTL, &arranged(line).unwrap_or_else(|| line.to_vec()))
}

/// Moves flags that precede the subcommand behind it. None if there is no subcommand.
fn arranged(line: &[String]) -> Option<Vec<String>> {
    let mut at = 0;
    loop {
        let word = line.get(at)?;
        let Some(flag) = word.strip_prefix('-').filter(|rest| !rest.is_empty()) else { break };
        let name = flag.trim_start_matches('-');
        at += if name.contains('=') || is_switch(name) { 1 } else { 2 };
    }
    let (before, command) = line.split_at(at);
    CAIRN.below.iter().find(|known| command.first().is_some_and(|word| word == known.name()))?;
    let end = command.iter().position(|word| word == "--").unwrap_or(command.len());
    Some([&command[..end], before, &command[end..]].concat())
}

/// True for a flag of the server or of a subcommand that takes no argument of its own.
fn is_switch(name: &str) -> bool {
    fn has(command: &Command, name: &str) -> bool {
        let own = command.flags.iter().any(|flag| flag.name == name && flag.is_switch());
        own || command.below.iter().any(|below| has(below, name))
    }
    let of_server = flags::find(name).is_some_and(|flag| matches!(flag.kind, flags::Kind::Bool));
    of_server || has(&CAIRN, name)
}

/// Runs the command in a line, which does not have the program's name.
fn perform(root: &'static Command, line: &[String]) -> ExitCode {
    match parse(root, line).and_then(|(run, call)| run(&call)) {
        Ok(text) => output::print(&text),
        Err(Failure { message, code }) => {
            eprintln!("Error: {message}");
            ExitCode::from(code)
        }
    }
}

/// Finds the command in a line, and parses its flags.
fn parse(root: &'static Command, line: &[String]) -> Result<(Run, Call), Failure> {
    let (path, rest) = find(root, line);
    let names = path.iter().map(|command| command.name()).collect::<Vec<_>>().join(" ");
    let wrong = |message: String| Failure::from(format!("{message}\nRun '{names} --help' for usage."));
    let mut flags = Flags::new(known(&path));
    // etcdutl's messages stay as they are.
    let suggest = |message: String, near: Option<&str>| match near.filter(|_| root.name() == "cairn") {
        Some(near) => wrong(format!("{message}\nDid you mean {near}?")),
        None => wrong(message),
    };
    let args = flags.parse(&rest).map_err(|message| {
        let near = message.strip_prefix("unknown flag: --").and_then(|name| nearest_flag(&path, name));
        suggest(message, near.map(|near| format!("--{near}")).as_deref())
    })?;
    let asks_for_help = flags.is_set("help");
    let call = Call { path, flags, args };
    let print_help: Run = |call| Ok(help(&call.path));
    match (call.command().run, call.args.first()) {
        _ if asks_for_help => Ok((print_help, call)),
        (Some(run), None) => Ok((run, call)),
        (Some(run), Some(_)) if call.command().usage.contains('<') => Ok((run, call)),
        (None, None) if call.program() == "etcdutl" => Ok((print_help, call)),
        (None, None) => Err(wrong("a command is missing".to_owned())),
        (None, Some(word)) if word == "help" => {
            // `etcdutl help snapshot` is `etcdutl snapshot --help`.
            let mut line = line.to_vec();
            line.retain(|word| word != "help");
            parse(root, &[line, vec!["--help".to_owned()]].concat())
        }
        (_, Some(word)) => Err(suggest(
            format!("unknown command {word:?} for {names:?}"),
            call.command().like(word).first().copied(),
        )),
    }
}

/// The only argument that is not a flag.
fn single_file(call: &Call) -> Result<PathBuf, Failure> {
    match &call.args[..] {
        [file] => Ok(PathBuf::from(file)),
        _ => Err(Failure::args(format!("{} requires exactly one argument", call.name()))),
    }
}

/// # Errors
/// cobra's message if some of these flags are not given.
fn required(call: &Call, names: &[&str]) -> Result<(), Failure> {
    let missing: Vec<String> =
        names.iter().filter(|name| !call.flags.is_given(name)).map(|name| format!("{name:?}")).collect();
    match missing.is_empty() {
        true => Ok(()),
        false => Err(Failure::from(format!("required flag(s) {} not set", missing.join(", ")))),
    }
}

/// `version`. etcdutl's lines come first, for programs that parse them.
fn version(call: &Call) -> Result<String, Failure> {
    let api = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(api, _)| api);
    let lines = format!("etcdutl version: {ETCD_VERSION}\nAPI version: {api}\n");
    Ok(match call.program() {
        "etcdutl" => lines,
        _ => format!("{lines}Cairn Version: {}\n", env!("CARGO_PKG_VERSION")),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::Path;

    use super::*;

    fn failure(line: &str) -> Failure {
        let line: Vec<String> = line.split(' ').map(str::to_owned).collect();
        parse(&CAIRN, &line).and_then(|(run, call)| run(&call)).unwrap_err()
    }

    #[test]
    fn flags_may_stand_before_the_subcommand() {
        let arranged = |line: &str| {
            let line: Vec<String> = line.split(' ').map(str::to_owned).collect();
            super::arranged(&line).map(|line| line.join(" "))
        };
        for (line, expected) in [
            ("snapshot restore f --data-dir x", "snapshot restore f --data-dir x"),
            ("--data-dir x snapshot restore f", "snapshot restore f --data-dir x"),
            (
                "--data-dir=x --skip-hash-check snapshot restore f --name a",
                "snapshot restore f --name a --data-dir=x --skip-hash-check",
            ),
            ("-w json hashkv -- f", "hashkv -w json -- f"),
        ] {
            assert_eq!(arranged(line).as_deref(), Some(expected));
        }
        for line in ["--data-dir version", "--data-dir x", "x snapshot"] {
            assert_eq!(arranged(line), None, "{line}");
        }
    }

    #[test]
    fn flags_may_stand_before_a_clients_command() {
        let arranged = |line: &str| {
            let line: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            client_command_first(&line).map(|line| line.join(" ".as_ref()).into_string().unwrap())
        };
        for (line, expected) in [
            ("cairn --endpoints x status", "cairn status --endpoints x"),
            ("cairn -wjson --yes --to=5 undo /a --exact", "cairn undo -wjson --yes --to=5 /a --exact"),
            ("cairn --user status -w json ctl get k", "cairn ctl --user status -w json get k"),
            ("cairn --endpoint x check cluster", "cairn check cluster --endpoint x"),
            ("cairn --endpoints x backup now", "cairn backup now --endpoints x"),
            (
                "cairn -wjson backup --endpoints x now --debug",
                "cairn backup now -wjson --endpoints x --debug",
            ),
            ("cairn --endpoints x migrate finish", "cairn migrate finish --endpoints x"),
            ("cairn migrate --cacert c cluster", "cairn migrate cluster --cacert c"),
            ("cairn --endpoints x replica promote", "cairn replica --endpoints x promote"),
        ] {
            assert_eq!(arranged(line).as_deref(), Some(expected));
        }
        for line in [
            "cairn status",
            "cairn backup now",
            "cairn backup get now",
            "cairn --name status",
            "cairn -name log",
            "cairn -w json hashkv f",
            "etcdctl -w json get k",
        ] {
            assert_eq!(arranged(line), None, "{line}");
        }
    }

    #[test]
    fn help_is_found_where_cobra_has_it() {
        let help = |root, line: &str| {
            let line: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            parse(root, &line).and_then(|(run, call)| run(&call)).unwrap()
        };
        let restore = help(&ETCDUTL, "snapshot restore --help");
        assert!(restore.contains("\n  etcdutl snapshot restore <file> [flags]\n"), "{restore}");
        assert!(restore.contains("(default \"simple\")\n"), "{restore}");
        for line in ["help snapshot restore", "snapshot help restore", "-h snapshot restore"] {
            assert_eq!(help(&ETCDUTL, line), restore, "{line}");
        }
        assert_eq!(help(&ETCDUTL, ""), help(&ETCDUTL, "--help"));
    }

    #[test]
    fn an_unknown_command_suggests_similar_ones() {
        let cases = [
            ("put", Some("cairn ctl put")),
            ("snapsot", Some("cairn snapshot")),
            ("grpcproxy", Some("cairn grpc-proxy")),
            ("--name", None),
            ("nonsense", None),
        ];
        for (word, expected) in cases {
            assert_eq!(meant(word).as_deref(), expected, "{word}");
        }
    }

    #[test]
    fn invalid_restores_are_refused_with_etcds_message_before_files_are_created() {
        let cases = [
            ("snapshot restore", 128, "snapshot restore requires exactly one argument"),
            ("snapshot restore a b", 128, "snapshot restore requires exactly one argument"),
            ("snapshot status", 128, "snapshot status requires exactly one argument"),
            ("snapshot restore f --bump-revision 5", 128, "--mark-compacted required if --revision-bump > 0"),
            ("snapshot restore f --mark-compacted", 128, "--mark-compacted required if --revision-bump > 0"),
            (
                "snapshot restore f --name x",
                1,
                "couldn't find local name \"x\" in the initial cluster configuration",
            ),
            (
                "snapshot restore f --initial-advertise-peer-urls foo",
                1,
                "URL scheme must be http, https, unix, or unixs: foo",
            ),
            (
                "snapshot restore f --initial-cluster default=http://127.0.0.1",
                1,
                "URL address does not have the form \"host:port\": http://127.0.0.1",
            ),
            (
                "snapshot restore f --initial-cluster default=http://localhost:1",
                1,
                "--initial-cluster has default=http://localhost:1 but missing from \
                 --initial-advertise-peer-urls=http://localhost:2380",
            ),
            (
                "snapshot restore f --initial-cluster default=http://localhost:2380,b=http://localhost:2380",
                1,
                "initial cluster b=http://localhost:2380,default=http://localhost:2380 has duplicate url",
            ),
            ("snapshot restore nosuch --data-dir nosuch.etcd", 1, "open nosuch: no such file or directory"),
            ("snapshot status nosuch", 1, "stat nosuch: no such file or directory"),
            ("hashkv nosuch -w yaml", 4, "unsupported output format"),
            ("snapshot status nosuch -w protobuf", 4, "protobuf not supported as output format"),
            ("snapshot", 1, "a command is missing\nRun 'cairn snapshot --help' for usage."),
            (
                "snapshot save x",
                1,
                "unknown command \"save\" for \"cairn snapshot\"\nRun 'cairn snapshot --help' for usage.",
            ),
            ("defrag", 1, "required flag(s) \"data-dir\" not set"),
            ("man --nosuch", 1, "unknown flag: --nosuch\nRun 'cairn man --help' for usage."),
            (
                "defrag --data-dir nosuch",
                1,
                "Failed to defragment etcd data[nosuch] (stat nosuch/member/cairn.redb: no such file or directory)",
            ),
        ];
        for (line, code, message) in cases {
            assert_eq!(failure(line), Failure { message: message.to_owned(), code }, "{line}");
        }
        assert!(!Path::new("nosuch.etcd").exists());
    }
}
