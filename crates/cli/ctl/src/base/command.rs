//! The nodes of the trees of `cairn`, `etcdctl` and `etcdutl`, and what a command is given.

use std::pin::Pin;

use go_compat::flags::Flags;

use super::failure::Failure;
use super::flags::{CONNECTION, GLOBAL};

/// A command, or a family of commands.
pub type Command = go_compat::command::Command<Run>;

type Task = Pin<Box<dyn Future<Output = Result<(), Failure>>>>;

/// How a command runs.
#[derive(Clone, Copy)]
pub enum Run {
    /// It connects to a cluster, and prints its results.
    Client(fn(Call) -> Task),
    /// It is one of etcdctl's in another tree. It keeps etcdctl's flags and results.
    Etcdctl(fn(Call) -> Task),
    /// It works on files, and returns its standard output.
    Files(fn(&Call) -> Result<String, Failure>),
    /// It is a program of its own, such as `cairn ctl`. It is in the tree for the help, and its caller runs it.
    Program,
}

/// The headings in `cairn --help`.
pub mod group {
    /// These commands see what any client sees, and need only the permissions for their keys.
    pub const KEYS: &str = "Read and write keys";
    /// For commands that use the history.
    pub const CHANGES: &str = "Review and undo changes";
    /// For commands that examine or configure a running cluster.
    pub const CLUSTER: &str = "Operate a cluster";
    /// For backups, snapshots and data directories.
    pub const DATA: &str = "Back up, restore and migrate";
    /// For what only tests need.
    pub const TESTS: &str = "Set up tests";
    /// For the other programs in the binary, and etcdctl's commands.
    pub const ETCD: &str = "Run etcd's tools";
    /// For commands that describe the binary.
    pub const ABOUT: &str = "Learn about this program";
    /// All of them, the daily ones first.
    pub const ALL: [&str; 7] = [KEYS, CHANGES, CLUSTER, DATA, TESTS, ETCD, ABOUT];
}

/// A parsed command line.
pub struct Call {
    /// The name of the command, without its family.
    pub name: &'static str,
    /// The values of the flags.
    pub flags: Flags,
    /// The arguments that are not flags.
    pub args: Vec<String>,
    /// The whole command line, without the program's name.
    pub(crate) line: Vec<String>,
    /// The root of the tree that defines the command. That is etcdctl's for those that `cairn` borrows.
    pub(crate) root: &'static Command,
    /// The command, after those above it.
    pub(crate) path: Vec<&'static Command>,
}

impl Call {
    /// The command that is called.
    pub fn command(&self) -> &'static Command {
        self.path.last().copied().unwrap_or(self.root)
    }

    /// `cairn`, `etcdctl` or `etcdutl`.
    pub fn program(&self) -> &'static str {
        self.path.first().copied().unwrap_or(self.root).name()
    }

    /// Whether it is one of [`group::KEYS`].
    pub(crate) fn is_for_keys(&self) -> bool {
        self.command().group == group::KEYS
    }

    /// The name with that of the family, such as `snapshot restore`.
    pub fn full_name(&self) -> String {
        names(&self.path[1..])
    }
}

/// The words that select a path.
pub fn names(path: &[&Command]) -> String {
    path.iter().map(|command| command.name()).collect::<Vec<_>>().join(" ")
}

/// Whether it connects to a cluster; for a family, whether all its commands do.
pub(crate) fn is_client(command: &Command) -> bool {
    match command.run {
        Some(run) => matches!(run, Run::Client(_) | Run::Etcdctl(_)),
        None => command.below.iter().all(is_client),
    }
}

/// Whether it is a [`Run::Etcdctl`], or a family of them.
pub fn is_borrowed(command: &Command) -> bool {
    match command.run {
        Some(run) => matches!(run, Run::Etcdctl(_)),
        None => !command.below.is_empty() && command.below.iter().all(is_borrowed),
    }
}

/// A path with the flags that its last command inherits. A client gets those of a connection, in place of the ones that the
/// commands for files share. The few copies that this needs live as long as the process.
pub fn inherited(path: &[&'static Command]) -> Vec<&'static Command> {
    let mut path = path.to_vec();
    if let Some(last) = path.last().filter(|last| is_client(last)) {
        // etcdctl's commands do not check the cluster's ID, so they must not accept one.
        let connection = if is_borrowed(last) { &GLOBAL[..] } else { &CONNECTION[..] };
        for (depth, above) in path.iter_mut().enumerate().filter(|(_, above)| !is_client(above)) {
            let shared = if depth == 0 { connection } else { &[] };
            *above = Box::leak(Box::new(Command { shared, ..**above }));
        }
    }
    path
}
