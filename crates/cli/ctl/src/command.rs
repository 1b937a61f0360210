//! What a command is given.

use std::pin::Pin;

use go::flags::Flags;

use crate::failure::Failure;

/// A command of etcdctl, or a family of commands.
pub(crate) type Command = go::command::Command<Run>;

/// A function that runs a command.
pub(crate) type Run = fn(Call) -> Pin<Box<dyn Future<Output = Result<(), Failure>>>>;

/// A parsed command line.
pub(crate) struct Call {
    /// The name of the command.
    pub(crate) name: &'static str,
    /// The values of the flags.
    pub(crate) flags: Flags,
    /// The arguments that are not flags.
    pub(crate) args: Vec<String>,
    /// The whole command line, without the program's name.
    pub(crate) line: Vec<String>,
    /// The root of the tree of commands.
    pub(crate) root: &'static Command,
}
