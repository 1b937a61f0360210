//! Snapshots for readers: generations of buffered rows over one redb read transaction.
//!
//! A flush publishes a new [`Snapshot`] in one step, with the rows in redb and without their generations. So
//! a reader never misses a row that is moved from the buffer to redb. A row may be in both places if it was
//! flushed while its generation was still growing.

use crate::buffer::Generation;
use crate::dictionaries::Decompressor;
use crate::direct::{Blocks, DirectReader};
use crate::error::{Error, failed};
use crate::hash::{LongValues, append_row, append_stored};
use crate::health::Health;
use crate::medium::Medium;
use crate::tables::{Field, ROWS, Row, RowKey, Stored, Table, decode_row, row_damaged};
use crate::values::{self, VALUES};
use bytes::Bytes;
use redb::{
    Database, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata,
};
use std::ops::{Bound, ControlFlow, Range, RangeInclusive};
use std::sync::Arc;

/// The durable part: one redb read transaction with the table of rows open.
///
/// It pins the pages of its commit. The `Durable` of the published snapshot lives until the next flush, so
/// the reuse of freed pages is delayed by one flush.
pub(crate) struct Durable {
    // The order matters: tables and transactions must be dropped before the database.
    pub(crate) rows: ReadOnlyTable<&'static RowKey, &'static [u8]>,
    pub(crate) values: ReadOnlyTable<u64, &'static [u8]>,
    transaction: ReadTransaction,
    decompressor: Decompressor,
    /// Locates long values in the file, to read them directly and without redb.
    pub(crate) blocks: Blocks,
    database: Arc<Database>,
}

impl Durable {
    /// Opens a read transaction on the last commit. No other commit may run during this call.
    pub(crate) fn of(database: &Arc<Database>, medium: &Medium) -> Result<Durable, Error> {
        let transaction = database.begin_read().map_err(failed)?;
        let rows = transaction.open_table(ROWS).map_err(failed)?;
        let values = transaction.open_table(VALUES).map_err(failed)?;
        Ok(Durable {
            rows,
            values,
            transaction,
            decompressor: Decompressor::default(),
            blocks: Blocks::of(medium),
            database: database.clone(),
        })
    }

    pub(crate) fn log_position(&self) -> Result<crate::LogPosition, Error> {
        crate::LogPosition::of_transaction(&self.transaction)
    }

    pub(crate) fn is_of(&self, database: &Arc<Database>) -> bool {
        Arc::ptr_eq(&self.database, database)
    }

    pub(crate) fn reader(&self) -> RowReader<'_> {
        RowReader {
            durable: self,
            frame: Vec::new(),
            direct: DirectReader::default(),
            values: values::Reader::new(&self.values),
            record_buffer: Vec::new(),
        }
    }

    /// The number of `Durable`s that are open on this database: all references to it except the writer's.
    pub(crate) fn open(&self) -> usize {
        Arc::strong_count(&self.database) - 1
    }

    pub(crate) fn transaction(&self) -> &ReadTransaction {
        &self.transaction
    }

    pub(crate) fn table(&self, table: Table) -> Result<ReadOnlyTable<&'static [u8], &'static [u8]>, Error> {
        self.transaction.open_table(table.definition()).map_err(failed)
    }
}

/// Reads the whole records of stored rows.
pub(crate) struct RowReader<'t> {
    durable: &'t Durable,
    /// The buffer into which a compressed value is read before it is decompressed.
    frame: Vec<u8>,
    direct: DirectReader,
    values: values::Reader<'t, ReadOnlyTable<u64, &'static [u8]>>,
    /// The last record that had to be assembled.
    record_buffer: Vec<u8>,
}

