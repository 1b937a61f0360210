//! The nodes of the command trees of `cairn`, `etcdctl` and `etcdutl`, and the parsed command line that a
//! command receives.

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
    /// The command connects to a cluster, and prints its results.
    Client(fn(Call) -> Task),
    /// The command is an alias: one of etcdctl's commands in the tree of `cairn`. It keeps etcdctl's flags
    /// and results.
    Etcdctl(fn(Call) -> Task),
    /// The command works on local files, and returns the text for standard output.
    Files(fn(&Call) -> Result<String, Failure>),
    /// The command is a separate program, such as `cairn ctl`. It is in the tree only for the help; the
    /// caller of this crate runs it.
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
    /// For commands that only tests need.
    pub const TESTS: &str = "Set up tests";
    /// For the other programs in the binary, and etcdctl's commands.
    pub const ETCD: &str = "Run etcd's tools";
    /// For commands that describe the binary.
    pub const ABOUT: &str = "Learn about this program";
    /// All headings, with the most used commands first.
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
    /// The root of the tree that defines the command. For an alias in `cairn`, this is the root of etcdctl's
    /// tree.
    pub(crate) root: &'static Command,
    /// The commands from the program's root down to the called command.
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

    /// Whether the command is one of the plain key commands, such as `get` and `put` ([`group::KEYS`]).
    pub(crate) fn is_for_keys(&self) -> bool {
        self.command().group == group::KEYS
    }

    /// The command's name with its family's name, such as `snapshot restore`.
    pub fn full_name(&self) -> String {
        names(&self.path[1..])
    }
}

/// The names of the commands on a path, separated by spaces.
pub fn names(path: &[&Command]) -> String {
    path.iter().map(|command| command.name()).collect::<Vec<_>>().join(" ")
}

/// Whether a command connects to a cluster. For a family, whether all its subcommands do.
pub(crate) fn is_client(command: &Command) -> bool {
    match command.run {
        Some(run) => matches!(run, Run::Client(_) | Run::Etcdctl(_)),
        None => command.below.iter().all(is_client),
    }
}

/// Whether a command is one of etcdctl's that runs under the name `cairn` ([`Run::Etcdctl`]), or a family of
/// such commands.
pub fn is_etcdctl_alias(command: &Command) -> bool {
    match command.run {
        Some(run) => matches!(run, Run::Etcdctl(_)),
        None => !command.below.is_empty() && command.below.iter().all(is_etcdctl_alias),
    }
}

/// Returns `path`, changed so that its last command inherits the right flags. If that command connects to a
/// cluster, it must inherit the connection flags, and not the flags that its ancestors define for commands
/// that work on files. Such ancestors are replaced by modified copies. These few copies are leaked, so that
/// they live as long as the process.
pub fn inherited(path: &[&'static Command]) -> Vec<&'static Command> {
    let mut path = path.to_vec();
    if let Some(last) = path.last().filter(|last| is_client(last)) {
        // etcdctl's commands do not check the cluster's ID, so they get etcdctl's `GLOBAL` flags, which lack
        // the flag for that ID.
        let connection = if is_etcdctl_alias(last) { &GLOBAL[..] } else { &CONNECTION[..] };
        // A command's `shared` flags are inherited by the commands `below` it. Each ancestor that also has
        // commands for files is replaced by a copy: the root shares the connection flags, and the others
        // nothing.
        for (depth, above) in path.iter_mut().enumerate().filter(|(_, above)| !is_client(above)) {
            let shared = if depth == 0 { connection } else { &[] };
            *above = Box::leak(Box::new(Command { shared, ..**above }));
        }
    }
    path
}
