//! The backups of `--backup-url` in a member: the task that writes them, restore drills, the problems that
//! `cairn status` reports, and the checks of `--restore-if-empty`.

mod drill;
pub(crate) mod empty_machine;
mod peer_logs;
pub(crate) mod problems;
pub(crate) mod scheduled;