impl RowReader<'_> {
    /// The tombstone flag and the record.
    pub(crate) fn record<'a>(
        &'a mut self,
        key: &RowKey,
        stored: &'a [u8],
    ) -> Result<(bool, &'a [u8]), Error> {
        self.assemble(key, decode_row(key, stored)?)
    }

    /// The tombstone flag and the record of a decoded row. A record whose value is stored apart is assembled
    /// in `record_buffer`.
    fn assemble<'a>(&'a mut self, key: &RowKey, row: Stored<'a>) -> Result<(bool, &'a [u8]), Error> {
        if let Stored::Whole { tombstone, record } = row {
            return Ok((tombstone, record));
        }
        let mut record_buffer = std::mem::take(&mut self.record_buffer);
        record_buffer.reserve_exact(row.record_len().saturating_sub(record_buffer.len()));
        record_buffer.resize(row.record_len(), 0);
        self.copy_record(key, row, &mut record_buffer)?;
        self.record_buffer = record_buffer;
        Ok((false, &self.record_buffer))
    }

    /// Fills `into`, which has the length of the row's record, with that record.
    fn copy_record(&mut self, key: &RowKey, row: Stored<'_>, into: &mut [u8]) -> Result<(), Error> {
        let (rest, field, checksum, at) = match row {
            Stored::Whole { record, .. } => {
                into.copy_from_slice(record);
                return Ok(());
            }
            Stored::Apart { rest, field, checksum, at } => (rest, field, checksum, at),
        };
        // `rest` is the record without its value field, and `at` is the offset at which that field belongs.
        // Test builds count units of work, to check the cost of requests.
        planted::work::count(into.len() / 100);
        let value_end = at + field.length as usize;
        into[..at].copy_from_slice(&rest[..at]);
        into[value_end..].copy_from_slice(&rest[at..]);
        let value = &mut into[at..value_end];
        // The value is first read directly from the file, without redb. If that read fails or the checksum
        // differs, the value is read again through redb, and only a second failure counts as damage.
        for is_direct in [true, false] {
            if self.copy_value(field, is_direct, value)? && crc32c::crc32c(value) == checksum {
                return Ok(());
            }
        }
        Err(row_damaged(key))
    }

    /// Fills `into` with a value, which is not verified. False if the value is incomplete.
    fn copy_value(&mut self, field: Field, is_direct: bool, into: &mut [u8]) -> Result<bool, Error> {
        let Durable { decompressor, transaction, blocks, .. } = self.durable;
        let mut stored = match field.dictionary {
            Some(_) => {
                self.frame.resize(field.span.length as usize, 0);
                &mut self.frame[..]
            }
            None => &mut *into,
        };
        if !is_direct {
            self.values.read(field.span, &mut stored)?;
        } else if self.direct.read(blocks, field.span, &mut stored).is_none() {
            return Ok(false);
        }
        let Some(dictionary) = field.dictionary else { return Ok(true) };
        decompressor.decompress(transaction, dictionary, &self.frame, into)
    }

    /// Appends the stored bytes of a long value to `into`, without decompressing them.
    pub(crate) fn read_span(&mut self, span: values::Span, into: &mut Vec<u8>) -> Result<(), Error> {
        self.values.read(span, into)
    }

    /// As [`RowReader::record`], in an allocation of its own.
    pub(crate) fn row(&mut self, key: &RowKey, stored: &[u8]) -> Result<Row, Error> {
        let (tombstone, record) = self.record(key, stored)?;
        // A record that is stored whole is shorter than its encoded row, and is copied. A record that is not
        // shorter has its value stored apart, and was assembled in `record_buffer`, which is taken instead of
        // copied.
        let copy = (record.len() < stored.len()).then(|| Bytes::copy_from_slice(record));
        Ok(Row { tombstone, record: copy.unwrap_or_else(|| std::mem::take(&mut self.record_buffer).into()) })
    }
}

/// A record that [`View::read_each`] has found. If its value is stored apart, that value is not read yet.
pub struct FoundRecord<'a, 't> {
    reader: &'a mut RowReader<'t>,
    key: &'a RowKey,
    row: Stored<'a>,
}

