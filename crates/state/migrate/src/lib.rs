//! Converts a member's data directory from etcd to Cairn and back.
//!
//! **Problem.** A move to another server should keep the data and allow a rollback. A member of a cluster
//! must also remember its vote, and the entries that it has acknowledged. A backup does not contain them, so
//! a restored member would have to leave its cluster and join again.
//!
//! **Idea.** etcd and Cairn use the same WAL format. So only the state as of one log entry is converted, and
//! the log after that entry is kept. The normal start applies the rest.
//!
//! | | etcd | Cairn |
//! |---|---|---|
//! | state | `member/snap/db`, a bbolt database | `member/cairn.redb` |
//! | members | that database from 3.6 on; before, the v2 store in `member/snap/*.snap` and the log | in the state |
//! | log | `member/wal`, or `--wal-dir` | the same directory and format |
//!
//! The crate also writes the data directories of restored members, and rescues a database whose WAL is lost.
//! A new directory is *staged* while it is built, and *committed* when it is exchanged with the old one (step
//! 3 below). The *origin* of a restored member is a digest of its first state, by which members recognize
//! that they were restored to the same state. `planted::is` guards a deliberate bug that only test builds can
//! enable.
//!
//! # The steps
//!
//! 1. Read and check everything, and check the free space ([`convert_from_etcd`], [`export`]).
//! 2. Build the new member beside the old one, and compare the two.
//! 3. Exchange the two directories in one step ([`datadir::Replacement`]). The old one is kept inside the new
//!    one, unchanged.
//!
//! A crash before the third step leaves the old member, and a later crash the new one.
//! [`datadir::DataDir::recover`] completes the rest at the next start.
#![forbid(unsafe_code)]

mod clean;
#[cfg(test)]
mod clean_tests;
mod database_file;
mod digest;
mod error;
mod etcd;
pub mod etcd_folders;
mod export;
#[cfg(test)]
mod export_tests;
mod import;
mod log;
mod log_id;
mod lone_database;
mod progress;
#[cfg(test)]
mod refusal_tests;
mod rescue;
mod restored;
#[cfg(test)]
mod round_trip_tests;
#[cfg(test)]
mod test_member;
mod v2_keys;

pub use clean::dispensable;
pub use database_file::check_complete;
pub use error::Error;
pub use etcd::{is_etcds, is_unused};
pub use export::{Exported, Overrides, export, export_in_place};
pub use import::{Converted, V2Keys, convert_from_etcd};
pub use log_id::{LogIdError, check_log_id};
pub use lone_database::{InitialMember, convert_lone_database};
pub use progress::{Phase, Progress, ProgressReader};
pub use rescue::{Rescued, other_history, rescue, rescue_advice};
pub use restored::{RestoredMember, write_restored};
