//! Reads and writes etcd's snapshot file, a bbolt database.
//!
//! **Problem.** Snapshots between etcd members, backups by `etcdctl snapshot save` and the files that
//! `etcdutl` restores are copies of etcd's backend file: a B+tree in pages, written by the Go library bbolt.
//! Cairn stores its state in another format, so it only reads or writes such a file completely, in key order.
//!
//! **Idea.** One pass in order needs neither a free list nor a cache. [`Writer`] takes sorted pairs and
//! writes the tree from left to right and bottom up; [`Reader`] reads it in the same order. Both hold a few
//! pages per level of the tree, whatever the file's size. [`Scan`] reads the writer's output while it
//! arrives.
//!
//! # The format
//!
//! All numbers are little endian. A file consists of pages of one size, which is 4096 bytes in files written
//! here. A larger page continues in the pages that follow it, its *overflow*. Every page begins with a
//! header of 16 bytes:
//!
//! | bytes | field | |
//! |---|---|---|
//! | 0..8 | id | the page's position in the file, in pages |
//! | 8..10 | flags | 1 branch, 2 leaf, 4 meta, 16 free list |
//! | 10..12 | count | number of elements |
//! | 12..16 | overflow | number of further pages that belong to this one |
//!
//! Elements of 16 bytes follow, then the bytes of their keys and values in the same order. `position`
//! is relative to the first byte of the element itself:
//!
//! | branch element | leaf element |
//! |---|---|
//! | position u32, key length u32, child page u64 | flags u32 (1: the value is a bucket), position u32, key length u32, value length u32 |
//!
//! Pages 0 and 1 are meta pages. After the header they contain: magic `0xED0CDAED`, version 2, page size,
//! flags (each u32); the root bucket (page, sequence), the free list's page, the number of pages in use, the
//! transaction's id (each u64) and an FNV-64a hash of these fields. The valid meta page with the higher
//! transaction id is used. The root bucket has one entry for each other bucket, whose value is (root page,
//! sequence). The sequence is bbolt's counter of that bucket. A small bucket is stored *inline*: its value is
//! (0, sequence), followed by its only leaf page.
//!
//! Other pages have no checksum. So a file from `etcdctl snapshot save` ends with a SHA-256 of the whole
//! database: see [`digest`].
//!
//! Left out: nested buckets (etcd has none), changes in place, page sizes other than 4096 when writing, and
//! free pages.
#![forbid(unsafe_code)]

pub mod digest;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod page;
mod reader;
mod scan;
mod source;
mod tree;
mod walk;
mod writer;

pub use error::Error;
pub use reader::{Pair, Pairs, Reader};
pub use scan::{REVISIONS, Scan};
pub use writer::{Layout, MAX_KEY, MAX_VALUE, PAGE, Writer};
