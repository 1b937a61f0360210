//! The durable store: a write buffer over redb. No other crate uses redb.
//!
//! # The problem
//!
//! The effects of a committed command must be readable at once, and an fsync per command would be far too
//! slow. The log is durable already, so the store may lag behind it, but it must contain exactly the effects
//! of the log up to its *consistent index*. If the index were ahead of the effects, a restart would lose
//! them; if it were behind, they would be applied twice. In both cases the member would silently diverge from
//! the others.
//!
//! # The idea
//!
//! A *row* is one revision of one key, and its *record* is the encoded `KeyValue`. *Tables* are etcd's other
//! buckets, such as leases and users.
//!
//! New rows go into a *generation*, a skip list that readers search at once. At the end of a batch of entries
//! the writer *seals* the batch: its rows, table changes and index belong together from then on. A *flush*,
//! on a thread of its own, writes complete batches in one redb transaction, index included. Then it
//! *publishes* a new snapshot for readers, with the rows in redb and without their generations.
//!
//! | | open batch | sealed | flushed |
//! |---|---|---|---|
//! | readers of rows see it | yes | yes | yes |
//! | readers of tables see it | no | yes | yes |
//! | there after a crash | no | no | yes |
//! | `consistent()` covers it | no | no | yes |
//!
//! A reader takes the snapshot as one `Arc`: the generations, newest first, and a redb read transaction below
//! them. Rows are never removed from a generation, so a reader finds each row in one of the two places.
//!
//! # Invariants
//!
//! - Only [`Backend::flush`] changes what is stored. Removals and local table changes are queued behind the
//!   batches that precede them. (A new store, a defragmentation's copy and a received snapshot are written
//!   under another name first.)
//! - A removal never becomes durable before the batch that wrote the row, nor a table change before earlier
//!   removals.
//! - After a failed call to the disk, every call fails until a restart. The exception is a defragmentation,
//!   whose copy is dropped if it fails before the rename.
//! - The count of live bytes is updated and stored with every change.
//! - Memory is bounded: redb's cache by [`Options::cache_bytes`], the buffer by [`Options::buffer_bytes`], at
//!   which [`Backend::wait_for_room`] blocks the writer.
//!
//! # On disk
//!
//! There is one redb table per etcd bucket. Rows are in `key` under 17 bytes of revision, with a tag and a
//! checksum before the record. The table `cairn` has the format and the count of live bytes. Long values are
//! packed in a table of their own (`values.rs`), so reading only the keys ([`View::for_each_head`]) reads a
//! small part of the store. Commits contain the allocator's state (redb's quick repair), so a start after a
//! crash takes milliseconds.
//!
//! New rows reuse the space of removed ones (`removal.rs`). redb doubles a growing file and truncates only
//! free space at its end, so [`StoreFile::defragment`] returns space to the file system by copying the live
//! data to a new file while reads and writes continue. The same copy converts a store of the previous format.
//!
//! A thread that must not wait for the disk reads within [`without_waiting`] (`cached.rs`).
//!
//! # Compression
//!
//! With [`Options::compresses`], long values are compressed on their way into redb (`compressor.rs`). A row
//! keeps the length and the checksum of its uncompressed value, so hashes, live bytes and exports do not
//! change. Such a store has a format of its own. A copy that is made without the option has the plain format
//! again.
//!
//! # Damage
//!
//! Every commit of redb stores a hash tree over all tables (`page.rs`), and every page is checked against it
//! when it is read from the disk (`checksums.rs`). So a read returns what was committed, all of it, or
//! [`Error::Corrupt`] with the file's name. A long value is checked against its row instead (`direct.rs`). A
//! sector that cannot be read is damage too. [`StoreFile::scrub`] checks the pages and the values that no
//! request reads. Stores of all earlier releases have this tree.
//!
//! # Snapshots for other members
//!
//! [`Backend::export`] writes a redb read transaction as etcd's backend file, in one pass and without a lock.
//! [`Backend::receive`] makes a new store of such a file beside this one, which then replaces it for all
//! handles. Reads that have begun continue in the old store. Cairn's members send each other a format that
//! needs no file (`pairs.rs`).
//!
//! # Left out
//!
//! The callers decide what rows mean, which rows a compaction removes, and when to flush.
//!
//! # Other terms
//!
//! - *Live bytes* are the size of the rows and table entries that exist, without free space.
//! - A *medium* holds the bytes of a store: a file, memory, or the simulator's disk.
//! - A *draft* is a new store under construction, which a crash discards.
//! - A long value is stored *apart* from its row, in the *stream* of all long values (`values.rs`).
//! - Background work *gives way* to clients by resting between its steps ([`pace`]).
//! - `planted::is` enables a deliberate bug, in test builds only.
//! - A *span* is the place of one value in the stream of long values. The stream is stored in *blocks* of
//!   equal size.

