//! The commands for backups and migrations that connect to a cluster. Those for files are in the crate
//! `cairn`.

pub(crate) mod backup_now;
pub(crate) mod migrate;
