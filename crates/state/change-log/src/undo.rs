//! Builds every `cairn undo` command that Cairn prints: in `log`, `undo`, `import` and the console.
//!
//! A printed command may be pasted days later, and must then keep what clients have written meanwhile. `--to`
//! alone would reverse every later change, so an [`Extent`] always limits it with `--seen` or
//! `--only-deleted`.
//!
//! `--to` names the revision whose state is restored, and `--seen` the last revision that is undone. `word`
//! quotes bytes as one shell argument.

use api::cairnpb::LogEntry;
use api::tenants::is_compaction_counter;
use kubernetes::{Container, ROOT};
use tty::shell::word;

/// The keys that a command selects.
#[derive(Clone, Debug)]
pub enum Keys {
    /// All keys with this prefix.
    Prefix(Vec<u8>),
    /// The key with this name.
    Exact(Vec<u8>),
    /// A *container*: a Kubernetes namespace or custom resource definition, with all its objects.
    Container(Container),
}

/// What a command reverses.
#[derive(Clone, Copy, Debug)]
pub enum Extent {
    /// The changes between two revisions.
    Changes {
        /// The revision whose state is restored.
        to: i64,
        /// The last revision that is undone.
        seen: i64,
        /// The checksum of the changes, if it is known. `undo` compares it, so that the command cannot
        /// reverse other changes with the same revisions, as after a restore.
        plan: Option<u32>,
    },
    /// The deletion of the selected container. The value is the revision that removed the container's own
    /// key. Kubernetes deleted its objects earlier, and `undo` finds the revision at which that began.
    Deletion(i64),
    /// The last deletion of the selected container.
    LastDeletion,
    /// All deletions of keys after this revision. This is used if the revision at which a deletion ends is
    /// not known.
    DeletionsAfter(i64),
}

impl Extent {
    /// The flags that select this extent, each with its value.
    pub fn flags(self) -> Vec<String> {
        match self {
            Extent::Changes { to, seen, plan } => {
                let plan = plan.map(|plan| format!("--plan {plan:08x}"));
                [format!("--to {to} --seen {seen}")].into_iter().chain(plan).collect()
            }
            Extent::Deletion(end) => vec![format!("--to {} --seen {end} --only-deleted", end - 1)],
            Extent::LastDeletion => Vec::new(),
            Extent::DeletionsAfter(to) => vec![format!("--to {to} --only-deleted")],
        }
    }
}

/// An `undo` command, without the flags for its connection.
#[derive(Clone, Debug)]
pub struct Command {
    /// The keys that it selects.
    pub keys: Keys,
    /// What it reverses.
    pub extent: Extent,
    /// Other flags, each quoted and with its value.
    pub flags: Vec<String>,
    /// Whether the command has `--yes`, and so writes without a prompt.
    pub is_confirmed: bool,
}

impl Command {
    /// A command that shows its plan and prompts for confirmation, with no other flags.
    pub fn new(keys: Keys, extent: Extent) -> Command {
        Command { keys, extent, flags: Vec::new(), is_confirmed: false }
    }

    /// The command that undoes an entry of the log. `None` for the keys that `undo` never writes: locks,
    /// Kubernetes Leases and compaction counters. `is_root` decides whether a prefix is the `--etcd-prefix`
    /// of an API server.
    pub fn of_entry(entry: &LogEntry, is_root: impl Fn(&[u8]) -> bool) -> Option<Command> {
        if let Some(container) = deleted_container(entry).filter(|container| is_root(&container.root)) {
            return Some(Command::new(Keys::Container(container), Extent::Deletion(entry.revision)));
        }
        let is_one = key_count(entry) == 1;
        if entry.only_locks || is_one && is_compaction_counter(&entry.prefix) {
            return None;
        }
        let extent = Extent::Changes { to: entry.revision - 1, seen: entry.revision, plan: Some(entry.plan) };
        Some(Command::new(Keys::new(&entry.prefix, is_one), extent))
    }

    /// The command line. `connection` has the flags for connecting to the cluster.
    pub fn text(&self, connection: &str) -> String {
        let (before, after) = self.around_connection();
        format!("{before} {connection}{after}")
    }

    /// The parts of the command line before and after the flags for the connection. The second is empty or
    /// begins with a space.
    pub fn around_connection(&self) -> (String, String) {
        // A shell argument cannot contain a NUL. A key that has one is cut before it, and is used as a
        // prefix.
        let argument = |key: &[u8]| key.split(|byte| *byte == 0).next().unwrap_or_default().to_vec();
        let mut flags = self.extent.flags();
        let prefix = match &self.keys {
            Keys::Prefix(prefix) => Some(argument(prefix)),
            Keys::Exact(key) => {
                flags.extend((!key.contains(&0)).then(|| "--exact".to_owned()));
                Some(argument(key))
            }
            Keys::Container(Container { root, is_namespace, name }) => {
                let flag = if *is_namespace { "namespace" } else { "crd" };
                flags.insert(0, format!("--{flag} {}", word(name.as_bytes())));
                // The default `--etcd-prefix` need not be given.
                (root != ROOT.as_bytes()).then(|| argument(root))
            }
        };
        flags.extend(self.flags.iter().cloned());
        let mut after = if self.is_confirmed { " --yes" } else { "" }.to_owned();
        match prefix {
            // A prefix that looks like a flag must follow `--`, which ends the flags.
            Some(prefix) if prefix.starts_with(b"-") => after += &format!(" -- {}", word(&prefix)),
            Some(prefix) => flags.insert(0, word(&prefix)),
            None => {}
        }
        (format!("cairn undo {}", flags.join(" ")), after)
    }
}

impl Keys {
    /// The key with this name if `is_exact`, and otherwise all keys with this prefix.
    pub fn new(name: &[u8], is_exact: bool) -> Keys {
        if is_exact { Keys::Exact(name.to_vec()) } else { Keys::Prefix(name.to_vec()) }
    }
}

/// The container whose key an entry deletes, if the entry does nothing else. The caller must still check that
/// the container's root is an API server's `--etcd-prefix`.
pub fn deleted_container(entry: &LogEntry) -> Option<Container> {
    Container::at(&entry.prefix).filter(|_| (entry.deleted, key_count(entry)) == (1, 1))
}

/// The number of keys that an entry has changed.
pub fn key_count(entry: &LogEntry) -> i64 {
    entry.created + entry.changed + entry.deleted
}
