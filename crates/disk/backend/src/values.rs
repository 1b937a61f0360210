//! Long values, packed beside the rows.
//!
//! redb stores a row that fills more than half of a page in pages of its own, whose number is a power of two:
//! a value of 2,000 bytes takes 4,096, one of 10,000 takes 16,384. So the value field of a long record is
//! appended to a stream of bytes, which is split into blocks that fill their pages exactly. The row holds the
//! rest of the record and the position of its value in the stream.
//!
//! ```text
//! rows      4.0 [key=a ... @0 +2003]   5.0 [key=b ... @2003 +9003]   6.0 [key=c, a short value]
//! values    0: aaaabbbbbbbbbbbb        1: bbbbbb
//! ```
//!
//! Reading all keys only reads the rows. Rows and values are in tables of the same redb database, so commits
//! and snapshots include both.
//!
//! Bytes that no longer belong to a row are *dead*. A block is removed once all its bytes are dead. Until
//! then the table `dead_values` counts its dead bytes. `removal.rs` keeps the total of dead bytes bounded.
//!
//! Invariant: every block but the last is full.

use crate::error::{Error, failed};
use bytes::BufMut;
use redb::{AccessGuard, ReadTransaction, ReadableTable, Table, TableDefinition, WriteTransaction};
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

/// The blocks by number. New values are appended after the last existing block, so a number is reused only if
/// all later blocks were removed too.
pub(crate) const VALUES: TableDefinition<'static, u64, &'static [u8]> = TableDefinition::new("values");

/// The number of dead bytes in each block that has any.
pub(crate) const DEAD_VALUES: TableDefinition<'static, u64, u32> = TableDefinition::new("dead_values");

/// The size of a block in bytes. With the 16 bytes that redb adds, it is two pages.
pub(crate) const BLOCK: usize = BLOCK_PAGE - 16;
/// The bytes that a full block occupies in redb's file.
pub(crate) const BLOCK_PAGE: usize = 2 * 4096;

/// The number of bytes that an [`Appender`] collects before it writes them. Blocks are written together,
/// because each separate insertion would rewrite the branch page above the block in redb's tree.
const BATCH: usize = 32 * BLOCK;

/// The position of a row's value in the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) begin: u64,
    pub(crate) length: u32,
}

impl Span {
    /// Reads the blocks of this span into the caches.
    pub(crate) fn prefetch(self, values: &impl ReadableTable<u64, &'static [u8]>) -> Result<(), Error> {
        self.pieces().try_for_each(|(block, _)| values.get(block).map(drop).map_err(failed))
    }

    /// This span's share of the dead bytes in its blocks, in proportion to its part of their live bytes.
    pub(crate) fn dead_share(self, dead: &impl ReadableTable<u64, u32>) -> Result<u64, Error> {
        let mut share = 0;
        for (block, bytes) in self.pieces().filter(|(_, bytes)| bytes.len() < BLOCK) {
            let dead = dead.get(block).map_err(failed)?.map_or(0, |count| count.value() as usize);
            share += dead * bytes.len() / BLOCK.saturating_sub(dead).max(bytes.len());
        }
        Ok(share as u64)
    }

    /// The blocks that contain this span, each with the span's range within it.
    pub(crate) fn pieces(self) -> impl Iterator<Item = (u64, Range<usize>)> {
        let mut begin = self.begin;
        let end = begin.saturating_add(u64::from(self.length));
        std::iter::from_fn(move || {
            let block = begin / BLOCK as u64;
            let from = (begin % BLOCK as u64) as usize;
            let length = (end - begin).min((BLOCK - from) as u64) as usize;
            begin += length as u64;
            (length > 0).then_some((block, from..from + length))
        })
    }
}

/// The position of the value field in an encoded `KeyValue`, including the field's tag and length. `None` if
/// `record` is malformed or has no value field.
pub(crate) fn value_field(record: &[u8]) -> Option<Range<usize>> {
    // The protobuf tag of field 5, `value`, with wire type 2 (length-delimited). Wire type 0 is a varint.
    const VALUE: u8 = 5 << 3 | 2;
    let mut at = 0;
    while let Some(&tag) = record.get(at) {
        let mut rest = &record[at + 1..];
        let number = prost::encoding::decode_varint(&mut rest).ok()?;
        let after = record.len() - rest.len();
        let end = match tag & 7 {
            0 => after,
            2 => after.checked_add(usize::try_from(number).ok()?).filter(|end| *end <= record.len())?,
            _ => return None,
        };
        if tag == VALUE {
            return Some(at..end);
        }
        at = end;
    }
    None
}

