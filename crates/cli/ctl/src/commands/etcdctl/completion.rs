//! `completion`: scripts for shell completion.

use clap::{Arg, ArgAction};
use clap_complete::{Shell, generate};
use go_compat::flags::{Flag, Kind};
use go_compat::quote;

use crate::base::command::{Call, Command};
use crate::base::failure::Failure;
use crate::base::output::bytes;

const SHELLS: [&str; 4] = ["bash", "zsh", "fish", "powershell"];

/// Checks the arguments.
///
/// # Errors
/// The arguments are not exactly one known shell. The message is that of cobra, etcdctl's command-line
/// library.
pub(crate) fn check(args: &[String]) -> Result<(), String> {
    match args {
        [shell] if SHELLS.contains(&shell.as_str()) => Ok(()),
        [shell] => Err(format!("invalid argument {} for \"etcdctl completion\"", quote(shell.as_bytes()))),
        _ => Err(format!("accepts 1 arg(s), received {}", args.len())),
    }
}

pub(crate) async fn completion(call: Call) -> Result<(), Failure> {
    let shell: Shell = call.args[0].parse().map_err(Failure::args)?;
    let mut script = Vec::new();
    generate(shell, &mut described(call.root), "etcdctl", &mut script);
    bytes(&script)
}

/// Converts a command, with its flags and subcommands, into clap's description, from which completion scripts
/// are generated.
pub fn described(from: &'static Command) -> clap::Command {
    let flags = from.flags.iter().map(|flag| arg(flag, false));
    let shared = from.shared.iter().map(|flag| arg(flag, true));
    clap::Command::new(from.name())
        .about(from.short)
        .disable_help_subcommand(true)
        .args(flags.chain(shared))
        .subcommands(from.below.iter().map(described))
}

/// Converts a flag into clap's description. With `is_global`, the subcommands have the flag too.
pub fn arg(flag: &'static Flag, is_global: bool) -> Arg {
    let arg = Arg::new(flag.name).long(flag.name).help(flag.help).global(is_global).hide(flag.is_hidden);
    let arg = match flag.short {
        Some(letter) => arg.short(letter),
        None => arg,
    };
    match flag.name {
        _ if flag.kind == Kind::Bool => arg.action(ArgAction::SetTrue),
        "write-out" => arg.value_parser(["fields", "json", "protobuf", "simple", "table"]),
        "consistency" => arg.value_parser(["l", "s"]),
        "order" => arg.value_parser(["ASCEND", "DESCEND"]),
        "sort-by" => arg.value_parser(["CREATE", "KEY", "MODIFY", "VALUE", "VERSION"]),
        _ => arg.action(ArgAction::Set),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::commands::etcdctl::ETCDCTL;

    #[test]
    fn the_script_for_each_shell_has_all_commands() {
        for shell in SHELLS {
            let mut script = Vec::new();
            generate(shell.parse::<Shell>().unwrap(), &mut described(&ETCDCTL), "etcdctl", &mut script);
            let script = String::from_utf8(script).unwrap();
            for name in ETCDCTL.below.iter().map(Command::name).chain(["timetolive", "write-out", "ASCEND"]) {
                assert!(script.contains(name), "{shell} does not know {name}");
            }
        }
    }
}
