//! Makes entries durable: the write-ahead log, in etcd's format.
//!
//! # Problem
//! An acknowledged write must survive a power loss, and a thousand clients must share the cost of making
//! their writes durable. Until a sync returns, any subset of the 512-byte sectors written since the last one
//! may be on the disk. File names are synced separately from file contents.
//!
//! # Idea
//! The log is a directory of numbered segments, each a sequence of checksummed records; the checksum chains
//! through all of them. [`Wal::append`] only encodes into a buffer. [`Wal::sync`] writes the buffer with one
//! write and one `fdatasync`, whose cost all entries in it share (group commit). No timer is needed: the next
//! batch collects while a sync runs.
//!
//! | record | when | data |
//! |---|---|---|
//! | crc | first of every segment | the length that is reserved for the file; its checksum field continues the chain |
//! | metadata | second of every segment | the caller's bytes: node and cluster id |
//! | state | third, and whenever it changes | `raftpb.HardState`: term, vote, commit |
//! | snapshot | after a flush of the database | `walpb.Snapshot`: index, term, configuration |
//! | entry | each entry | `raftpb.Entry` |
//! | crc, as a mark | first of every batch | its offset, and a checksum over segment, offset and chain |
//!
//! A segment is called `<number>-<index>.wal`, both in hexadecimal, where the index is the first that it can
//! hold. It is created under another name, its head is written and synced, it is renamed, and the directory
//! is synced, before anything refers to it.
//!
//! # The end of the log
//! After a crash the last batch may be torn. It is cut, since nothing in it was acknowledged. A log with
//! damage anywhere else is refused, because later entries may have been acknowledged, and a member that loses
//! acknowledged entries breaks its cluster. Two things distinguish the cases. A sector that was not written
//! reads as zeros, because space is reserved as zeros. And each batch begins with a mark, which is written
//! only after everything before it was synced: a mark that follows a bad record proves that the record had
//! been durable. To etcd's readers a mark is an ordinary checksum record.
//!
//! ```text
//!  head ─┬─ mark  e1 e2 e3 state ─┬─ mark  e4 e5 ~~~~ e7 ─┬─ 0000…
//!        └ synced                 └ synced      └ lost sector: torn, cut before it
//!
//!  head ─┬─ mark  e1 ~~ e3 state ─┬─ mark  e4 e5 e6 e7 ───┬─ 0000…
//!        └ synced    └ damage: a mark follows, so refused └
//! ```
//!
//! A cut is also refused if it would remove entries up to the database's index or the commit index.
//!
//! A crash does not make a file shorter than its synced length. So a last segment that ends before the length
//! in its first record was truncated, and is refused. A segment written by an earlier release lacks this
//! length, and gets a record with it together with its next batch.
//!
//! Three kinds of loss look like the regular end of the log: the truncation of a segment that could not be
//! preallocated, a deleted last segment, and zeroed last records. They are detected only if the database or
//! the commit index is ahead of the remaining log.
//!
//! A batch may itself contain sectors of zeros, and one flipped bit would then make it look torn. So the next
//! mark is written right after such a batch, without waiting for the next batch. A sector that cannot be read
//! is damage. A [`LogScrub`] finds damage while the log is in use.
//!
//! Ahead of small batches, the reserved space is overwritten with zeros, which makes a sync cheaper
//! (`zeros.rs`).
//!
//! # Reading while it is written
//! Raft keeps the end of the log in memory. Older entries, for a follower that is behind, are read back by a
//! [`LogReader`]: the last version of each, and only durable ones.
//!
//! # Failure
//! After a failed write, sync or rename the state of the disk is unknown, so the [`Wal`] refuses every
//! further call and the member stops. A restart reads what is on the disk.
//!
//! # Terms
//! *Behind* a record or an index always means later in the log. The *head* of a segment is its first records,
//! and the *tail* of the log is its end. A *reservation* is the record with the length that is reserved for a
//! segment's file. `planted::is` enables a deliberate bug, in test builds only.
//! A *frame* is the eight bytes with a record's length. A *snapshot marker* is a snapshot record.
//!
//! # Left out
//! The crate has no thread: the owner calls [`Wal::prepare`] between batches.

mod disk;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
#[cfg(any(test, feature = "fuzzing"))]
mod memory;
mod reader;
mod record;
mod recovery;
mod replay;
mod scrub;
mod segment;
mod torn;
mod writer;
mod zeros;

#[cfg(test)]
mod tests;

pub use disk::{Disk, DiskFile, Guard, Locked, RealDisk, own_as_directory};
pub use error::WalError;
pub use reader::LogReader;
pub use recovery::{Recovered, Repair};
pub use scrub::LogScrub;
pub use writer::{Options, Wal};
