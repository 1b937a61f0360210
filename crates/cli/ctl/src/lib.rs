//! `etcdctl`: a client for people and scripts.
//!
//! **Problem.** Scripts, charts and habits call `etcdctl` by name and read what it prints.
//!
//! **Idea.** The same commands, flags, environment variables, output and exit codes, in the binary of the server. In
//! a pipe the output is etcdctl's, byte for byte. A terminal also gets colours, progress and hints.
//!
//! | module | what it does |
//! |---|---|
//! | `commands`, `global_flags` | the table of commands and flags |
//! | `command`, `dispatch` | the nodes of a tree of commands, and how a line is run; `cairn` and `etcdutl` use them too |
//! | `client/` | settings of the client |
//! | `output/` | output formats, one file each |
//! | `migrate/` | `cairn migrate cluster` and `finish`, which etcdctl does not have |
//! | `inspect/` | `cairn status`, `log`, `undo` and the other commands for operators, likewise |
//! | `relatives` | which backups belong to a cluster whose ID a restore has changed |
//! | the others | the commands, a file for each family, such as `kv` or `member` |
#![forbid(unsafe_code)]

mod auth;
mod check;
mod child;
mod client;
mod cluster;
mod command;
mod commands;
mod completion;
mod concurrency;
mod connected;
pub mod default_signals;
mod dispatch;
mod endpoint;
mod failure;
mod global_flags;
mod inspect;
mod kv;
mod lease;
mod log;
mod member;
mod migrate;
mod mirror;
mod output;
mod password;
mod relatives;
mod role;
mod signals;
mod snapshot;
mod split_words;
mod terminal;
mod txn;
mod user;
mod watch;

pub use command::{Call, Command, Run, group, inherited, names};
pub use commands::ETCDCTL;
pub use completion::{arg, described};
pub use dispatch::{parse, perform};
pub use failure::{Failure, takes_escapes};
pub use inspect::backup_now::BACKUP_NOW;
pub use inspect::sheet::readable;
pub use inspect::{CLIENTS, CONNECTION};
pub use migrate::{MIGRATE_CLUSTER, MIGRATE_FINISH};
pub use output::table;
pub use relatives::{Relative, Relatives};
