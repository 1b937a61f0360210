//! The confirmation before a command deletes anything: it lists what will be deleted, and prompts if it runs
//! on a terminal.

use std::io::{self, IsTerminal as _};

use ctl::{Call, Failure};
use go_compat::flags::{Flag, switch};

pub(super) const DRY_RUN: Flag = switch("dry-run", "only print what would be deleted");
pub(super) const YES: Flag = switch("yes", "do not ask for confirmation");

/// Prints the names to standard error, and prompts for confirmation. There is no prompt with `--yes` or
/// without a terminal, since a script's arguments already name what it deletes.
///
/// # Errors
/// The operator has not agreed.
pub(super) fn confirm(call: &Call, names: &[String]) -> Result<(), Failure> {
    names.iter().for_each(|name| eprintln!("to delete: {name}"));
    if names.is_empty()
        || call.flags.is_set("yes")
        || !io::stdin().is_terminal()
        || !tty::stderr().is_terminal()
    {
        return Ok(());
    }
    eprint!("Delete? [y/N] ");
    let mut reply = String::new();
    match io::stdin().read_line(&mut reply).map(|_| reply.trim().to_lowercase()).as_deref() {
        Ok("y" | "yes") => Ok(()),
        _ => Err(Failure::from("nothing was deleted".to_owned())),
    }
}