impl<'a> FoundRecord<'a, '_> {
    /// The length of the record in bytes.
    #[inline]
    pub fn length(&self) -> usize {
        self.row.record_len()
    }

    /// The record, unless its value is stored apart and has yet to be read.
    #[inline]
    pub fn if_whole(&self) -> Option<&'a [u8]> {
        if let Stored::Whole { record, .. } = self.row { Some(record) } else { None }
    }

    /// Reads the record.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn read(self) -> Result<&'a [u8], Error> {
        Ok(self.reader.assemble(self.key, self.row)?.1)
    }

    /// Reads the record into a buffer of exactly its length, which saves a copy of a long value.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn read_into(self, into: &mut [u8]) -> Result<(), Error> {
        self.reader.copy_record(self.key, self.row, into)
    }
}

/// The state of the store that readers see.
#[derive(Clone)]
pub(crate) struct Snapshot {
    /// Newest first. Only the first generation still gets new rows.
    pub(crate) generations: Vec<Arc<Generation>>,
    pub(crate) durable: Arc<Durable>,
}

impl Snapshot {
    /// Reads one row in place: `(tombstone, record)`.
    pub(crate) fn read<T>(
        &self,
        key: &RowKey,
        reader: &mut RowReader<'_>,
        read: impl FnOnce(bool, &[u8]) -> T,
    ) -> Result<Option<T>, Error> {
        if let Some(row) = self.buffered(key) {
            return Ok(Some(read(row.tombstone, &row.record)));
        }
        let Some(stored) = self.durable.rows.get(key).map_err(failed)? else {
            return Ok(None);
        };
        reader.record(key, stored.value()).map(|(tombstone, record)| Some(read(tombstone, record)))
    }

    /// The record of one row: shared with the buffer, or a copy of the stored one.
    pub(crate) fn get(&self, key: &RowKey) -> Result<Option<Bytes>, Error> {
        if let Some(row) = self.buffered(key) {
            return Ok(Some(row.record));
        }
        let Some(stored) = self.durable.rows.get(key).map_err(failed)? else {
            return Ok(None);
        };
        Ok(Some(self.durable.reader().row(key, stored.value())?.record))
    }

    fn buffered(&self, key: &RowKey) -> Option<Row> {
        planted::work::count(1);
        self.generations.iter().find_map(|generation| generation.get(key))
    }

    /// Visits the rows of a range in order, each once: `(key, tombstone, record)`.
    pub(crate) fn scan(
        &self,
        range: (Bound<RowKey>, Bound<RowKey>),
        mut visit: impl FnMut(&RowKey, bool, &[u8]) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let mut reader = self.durable.reader();
        self.walk(range, |key, found| match found {
            RowLocation::Buffered(row) => Ok(visit(key, row.tombstone, &row.record)),
            RowLocation::Stored(stored) => {
                let (tombstone, record) = reader.record(key, stored)?;
                Ok(visit(key, tombstone, record))
            }
        })
    }

    /// As `scan`, without values that are stored apart.
    fn scan_heads(
        &self,
        range: (Bound<RowKey>, Bound<RowKey>),
        mut visit: impl FnMut(&RowKey, bool, &[u8], usize) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        self.walk(range, |key, found| match found {
            RowLocation::Buffered(row) => Ok(visit(key, row.tombstone, &row.record, row.record.len())),
            RowLocation::Stored(stored) => {
                let stored = decode_row(key, stored)?;
                Ok(match stored {
                    Stored::Whole { tombstone, record } => visit(key, tombstone, record, record.len()),
                    Stored::Apart { rest, .. } => visit(key, false, rest, stored.record_len()),
                })
            }
        })
    }

