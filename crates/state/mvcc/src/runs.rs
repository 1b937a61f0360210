//! Sorts rows by key, in less memory than the index that is built from them.
//!
//! Rows are read in the order of their revisions, in batches. Each batch is sorted by key and kept as a
//! [`Run`]. A run omits the prefix that a key shares with the previous key, and stores numbers as varints, so
//! that a row needs some 25 bytes. [`merge`] then merges all runs, and frees each chunk of a run once it is
//! read, while the index grows.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::Range;

use prost::encoding::{decode_varint, encode_varint};

use crate::history::Version;

/// Maximum number of rows in a batch, and of bytes of their keys, so that sorting stays in the CPU's cache.
const BATCH: usize = 1 << 17;
const BATCH_BYTES: usize = 32 << 20;

/// Size of a run's chunks, in bytes. A chunk is freed as soon as it was read. Larger chunks would share the
/// allocator's pages with the rest of their run, so the index could not reuse their memory.
const CHUNK: usize = 8 << 10;

/// The most bytes of a row without its key: eight varints.
const ROW_BYTES: usize = 8 * 10;

/// Rows in the order of their revisions.
#[derive(Default)]
pub(crate) struct Batch {
    rows: Vec<Row>,
    keys: Vec<u8>,
}

struct Row {
    version: Version,
    /// The position of the key in the batch's `keys`.
    key: Range<u32>,
}

impl Batch {
    pub(crate) fn push(&mut self, key: &[u8], version: Version) {
        let offset = |at: usize| u32::try_from(at).expect("the keys of a batch are shorter than 4 GiB");
        let begin = self.keys.len();
        self.keys.extend_from_slice(key);
        self.rows.push(Row { version, key: offset(begin)..offset(self.keys.len()) });
    }

    pub(crate) fn is_full(&self) -> bool {
        self.rows.len() >= BATCH || self.keys.len() >= BATCH_BYTES
    }

    /// Empties the batch into a run, sorted by key and then by revision. Keys are first compared by the eight
    /// bytes after the prefix that all share, and completely only if these are equal.
    pub(crate) fn sort(&mut self) -> Run {
        let prefix = self.common_prefix();
        // For each row, the first eight bytes of its key after the prefix, and its position in the batch.
        let mut order: Vec<(u64, u32)> =
            (0..self.rows.len()).map(|row| (head(&self.key(row)[prefix..]), row as u32)).collect();
        order.sort_unstable_by(|a, b| {
            let keys = || self.key(a.1 as usize).cmp(self.key(b.1 as usize));
            a.0.cmp(&b.0).then_with(keys).then(a.1.cmp(&b.1))
        });
        let mut run = Run::default();
        if !self.rows.is_empty() {
            run.prefix = self.key(0)[..prefix].to_vec();
        }
        let mut before: &[u8] = &[];
        for (_, row) in order {
            let key = self.key(row as usize);
            run.push(before, key, &self.rows[row as usize].version);
            before = key;
        }
        self.rows.clear();
        self.keys.clear();
        run
    }

    fn key(&self, row: usize) -> &[u8] {
        let key = &self.rows[row].key;
        &self.keys[key.start as usize..key.end as usize]
    }

    /// The length of the prefix that all keys share.
    fn common_prefix(&self) -> usize {
        if self.rows.is_empty() {
            return 0;
        }
        let first = self.key(0);
        let shared = |len: usize, row: usize| shared(&first[..len], self.key(row));
        (1..self.rows.len()).fold(first.len(), shared)
    }
}

/// The length of the common prefix of two keys.
fn shared(a: &[u8], b: &[u8]) -> usize {
    if b.starts_with(a) { a.len() } else { a.iter().zip(b).take_while(|(a, b)| a == b).count() }
}

/// The first eight bytes as a number, which sorts as they do.
fn head(key: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    let len = key.len().min(8);
    bytes[..len].copy_from_slice(&key[..len]);
    u64::from_be_bytes(bytes)
}

/// Rows sorted by key.
#[derive(Default)]
pub(crate) struct Run {
    /// The common prefix of all keys in the run.
    prefix: Vec<u8>,
    /// For each row the length of the prefix shared with the previous key, the rest of the key, and the
    /// version.
    chunks: Vec<Vec<u8>>,
}

