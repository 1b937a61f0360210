//! Work on the files of a stopped member: restore and inspect a backup, defragment a store, hash its history.
//!
//! **Problem.** An operator restores a cluster rarely, in a hurry, and often from the only remaining file. A
//! restore must therefore never leave a partial data directory, or a member that fails at its start.
//!
//! **Idea.** The destination gets no member before all checks have passed. A restore builds the member's
//! directory beside the destination, opens that directory as a start would, and renames it into place: see
//! [`restore`]. The source of a restore is one of these:
//!
//! | source | ends in a SHA-256 | verification |
//! |---|---|---|
//! | `etcdctl snapshot save` | yes | checked |
//! | a stopped member's `member/snap/db` | no | accepted with `--skip-hash-check`; every page and row is still checked |
//! | a stopped member's `member/cairn.redb` | no | accepted; every page has a checksum |
//! | scheduled backups | yes | checked while they are replayed into the new member's store |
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
