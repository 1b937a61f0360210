//! The clients for people and scripts: `etcdctl`, and Cairn's own commands.
//!
//! **Problem.** Scripts, charts and habits call `etcdctl` by name and read what it prints.
//!
//! **Idea.** The same commands, flags, environment variables, output and exit codes, in the binary of the server. In
//! a pipe the output is etcdctl's, byte for byte. A terminal also gets colours, progress and hints.
//!
//! A module uses only those below it in this table, which a test checks.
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

pub use base::command::{Call, Command, Run, group, inherited, is_borrowed, names};
pub use base::failure::Failure;
pub use base::flags::CONNECTION;
pub use base::output::{require_redirection, table};
pub use base::password::prompt as prompt_password;
pub use base::sheet::readable;
pub use base::{cleanup, default_signals, progress, scratch};
pub use commands::data::backup_now::BACKUP_NOW;
pub use commands::data::migrate::{MIGRATE_CLUSTER, MIGRATE_FINISH};
pub use commands::etcdctl::ETCDCTL;
pub use commands::etcdctl::completion::{arg, described};
pub use tree::{CLIENTS, parse, perform, with_etcdctl};
