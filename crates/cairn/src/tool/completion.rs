//! Shell completion, generated from the table of flags and the subcommands.

use std::collections::BTreeSet;

use clap::{Arg, ArgAction, Command, ValueHint};
use clap_complete::{Shell, generate};
use ctl::{Call, Failure, Run, described};
use go_compat::command::known;
use settings::flags::{FLAGS, Flag, Kind};

use super::commands::{CAIRN, ETCDUTL};

/// The shells with completion.
const SHELLS: [&str; 4] = ["bash", "zsh", "fish", "powershell"];

/// `completion`: the script for a shell.
pub(super) fn print(call: &Call) -> Result<String, Failure> {
    let [shell] = &call.args[..] else {
        return Err(Failure::from("completion requires the name of a shell, such as bash".to_owned()));
    };
    let (program, command) = match call.program() {
        "etcdutl" => ("etcdutl", described(&ETCDUTL)),
        _ => ("cairn", command()),
    };
    script(shell, program, command).ok_or_else(|| {
        Failure::from(format!("no completion for {shell:?}; supported shells: {}", SHELLS.join(", ")))
    })
}

/// The completion script of a program; None for an unsupported shell.
fn script(shell: &str, program: &str, mut command: Command) -> Option<String> {
    let shell: Shell = shell.parse().ok()?;
    let mut script = Vec::new();
    generate(shell, &mut command, program, &mut script);
    String::from_utf8(script).ok()
}

/// Describes the whole command line of `cairn` for the library clap. Only completion uses the description,
/// since the real parser follows Go's rules.
fn command() -> Command {
    // `FLAGS` has the server's flags. A flag is "gone" if etcd rejects it.
    let flags = FLAGS.iter().filter(|flag| flag.name != "help" && !flag.is_gone()).map(arg);
    let shell = Arg::new("shell").value_parser(SHELLS);
    Command::new("cairn")
        .about(CAIRN.short)
        .disable_help_subcommand(true)
        .args(flags)
        .subcommands(CAIRN.below.iter().map(|command| subcommand(&[&*CAIRN], command)))
        .mut_subcommand("completion", |completion| completion.arg(shell))
}

/// Describes `command` for clap, with its flags and its subcommands. `above` has its parent commands, from
/// the root down.
fn subcommand(above: &[&'static ctl::Command], command: &'static ctl::Command) -> Command {
    // `Run::Program` marks a separate program with its own tree of commands, such as `cairn ctl`. `described`
    // converts that whole tree for clap.
    if matches!(command.run, Some(Run::Program)) {
        return described(command);
    }
    let path = [above, &[command]].concat();
    // A command's own flag hides an inherited one, and clap adds `--help` itself.
    let mut seen = BTreeSet::from(["help"]);
    // All flags that the command accepts: its own, and those of the commands above it.
    let flags = known(&ctl::inherited(&path)).into_iter().filter(|flag| seen.insert(flag.name));
    Command::new(command.name())
        .about(command.short)
        .disable_help_subcommand(true)
        .args(flags.map(|flag| ctl::arg(flag, false)))
        .subcommands(command.below.iter().map(|below| subcommand(&path, below)))
}

/// Describes a flag of the server for clap.
fn arg(flag: &'static Flag) -> Arg {
    let arg = Arg::new(flag.name).long(flag.name).help(flag.help).action(ArgAction::Set);
    match flag.kind {
        // A boolean flag is written `--flag` or `--flag=false`, and never consumes the next word.
        Kind::Bool => arg.action(ArgAction::SetTrue),
        Kind::Choice(words) => arg.value_parser(words.to_vec()),
        _ if flag.name.ends_with("-dir") => arg.value_hint(ValueHint::DirPath),
        _ if flag.name.ends_with("-file") => arg.value_hint(ValueHint::FilePath),
        _ => arg.value_hint(ValueHint::Other),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::tool::commands::{OWN, paths_from};

    #[test]
    fn the_definition_of_the_command_line_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn every_command_of_etcdctl_is_completed_without_ctl() {
        let root = command();
        for path in paths_from(&ctl::ETCDCTL).iter().filter(|path| path[1].name() != "help") {
            let found = path[1..].iter().try_fold(&root, |above, one| above.find_subcommand(one.name()));
            assert!(found.is_some(), "{}", ctl::names(path));
        }
    }

    /// Commands that read, that only create what does not exist, or that work on a throwaway cluster.
    /// `defrag` and `tenant` keep all data, and `migrate export` all old files. `init` keeps the CAs and the
    /// settings, and replaces only what it derives from them.
    const LOSE_NOTHING: &str = "backup get, backup list, backup now, backup retire, backup save, backup verify, check cluster, \
        check linearizability, completion, defrag, dev, diff, du, find, gateway, get, grpc-proxy, hashkv, history, log, man, migrate export, restore, \
        snapshot restore, snapshot status, status, tenant, top, version, export, ls, watch, init, cert list, slow, clients, locks, settings";

    /// These behave as etcd's tools do.
    const AS_IN_ETCD: [&str; 4] = ["ctl", "util", "put", "del"];

    #[test]
    fn a_command_that_deletes_or_overwrites_has_a_dry_run_or_needs_force() {
        let root = command();
        for name in paths_from(&OWN).iter().map(|path| ctl::names(&path[1..])) {
            // By itself, `migrate` only checks a version.
            if AS_IN_ETCD.contains(&name.as_str()) || name == "migrate" {
                continue;
            }
            let command = name.split(' ').fold(&root, |above, word| above.find_subcommand(word).unwrap());
            let has = |flag: &str| command.get_arguments().any(|known| known.get_long() == Some(flag));
            let loses_nothing =
                LOSE_NOTHING.split(", ").any(|safe| format!("{name} ").starts_with(&format!("{safe} ")));
            assert!(loses_nothing || has("dry-run") || name.starts_with("cert ") && has("force"), "{name}");
        }
    }

    #[test]
    fn every_shell_knows_every_flag_and_tool() {
        for shell in SHELLS {
            let script = script(shell, "cairn", command()).unwrap();
            for flag in FLAGS.iter().filter(|flag| !flag.is_gone()) {
                // fish writes the name without dashes.
                let name =
                    if shell == "fish" { format!("-l {}", flag.name) } else { format!("--{}", flag.name) };
                assert!(script.contains(&name), "{shell} does not know --{}", flag.name);
            }
            let others = ["restore", "bump-revision", "write-out"];
            for name in CAIRN.below.iter().map(|tool| tool.name()).chain(others) {
                assert!(script.contains(name), "{shell} does not know {name}");
            }
        }
        assert_eq!(script("tcsh", "cairn", command()), None);
    }
}