pub(crate) fn length_of(value: &[u8]) -> Result<u32, Error> {
    u32::try_from(value.len())
        .map_err(|_| Error::Storage("a value is too large to store (4 GiB or more)".into()))
}

/// Appends to the stream, in one transaction.
pub(crate) struct Appender<'t> {
    table: Table<'t, u64, &'static [u8]>,
    /// The number of the block at which `open` begins.
    block: u64,
    /// The last bytes of the stream, from the start of `block` on, which wait to be written.
    open: Vec<u8>,
}

impl<'t> Appender<'t> {
    pub(crate) fn new(transaction: &'t WriteTransaction) -> Result<Appender<'t>, Error> {
        let table = transaction.open_table(VALUES).map_err(failed)?;
        let last = table.last().map_err(failed)?.map(|(number, bytes)| match bytes.value() {
            full if full.len() >= BLOCK => (number.value() + 1, Vec::new()),
            part => (number.value(), part.to_vec()),
        });
        let (block, open) = last.unwrap_or_default();
        Ok(Appender { table, block, open })
    }

    /// Appends these bytes and returns their position.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<Span, Error> {
        let length = length_of(bytes)?;
        let begin = self.block * BLOCK as u64 + self.open.len() as u64;
        let mut rest = bytes;
        while !rest.is_empty() {
            let (now, later) = rest.split_at(rest.len().min(BATCH - self.open.len()));
            self.open.extend_from_slice(now);
            rest = later;
            if self.open.len() == BATCH {
                self.write()?;
            }
        }
        Ok(Span { begin, length })
    }

    /// Writes the remaining blocks, of which the last may not be full.
    pub(crate) fn finish(mut self) -> Result<(), Error> {
        self.write()
    }

    fn write(&mut self) -> Result<(), Error> {
        let mut blocks = (self.block..).zip(self.open.chunks(BLOCK));
        let Some((number, first)) = blocks.next() else { return Ok(()) };
        // The first block may already be stored in part, and a cursor cannot replace an entry.
        self.table.insert(number, first).map_err(failed)?;
        let mut end = self.table.upper_bound_mut(Bound::<u64>::Unbounded).map_err(failed)?;
        for (number, bytes) in blocks {
            end.insert_before(number, bytes).map_err(failed)?;
        }
        end.close().map_err(failed)?;
        self.block += (self.open.len() / BLOCK) as u64;
        self.open.clear();
        Ok(())
    }
}

/// Counts these bytes as dead, and removes blocks without live bytes.
pub(crate) fn mark_dead(transaction: &WriteTransaction, spans: &[Span]) -> Result<(), Error> {
    let mut blocks: BTreeMap<u64, usize> = BTreeMap::new();
    for (block, bytes) in spans.iter().flat_map(|span| span.pieces()) {
        *blocks.entry(block).or_default() += bytes.len();
    }
    let mut values = transaction.open_table(VALUES).map_err(failed)?;
    let mut dead = transaction.open_table(DEAD_VALUES).map_err(failed)?;
    let last = values.last().map_err(failed)?.map(|(number, bytes)| (number.value(), bytes.value().len()));
    let mut emptied = Vec::new();
    for (block, bytes) in blocks {
        // Counts the work, and rests if this thread gives way to clients.
        crate::pace::worked(bytes);
        let before = dead.get(block).map_err(failed)?.map_or(0, |count| count.value() as usize);
        let length = last.filter(|(number, _)| *number == block).map_or(BLOCK, |(_, length)| length);
        let now = before + bytes;
        if now > length {
            return Err(Error::Corrupt(format!(
                "value block {block} counts {now} deleted bytes, but has only {length} bytes"
            )));
        }
        if now == length {
            emptied.push(block);
            dead.remove(block).map_err(failed)?;
        } else {
            dead.insert(block, now as u32).map_err(failed)?;
        }
    }
    // Blocks are removed in ranges, since each separate removal would rewrite the branch page above it.
    for run in emptied.chunk_by(|block, next| block + 1 == *next) {
        values.retain_in(run[0]..=run[run.len() - 1], |_, _| false).map_err(failed)?;
    }
    Ok(())
}

