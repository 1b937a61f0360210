//! Decides from the process's arguments whether it runs the server, a proxy or a command. This module reads
//! no file or variable, and prints nothing.

#[cfg(test)]
mod tests;

use std::path::Path;

use ctl::{Command, ETCDCTL};
use go_compat::command::find;
use settings::line::{Line, Program};

use super::commands::{CAIRN, ETCDCTL_FILES, ETCDUTL, OWN};
use super::line::{names_first, with_help_flag};

/// The command line of the process, and the action that it selects.
pub(crate) struct Invocation {
    /// The program and all of its arguments.
    pub line: Line,
    pub action: Action,
}

/// What the arguments select. Each list of words has the command's names first, and then its flags and
/// arguments.
pub(crate) enum Action {
    /// The server, which gets all arguments.
    Serve,
    /// `gateway` or `grpc-proxy`.
    Proxy(Vec<String>),
    /// A command in the tree with this root.
    Command(&'static Command, Vec<String>),
}

impl Invocation {
    /// Parses `words`, the first of which is the program's name. `is_dir` tells [`Line::read`] whether a path
    /// is a directory.
    pub(crate) fn read(words: &[String], is_dir: impl Fn(&Path) -> bool) -> Invocation {
        let line = Line::read(words, is_dir);
        Invocation { action: action(line.program, line.arguments()), line }
    }
}

fn action(program: Program, line: &[String]) -> Action {
    // `names_first` moves a command's names before its flags, and returns `None` if the line names no
    // command. `OWN` is Cairn's tree without etcdctl's commands. `with_help_flag` turns `help member add`
    // into `member add --help`.
    let (root, words): (&Command, _) = match program {
        Program::Etcdctl => return etcdctl(line),
        Program::Etcdutl => {
            return Action::Command(&ETCDUTL, names_first(&ETCDUTL, line).unwrap_or_else(|| line.to_vec()));
        }
        Program::Etcd => (&OWN, names_first(&OWN, line)),
        Program::Cairn => (&CAIRN, names_first(&CAIRN, &with_help_flag(line))),
    };
    let Some(words) = words else { return Action::Serve };
    match words[0].as_str() {
        "ctl" => action(Program::Etcdctl, &words[1..]),
        "util" => action(Program::Etcdutl, &words[1..]),
        name if proxy::COMMANDS.iter().any(|proxy| proxy.name == name) => Action::Proxy(words),
        _ => Action::Command(root, words),
    }
}

/// Selects the tree for an etcdctl command line. etcdctl 3.5 also had `snapshot status` and
/// `snapshot restore`. These two are in a separate tree, `ETCDCTL_FILES`, so that they appear in no help and
/// make no abbreviation ambiguous.
fn etcdctl(line: &[String]) -> Action {
    // Whether the words select a command that can run in the tree `root`, and not just a family.
    let runs = |root, line: &[String]| find(root, line).0.last().is_some_and(|last| last.run.is_some());
    match names_first(&ETCDCTL_FILES, line) {
        Some(words) if runs(&*ETCDCTL_FILES, &words) && !runs(&ETCDCTL, line) => {
            Action::Command(&ETCDCTL_FILES, words)
        }
        _ => Action::Command(&ETCDCTL, line.to_vec()),
    }
}