impl Run {
    /// Appends a row. `before` is the key of the previous row.
    fn push(&mut self, before: &[u8], key: &[u8], version: &Version) {
        let shared = shared(before, key);
        let most = key.len() - shared + ROW_BYTES;
        if self.chunks.last().is_none_or(|chunk| chunk.len() + most > chunk.capacity()) {
            // `most` bounds the encoded size of this row. A long row gets a chunk of just that size, because
            // long rows would leave much of a regular chunk unused.
            self.chunks.push(Vec::with_capacity(if most < CHUNK / 8 { CHUNK } else { most }));
        }
        let chunk = self.chunks.last_mut().expect("one was pushed");
        encode_varint(shared as u64, chunk);
        encode_varint((key.len() - shared) as u64, chunk);
        chunk.extend_from_slice(&key[shared..]);
        let Version { main, create, version, lease, sub, length } = *version;
        encode_varint(version as u64, chunk);
        encode_varint(main as u64, chunk);
        encode_varint(sub.into(), chunk);
        encode_varint(length.into(), chunk);
        // A tombstone has version 0, and neither a create revision nor a lease.
        if version != 0 {
            encode_varint(main.wrapping_sub(create) as u64, chunk);
            encode_varint(lease as u64, chunk);
        }
    }
}

/// The position in a run that is being merged.
struct Cursor {
    /// The number of the run. Of two rows with the same key, that of the earlier run is older.
    run: usize,
    chunks: std::vec::IntoIter<Vec<u8>>,
    chunk: Vec<u8>,
    /// The offset of the next row in `chunk`.
    at: usize,
    key: Vec<u8>,
    /// The first eight bytes of the key after the prefix that all runs share, as a number. It decides most
    /// comparisons.
    head: u64,
    version: Version,
}

impl Cursor {
    /// Reads the next row; false after the last. `prefix` is the length of the prefix that all keys share.
    fn advance(&mut self, prefix: usize) -> bool {
        while self.at == self.chunk.len() {
            let Some(next) = self.chunks.next() else { return false };
            (self.chunk, self.at) = (next, 0);
        }
        let mut bytes = &self.chunk[self.at..];
        let shared = number(&mut bytes) as usize;
        let (rest, mut bytes) = {
            let length = number(&mut bytes) as usize;
            bytes.split_at(length)
        };
        self.key.truncate(shared);
        self.key.extend_from_slice(rest);
        let version = number(&mut bytes) as i64;
        let main = number(&mut bytes) as i64;
        let sub = number(&mut bytes) as u32;
        let length = number(&mut bytes) as u32;
        let mut now = Version { main, create: 0, version, lease: 0, sub, length };
        if version != 0 {
            now.create = main.wrapping_sub(number(&mut bytes) as i64);
            now.lease = number(&mut bytes) as i64;
        }
        self.version = now;
        self.head = head(&self.key[prefix..]);
        self.at = self.chunk.len() - bytes.len();
        true
    }
}

fn number(bytes: &mut &[u8]) -> u64 {
    decode_varint(bytes).expect("a run holds what was put there")
}

/// Reversed, so that the cursor with the first row is at the top of the heap.
impl Ord for Cursor {
    fn cmp(&self, other: &Cursor) -> Ordering {
        let keys = || other.key.cmp(&self.key);
        other.head.cmp(&self.head).then_with(keys).then(other.run.cmp(&self.run))
    }
}

impl PartialOrd for Cursor {
    fn partial_cmp(&self, other: &Cursor) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Cursor {
    fn eq(&self, other: &Cursor) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Cursor {}

/// Visits the rows of all runs by key and then by revision. The runs must be in the order of their revisions.
pub(crate) fn merge(runs: Vec<Run>, mut visit: impl FnMut(&[u8], Version)) {
    let mut cursors: BinaryHeap<Box<Cursor>> = BinaryHeap::with_capacity(runs.len());
    let filled = || runs.iter().filter(|run| !run.chunks.is_empty()).map(|run| &run.prefix[..]);
    let prefix = filled().reduce(|a, b| &a[..shared(a, b)]).map_or(0, <[u8]>::len);
    for (run, Run { chunks, .. }) in runs.into_iter().enumerate() {
        let chunks = chunks.into_iter();
        // A placeholder, which the first `advance` overwrites.
        let version = Version::tombstone(crate::revision::Revision::new(0, 0), 0);
        let mut cursor = Cursor { run, chunks, chunk: Vec::new(), at: 0, key: Vec::new(), head: 0, version };
        if cursor.advance(prefix) {
            cursors.push(Box::new(cursor));
        }
    }
    while let Some(mut first) = cursors.peek_mut() {
        visit(&first.key, first.version);
        if !first.advance(prefix) {
            PeekMut::pop(first);
        }
    }
}
