//! Shell completion, generated from the table of flags and the subcommands.

use clap::{Arg, ArgAction, Command, ValueHint};
use clap_complete::{Shell, generate};
use ctl::described;

use super::commands::{CAIRN, Call, ETCDUTL};
use super::failure::Failure;
use crate::flags::{FLAGS, Flag, Kind};
use crate::proxies;

/// The shells with completion.
const SHELLS: [&str; 4] = ["bash", "zsh", "fish", "powershell"];

/// `completion`: the script for a shell.
pub(super) fn print(call: &Call) -> Result<String, Failure> {
    let [shell] = &call.args[..] else {
        return Err(Failure::from("completion takes the name of a shell".to_owned()));
    };
    let (program, command) = match call.program() {
        "etcdutl" => ("etcdutl", described(&ETCDUTL)),
        _ => ("cairn", command()),
    };
    script(shell, program, command)
        .ok_or_else(|| Failure::from(format!("no completion for {shell:?}; there is {}", SHELLS.join(", "))))
}

/// The completion script of a program; None for an unsupported shell.
fn script(shell: &str, program: &str, mut command: Command) -> Option<String> {
    let shell: Shell = shell.parse().ok()?;
    let mut script = Vec::new();
    generate(shell, &mut command, program, &mut script);
    String::from_utf8(script).ok()
}

/// The subcommands of `cairn` that work on files, with their flags.
pub(super) fn tools() -> Command {
    let shell = Arg::new("shell").value_parser(SHELLS);
    let tools = described(&CAIRN).mut_subcommand("completion", |completion| completion.arg(shell));
    ctl::nested_lines().fold(tools, |tools, (family, client)| {
        let name = client.get_name().to_owned();
        tools.mut_subcommand(family, |family| family.mut_subcommand(name, |_| client))
    })
}

/// The whole command line of `cairn`, for completion alone: `flags` parses it with Go's rules.
fn command() -> Command {
    let tools = tools();
    // The global flags of the subcommands are not flags of the server.
    let shared: Vec<Arg> = tools.get_arguments().cloned().collect();
    let flags = FLAGS.iter().filter(|flag| flag.name != "help" && !flag.is_gone()).map(arg);
    Command::new("cairn")
        .about("An etcd-compatible key-value server")
        .disable_help_subcommand(true)
        .args(flags)
        .subcommands(tools.get_subcommands().cloned().map(|tool| tool.args(shared.clone())))
        .subcommands(ctl::inspect_lines())
        .subcommand(ctl::command_line().name("ctl"))
        .subcommands(proxies::command_lines())
}

/// Every subcommand with its description, for `--help`. `ctl` has a list of its own.
pub(crate) fn subcommands() -> Vec<(String, String)> {
    fn add(name: String, command: &Command, all: &mut Vec<(String, String)>) {
        if !command.has_subcommands() || name == "dev" {
            all.push((name.clone(), command.get_about().map(ToString::to_string).unwrap_or_default()));
        }
        command.get_subcommands().for_each(|below| add(format!("{name} {}", below.get_name()), below, all));
    }
    let mut all = Vec::new();
    for command in command().get_subcommands().filter(|command| command.get_name() != "ctl") {
        add(command.get_name().to_owned(), command, &mut all);
    }
    all.sort();
    all
}

fn arg(flag: &'static Flag) -> Arg {
    let arg = Arg::new(flag.name).long(flag.name).help(flag.help).action(ArgAction::Set);
    match flag.kind {
        // `--flag` or `--flag=false`, without an argument of its own.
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

    #[test]
    fn the_definition_of_the_command_line_is_consistent() {
        command().debug_assert();
    }

    /// Commands that read, that only create what does not exist, or that work on a throwaway cluster. `defrag` and `tenant` keep all data, and
    /// `migrate export` all old files.
    const LOSE_NOTHING: &str = "backup get, backup list, backup now, backup retire, backup save, backup verify, check cluster, \
        check linearizability, completion, defrag, dev, diff, du, find, gateway, get, grpc-proxy, hashkv, history, log, man, migrate export, restore, \
        snapshot restore, snapshot status, status, tenant, top, version";

    /// `ctl` is left out, since it behaves as etcdctl does.
    #[test]
    fn a_command_that_deletes_or_overwrites_has_a_dry_run_or_needs_force() {
        let root = command();
        for (name, _) in subcommands() {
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