    /// Visits the rows of a range in order, merging the generations with redb. A buffered row hides a stored
    /// one with the same key.
    fn walk(
        &self,
        range: (Bound<RowKey>, Bound<RowKey>),
        mut visit: impl FnMut(&RowKey, RowLocation<'_>) -> Result<ControlFlow<()>, Error>,
    ) -> Result<(), Error> {
        if is_empty(&range) {
            return Ok(());
        }
        let mut visit = |key: &RowKey, found: RowLocation<'_>| {
            planted::work::count(1);
            visit(key, found)
        };
        let generations = self.generations.iter().filter(|generation| generation.overlaps(&range));
        let mut buffered = Buffered::new(generations.map(|generation| generation.range(range)));
        let stored = self.durable.rows.range::<&RowKey>((range.0.as_ref(), range.1.as_ref()));
        for entry in stored.map_err(failed)? {
            let (key, value) = entry.map_err(failed)?;
            let key = key.value();
            let mut is_shadowed = false;
            while let Some((at, row)) = buffered.next_up_to(key) {
                is_shadowed = at == *key;
                if visit(&at, RowLocation::Buffered(&row))?.is_break() {
                    return Ok(());
                }
            }
            if !is_shadowed && visit(key, RowLocation::Stored(value.value()))?.is_break() {
                return Ok(());
            }
        }
        while let Some((at, row)) = buffered.next() {
            if visit(&at, RowLocation::Buffered(&row))?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// The keys of the first and the last row, if there are any rows.
    fn ends(&self) -> Result<Option<RangeInclusive<RowKey>>, Error> {
        let first = self.durable.rows.first().map_err(failed)?.map(|(key, _)| *key.value());
        let last = self.durable.rows.last().map_err(failed)?.map(|(key, _)| *key.value());
        let mut keys: Vec<RowKey> = first.into_iter().chain(last).collect();
        keys.extend(self.generations.iter().flat_map(|generation| generation.ends()));
        Ok(keys.iter().min().zip(keys.iter().max()).map(|(first, last)| *first..=*last))
    }
}

/// A row where it was found.
enum RowLocation<'a> {
    Buffered(&'a Row),
    /// Encoded, from redb.
    Stored(&'a [u8]),
}

fn is_empty(range: &(Bound<RowKey>, Bound<RowKey>)) -> bool {
    match range {
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (Bound::Included(from) | Bound::Excluded(from), Bound::Excluded(to) | Bound::Included(to)) => {
            from >= to
        }
        _ => false,
    }
}

/// Merges the rows of all generations. Of rows with the same key, the newest generation's counts.
struct Buffered<I> {
    sources: Vec<(Option<(RowKey, Row)>, I)>,
}

impl<I: Iterator<Item = (RowKey, Row)>> Buffered<I> {
    fn new(generations: impl Iterator<Item = I>) -> Buffered<I> {
        Buffered { sources: generations.map(|mut rows| (rows.next(), rows)).collect() }
    }

    fn lowest(&self) -> Option<RowKey> {
        self.sources.iter().filter_map(|(head, _)| head.as_ref().map(|(key, _)| *key)).min()
    }

    fn next_up_to(&mut self, limit: &RowKey) -> Option<(RowKey, Row)> {
        // A fast path, since this is called for every row in redb and usually nothing is buffered.
        if self.sources.is_empty() {
            return None;
        }
        self.lowest().filter(|key| key <= limit).and_then(|key| self.take(key))
    }

    fn next(&mut self) -> Option<(RowKey, Row)> {
        self.lowest().and_then(|key| self.take(key))
    }

    fn take(&mut self, key: RowKey) -> Option<(RowKey, Row)> {
        let mut taken = None;
        for (head, rows) in &mut self.sources {
            if let Some((_, row)) = head.take_if(|(at, _)| *at == key) {
                taken.get_or_insert(row);
                *head = rows.next();
            }
        }
        self.sources.retain(|(head, _)| head.is_some());
        taken.map(|row| (key, row))
    }
}

/// A snapshot of the rows. All rows that were inserted before stay visible in it, even if they are removed.
/// Rows that are inserted later may be visible too.
///
/// Take it after choosing the revision to read, and drop it soon: it pins buffered rows and freed pages, so
/// the file grows while it exists.
#[derive(Clone)]
pub struct View {
    snapshot: Arc<Snapshot>,
    health: Arc<Health>,
}

impl View {
    pub(crate) fn new(snapshot: Arc<Snapshot>, health: Arc<Health>) -> View {
        View { snapshot, health }
    }

    /// The record at a revision, in an allocation of its own.
    ///
    /// # Errors
    /// When the disk fails. The store is closed then.
    pub fn get(&self, key: &RowKey) -> Result<Option<Bytes>, Error> {
        self.health.guard_read(|| self.snapshot.get(key))
    }

    /// Reads the record at a revision in place, without a copy: `(tombstone, record)`.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn read<T>(&self, key: &RowKey, read: impl FnOnce(bool, &[u8]) -> T) -> Result<Option<T>, Error> {
        self.health.guard_read(|| self.snapshot.read(key, &mut self.snapshot.durable.reader(), read))
    }

    /// Visits the records at `keys` in place, each with its position in `keys`. Stops at the first missing
    /// record, and returns the number visited.
    ///
    /// The records are found by one scan until it has skipped `max_skipped` unwanted rows, and then by
    /// separate lookups. Unless `max_skipped` is 0, `keys` must be ascending.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn read_each(
        &self,
        keys: &[RowKey],
        mut max_skipped: usize,
        mut visit: impl FnMut(usize, FoundRecord<'_, '_>) -> Result<(), Error>,
    ) -> Result<usize, Error> {
        let mut reader = self.snapshot.durable.reader();
        let mut visit = |at: usize, found: RowLocation<'_>| {
            let key = &keys[at];
            let row = match found {
                RowLocation::Buffered(row) => Stored::Whole { tombstone: row.tombstone, record: &row.record },
                RowLocation::Stored(stored) => decode_row(key, stored)?,
            };
            // The number of records still to come limits the read-ahead.
            reader.direct.upcoming = Some(keys.len() - at - 1);
            visit(at, FoundRecord { reader: &mut reader, key, row })
        };
        let mut at = 0;
        self.health.guard_read(|| {
            // A scan needs at least two keys, and permission to skip rows.
            if let ([first, .., last], 1..) = (keys, max_skipped) {
                self.snapshot.walk((Bound::Included(*first), Bound::Included(*last)), |key, found| {
                    if *key == keys[at] {
                        visit(at, found)?;
                        at += 1;
                    } else {
                        max_skipped -= 1;
                    }
                    Ok(if max_skipped == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
                })?;
            }
            while let Some(key) = keys.get(at) {
                if let Some(row) = self.snapshot.buffered(key) {
                    visit(at, RowLocation::Buffered(&row))?;
                } else if let Some(stored) = self.snapshot.durable.rows.get(key).map_err(failed)? {
                    visit(at, RowLocation::Stored(stored.value()))?;
                } else {
                    break;
                }
                at += 1;
            }
            Ok(at)
        })
    }

    /// Visits the rows in `from..to` in order, each once, in place: `(key, tombstone, record)`.
    ///
    /// # Errors
    /// When the disk fails. Rows visited before are valid.
    pub fn for_each_row(
        &self,
        from: RowKey,
        to: RowKey,
        visit: impl FnMut(&RowKey, bool, &[u8]) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let range = (Bound::Included(from), Bound::Excluded(to));
        self.health.guard_read(|| self.snapshot.scan(range, visit))
    }

    /// Like [`View::for_each_row`], but reads a long value only if `is_wanted` accepts the record without it.
    /// Otherwise `visit` gets `None` for the record.
    ///
    /// # Errors
    /// When the disk fails. Rows visited before are valid.
    pub fn for_each_wanted_row(
        &self,
        from: RowKey,
        to: RowKey,
        mut is_wanted: impl FnMut(&[u8]) -> bool,
        mut visit: impl FnMut(&RowKey, bool, Option<&[u8]>) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let mut reader = self.snapshot.durable.reader();
        let visit = |key: &RowKey, found: RowLocation<'_>| match found {
            RowLocation::Buffered(row) => Ok(visit(key, row.tombstone, Some(&row.record))),
            RowLocation::Stored(stored) => Ok(match decode_row(key, stored)? {
                Stored::Whole { tombstone, record } => visit(key, tombstone, Some(record)),
                Stored::Apart { rest, .. } if !is_wanted(rest) => visit(key, false, None),
                Stored::Apart { .. } => visit(key, false, Some(reader.record(key, stored)?.1)),
            }),
        };
        self.health.guard_read(|| self.snapshot.walk((Bound::Included(from), Bound::Excluded(to)), visit))
    }

