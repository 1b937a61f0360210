//! Work on the files of a stopped member: restore and inspect a backup, defragment a store, hash its history.
//!
//! **Problem.** An operator restores a cluster once in years, in a hurry, and from the only file that is left. There
//! is no time for a tool that leaves half a data directory, or that fails at the start of the member.
//!
//! **Idea.** No member exists before all checks have passed. A restore builds the member beside its destination, opens it as a start would,
//! and renames it: see [`restore`]. Its source is one of these:
//!
//! | from | ends in a SHA-256 | |
//! |---|---|---|
//! | `etcdctl snapshot save` | yes | checked |
//! | a stopped member's `member/snap/db` | no | accepted with `--skip-hash-check`; every page and row is still checked |
//! | a stopped member's `member/cairn.redb` | no | accepted; every page has a checksum |
//! | scheduled backups | yes | checked while they are replayed into the store that the member gets |
//!
//! Errors have etcd's messages where scripts may parse them.

mod checksum;
mod defragment;
mod error;
mod hash;
mod kind;
pub(crate) mod newest;
mod restore;
mod rows;
mod status;
mod stopped;
pub(crate) mod temporary;

pub use defragment::defragment;
pub use error::Error;
pub use hash::hash_kv;
pub use migrate::{Phase, Progress};
pub use mvcc::HashKv;
pub use restore::{Restore, Restored, restore};
pub(crate) use restore::{RestoreScratch, make_room};
pub use status::{Status, status};
pub use stopped::check_stopped;