mod advice;
mod backend;
mod body;
mod buffer;
mod cached;
mod checksums;
mod compressed_row;
mod compressor;
mod copy;
mod db_hard_link;
mod dictionaries;
mod direct;
mod error;
mod export;
mod flush;
pub mod footprint;
mod hash;
mod health;
mod held_pages;
mod install;
mod log_position;
mod medium;
mod open;
pub mod pace;
mod page;
mod pairs;
mod removal;
mod scrub;
mod sync_step;
mod tables;
mod tombstones;
mod unnamed;
mod values;
mod view;
mod write_behind;
mod written;

pub use advice::RandomReads;
pub use backend::Backend;
pub use cached::{Caches, Miss, if_cached, may_wait, without_waiting};
pub use copy::StoreFile;
pub use error::Error;
pub use export::Export;
pub use hash::LongValues;
pub use health::Closing;
pub use install::{Incoming, Installed, Receiving, Siblings, Target};
pub use log_position::LogPosition;
pub use pairs::PAIRS_MAGIC;
pub use redb::StorageBackend;
pub use removal::Repacking;
pub use scrub::{ScrubCursor, check_file};
pub use tables::{Consistent, Row, RowKey, Seal, Table, TableOp, row_key};
pub use tombstones::Tombstones;
pub use view::{FoundRecord, View};

use bytes::Bytes;
use std::path::PathBuf;

/// The location of the store.
#[derive(Debug)]
pub enum Storage {
    /// A file, created if absent.
    File(PathBuf),
    /// Another medium, such as the simulator's disk.
    Custom(Box<dyn StorageBackend>),
    /// Another medium that, like a file, can be replaced by one [beside](Target::Beside) it.
    Replaceable(Box<dyn StorageBackend>, Box<dyn Siblings>),
}

impl Storage {
    /// A new store in memory.
    pub fn memory() -> Storage {
        Storage::Custom(Box::new(redb::backends::InMemoryBackend::new()))
    }
}

/// Limits of the store.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Size of redb's page cache, in bytes. The cached positions of long values take up to an eighth of this
    /// size in addition.
    pub cache_bytes: usize,
    /// A flush is due once the write buffer has this many bytes. It is also the most bytes that one
    /// transaction writes when the store is copied.
    pub flush_bytes: usize,
    /// Buffered bytes above which `wait_for_room` blocks the writer.
    pub buffer_bytes: usize,
    /// Maximum number of rows, table changes and removals in one flush, where each KiB of a large row counts
    /// as a row. A larger batch is flushed alone.
    pub flush_rows: usize,
    /// Values of at least this length in bytes are *long*, and are stored apart from their rows.
    pub apart_bytes: usize,
    /// Whether long values are compressed when they are written. Compressed values can be read in any case.
    pub compresses: bool,
    /// The bytes of sampled values from which a dictionary is trained. The dictionary has a 32nd of that
    /// size.
    pub sample_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            cache_bytes: 128 << 20,
            flush_bytes: 4 << 20,
            buffer_bytes: 128 << 20,
            flush_rows: 16_384,
            apart_bytes: 512,
            compresses: false,
            sample_bytes: 2 << 20,
        }
    }
}

impl Options {
    /// The options for command-line tools and conversions, with a small cache. These write and read rows in
    /// order, so a large cache gains nothing. They may also run in a member's small container, and share its
    /// memory limit.
    pub fn sequential() -> Self {
        Options { cache_bytes: 4 << 20, ..Options::default() }
    }

    /// The bytes that one transaction writes to a draft. A third of the cache leaves a margin: if a
    /// transaction exceeded half of the cache, redb would write pages out and read them back.
    fn draft_bytes(&self) -> usize {
        self.flush_bytes.min((self.cache_bytes / 3).max(1 << 20))
    }
}

/// The result of a flush.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flushed {
    /// The durable consistent index.
    pub index: u64,
    /// The term of the entry at that index.
    pub term: u64,
    /// The raft configuration at this index in etcd's JSON; `None` before the first one.
    pub conf_state: Option<Bytes>,
    /// Rows written.
    pub rows: usize,
    /// Bytes of rows and table values written.
    pub bytes: usize,
    /// Whether sealed batches are left for another flush.
    pub more: bool,
}
