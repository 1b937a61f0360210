//! The command-line clients: `etcdctl`, and Cairn's own commands that connect to a cluster.
//!
//! **Problem.** Scripts, Helm charts and operators call `etcdctl` by name, and depend on what it prints.
//!
//! **Idea.** The server's binary has the same commands, flags, environment variables, output and exit codes.
//! In a pipe the output is etcdctl's, byte for byte. A terminal also gets colours, progress and hints.
//! `cairn` offers etcdctl's commands too, as *aliases* with a few more checks, beside commands of its own.
//!
//! **Terms.**
//!
//! - A [`Call`] is a parsed command line, and a [`Failure`] is an error message with an exit code. A *family*
//!   is a command with subcommands.
//! - A *printed command* is a command line that one command prints for the operator to run next, such as the
//!   one that resumes an undo.
//! - A *replica* is a server that copies a cluster without being a member. A *standby* is a replica that is
//!   kept for promotion.
//! - A *tenant* is a key prefix with its own quota. A *folder* is a key prefix that ends with a separator,
//!   usually a slash.
//! - An *overview* is the response to Cairn's `Overview` RPC, a more detailed status of one server.
//! - A *process* is a running server, whether member or replica.
//! - A *link* is a connection to one server whose identity is known. An endpoint is *named* if it is in
//!   `--endpoints`.
//! - A *scan* contacts all members of a cluster. Its *anchor* is the server whose member list it uses.
//! - A *fingerprint* is a checksum of a part of the history. It distinguishes a cluster from a *twin*:
//!   another cluster with the same IDs.
//! - A *plan* lists what `undo` or `import` will write, with one *step* for each key. An undo restores the
//!   state at revision `to` (`--to`), and reverts changes up to revision `seen` (`--seen`), at which the plan
//!   was made. Keys that were written after `seen` are left alone.
//! - A *scope* is the set of keys that the prefix and the selecting flags of `log`, `diff` or `undo` name.
//! - A *timeline* is one line of history in a cluster's backups; a restore begins a new one. A *route* is the
//!   full backup and the later files that are replayed to reach a revision.
//! - A *fenced* cluster refuses writes, because a standby was promoted to replace it.
//! - For Kubernetes' data, a *root* is an API server's `--etcd-prefix`, and a *definition* is a
//!   CustomResourceDefinition. A *container* is a Namespace or a definition: deleting it deletes the objects
//!   in it. The *mark* is the write that sets an object's `deletionTimestamp`.
//!
//! **Layers.** A module uses only the modules below it in this table, which a test checks.
//!
//! | module | what it does |
//! |---|---|
//! | `tree` | finds the command of a line, and runs it; `cairn` and `etcdutl` use it too |
//! | `commands` | the groups of `cairn --help`: `keys`, `changes`, `cluster`, `data` and `etcdctl` |
//! | `writing` | plans and writes changes to many keys |
//! | `reading` | selects and reads keys, revisions and backups |
//! | `connection` | connects to the named cluster, and finds its members |
//! | `base` | flags, settings, output and exit codes |
#![forbid(unsafe_code)]

#[macro_use(eprint, eprintln)]
extern crate tty;

mod base;
mod commands;
mod connection;
mod reading;
mod tree;
mod writing;

pub use base::command::{Call, Command, Run, group, inherited, is_etcdctl_alias, names};
pub use base::failure::Failure;
pub use base::flags::CONNECTION;
pub use base::human::readable;
pub use base::output::{require_redirection, table};
pub use base::password::prompt as prompt_password;
pub use base::{cleanup, default_signals, progress, scratch};
pub use commands::data::backup_now::BACKUP_NOW;
pub use commands::data::migrate::{MIGRATE_CLUSTER, MIGRATE_FINISH};
pub use commands::etcdctl::ETCDCTL;
pub use commands::etcdctl::completion::{arg, described};
pub use tree::{CLIENTS, parse, perform, with_etcdctl};