/// The dead bytes of all blocks.
pub(crate) fn dead_bytes(transaction: &ReadTransaction) -> Result<u64, Error> {
    let dead = transaction.open_table(DEAD_VALUES).map_err(failed)?;
    dead.iter().map_err(failed)?.map(|entry| Ok(u64::from(entry.map_err(failed)?.1.value()))).sum()
}

/// Reads spans. It keeps the last block, which the next value of a scan usually shares.
pub(crate) struct Reader<'t, T> {
    values: &'t T,
    last: Option<(u64, AccessGuard<'t, &'static [u8]>)>,
}

impl<'t, T: ReadableTable<u64, &'static [u8]>> Reader<'t, T> {
    pub(crate) fn new(values: &'t T) -> Self {
        Reader { values, last: None }
    }

    /// Appends the bytes of a span to `into`.
    pub(crate) fn read(&mut self, span: Span, into: &mut impl BufMut) -> Result<(), Error> {
        for (block, bytes) in span.pieces() {
            if self.last.as_ref().is_none_or(|(number, _)| *number != block) {
                self.last = self.values.get(block).map_err(failed)?.map(|stored| (block, stored));
            }
            match self.last.as_ref().and_then(|(_, stored)| stored.value().get(bytes)) {
                Some(bytes) => into.put_slice(bytes),
                None => return Err(Error::Corrupt(format!("value block {block} is missing or truncated"))),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use redb::ReadableTableMetadata as _;

    #[test]
    fn the_value_field_is_found_in_a_record_and_in_nothing_else() {
        let mut record = b"\x0a\x01k\x10\x02\x18\x80\x01\x20\x01\x2a\xac\x02".to_vec();
        record.extend([7; 300]);
        record.extend(b"\x30\x09");
        assert_eq!(value_field(&record), Some(10..313));
        assert_eq!(value_field(&record[..200]), None, "cut off");
        assert_eq!(value_field(b"\x0a\x01k"), None, "a tombstone has no value");
        assert_eq!(value_field(&[1; 600]), None);
        assert_eq!(value_field(b""), None);
    }

    #[test]
    fn a_span_is_cut_where_blocks_end() {
        let block = BLOCK as u64;
        let pieces = |begin, length| Span { begin, length }.pieces().collect::<Vec<_>>();
        assert_eq!(pieces(block - 1, 2), [(0, BLOCK - 1..BLOCK), (1, 0..1)]);
        assert_eq!(pieces(2 * block, BLOCK as u32), [(2, 0..BLOCK)]);
        assert_eq!(pieces(5, 0), []);
    }

    #[test]
    fn blocks_fill_their_pages_and_are_removed_when_dead() {
        let database =
            redb::Builder::new().create_with_backend(redb::backends::InMemoryBackend::new()).unwrap();
        let write = |work: &mut dyn FnMut(&WriteTransaction)| {
            let transaction = database.begin_write().unwrap();
            work(&transaction);
            let pages = transaction.open_table(VALUES).unwrap().stats().unwrap();
            transaction.commit().unwrap();
            pages
        };
        let mut spans = Vec::new();
        // In several transactions, which continue the last block.
        for length in [3_000, 10_000, 40, 20_000, BLOCK - 100] {
            write(&mut |transaction| {
                let mut appender = Appender::new(transaction).unwrap();
                for byte in 0..20 {
                    spans.push((appender.push(&vec![byte; length]).unwrap(), byte));
                }
                appender.finish().unwrap();
            });
        }
        let stats = write(&mut |transaction| {
            let values = transaction.open_table(VALUES).unwrap();
            let mut reader = Reader::new(&values);
            for (span, byte) in &spans {
                let mut found = Vec::new();
                reader.read(*span, &mut found).unwrap();
                assert!(found == vec![*byte; span.length as usize]);
            }
        });
        assert!(stats.fragmented_bytes() < 3 * 8192, "{} bytes are empty", stats.fragmented_bytes());
        for part in spans.chunks(7) {
            let part: Vec<Span> = part.iter().map(|(span, _)| *span).collect();
            write(&mut |transaction| mark_dead(transaction, &part).unwrap());
        }
        write(&mut |transaction| {
            assert!(transaction.open_table(VALUES).unwrap().first().unwrap().is_none());
            assert!(transaction.open_table(DEAD_VALUES).unwrap().first().unwrap().is_none());
        });
    }
}
