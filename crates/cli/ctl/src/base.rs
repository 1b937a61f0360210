//! What every command needs: its parsed command line, its settings, its output and its exit code.

pub mod cleanup;
pub(crate) mod client;
pub(crate) mod command;
pub mod default_signals;
pub(crate) mod failure;
pub(crate) mod flags;
pub(crate) mod human;
pub(crate) mod log;
pub(crate) mod output;
pub(crate) mod password;
pub mod progress;
pub mod scratch;
pub(crate) mod selectors;
pub(crate) mod shell;
pub(crate) mod signals;
pub(crate) mod table;
pub(crate) mod terminal;
