//! The backups of `--backup-url` in a running member: its writer, drills and problems, and the restore into an empty machine.

mod drill;
pub(crate) mod empty_machine;
mod peer_logs;
pub(crate) mod problems;
pub(crate) mod scheduled;