    /// Visits the rows in `from..to` in order, each once, without long values: `(key, tombstone, head,
    /// length)`. The head is the record or, if its value is long, the record without it. The length is that
    /// of the whole record.
    ///
    /// # Errors
    /// When the disk fails. Rows visited before are valid.
    pub fn for_each_head(
        &self,
        from: RowKey,
        to: RowKey,
        visit: impl FnMut(&RowKey, bool, &[u8], usize) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let range = (Bound::Included(from), Bound::Excluded(to));
        self.health.guard_read(|| self.snapshot.scan_heads(range, visit))
    }

    /// etcd's CRC-32C over those rows in `from..to` that `is_included` accepts. `is_included` is called in
    /// the order of the rows.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn hash_rows(
        &self,
        from: RowKey,
        to: RowKey,
        long_values: LongValues,
        mut is_included: impl FnMut(&RowKey) -> bool,
    ) -> Result<u32, Error> {
        let mut hash = crc32c::crc32c(b"key");
        let mut reader = self.snapshot.durable.reader();
        let append = |key: &RowKey, found: RowLocation<'_>| {
            if is_included(key) {
                hash = match found {
                    RowLocation::Buffered(row) => append_row(hash, key, row.tombstone, &row.record),
                    RowLocation::Stored(row) => append_stored(hash, key, row, long_values, &mut reader)?,
                };
            }
            Ok(ControlFlow::Continue(()))
        };
        self.health
            .guard_read(|| self.snapshot.walk((Bound::Included(from), Bound::Excluded(to)), append))?;
        Ok(hash)
    }

    /// The number of rows. A row that is both in the buffer and in redb counts twice.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn approximate_rows(&self) -> Result<u64, Error> {
        let buffered: usize = self.snapshot.generations.iter().map(|g| g.count()).sum();
        let durable = self.health.guard_read(|| self.snapshot.durable.rows.len().map_err(failed))?;
        Ok(durable + buffered as u64)
    }

    /// Splits all rows into at most `parts` ranges, in order, for scans on several threads.
    ///
    /// The ranges divide the revisions evenly and not the rows, since compaction leaves old revisions sparse.
    /// So use several ranges per thread.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn split(&self, parts: usize) -> Result<Vec<Range<RowKey>>, Error> {
        let Some(ends) = self.health.guard_read(|| self.snapshot.ends())? else { return Ok(Vec::new()) };
        let first = u128_of(ends.start());
        let last = u128_of(ends.end()) + 1;
        // After a restore that has raised the revision, the last row is a billion revisions above all others,
        // and an even split would put all the other rows into one range. So the ranges are computed up to the
        // second last row, and the final one is extended.
        let previous = || {
            let row = self.snapshot.durable.rows.iter().map_err(failed)?.nth_back(1).transpose();
            Ok(row.map_err(failed)?.map(|(key, _)| u128_of(key.value()) + 1))
        };
        let previous = if parts > 1 { self.health.guard_read(previous)? } else { None };
        let span = previous.unwrap_or(last).clamp(first + 1, last) - first;
        let parts = (parts.max(1) as u128).min(span);
        let cut = |part: u128| key_of(first + span / parts * part);
        let mut ranges: Vec<_> = (0..parts).map(|part| cut(part)..cut(part + 1)).collect();
        if let Some(range) = ranges.last_mut() {
            range.end = key_of(last);
        }
        Ok(ranges)
    }
}

// A key as a number with the same order: the 16 bytes without the separator.

fn u128_of(key: &RowKey) -> u128 {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&key[..8]);
    bytes[8..].copy_from_slice(&key[9..]);
    u128::from_be_bytes(bytes)
}

fn key_of(number: u128) -> RowKey {
    let bytes = number.to_be_bytes();
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&bytes[..8]);
    key[9..].copy_from_slice(&bytes[8..]);
    key
}
