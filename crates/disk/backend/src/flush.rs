//! Writes the buffer to redb.
//!
//! A flush is one redb transaction with the rows and table changes of complete batches, removals, the
//! consistent index, term and configuration of the last batch, and the count of live bytes. The only other
//! commits create a store, write a defragmentation's copy, install a snapshot or move values. So the index
//! and its effects always become durable together.

use crate::buffer::{Generation, Work, main_of};
use crate::compressed_row::CompressedRow;
use crate::compressor::Compressor;
use crate::dictionaries::{self, Uses};
use crate::error::{Error, failed};
use crate::log_position::{self, LAST_REQUEST};
use crate::tables::{
    Field, LIVE_BYTES, OWN, ROWS, Row, RowKey, SAVED_BYTES, Table, TableOp, decode_row, encode_row,
    encode_row_apart, entry_bytes, field_apart, move_field, position, row_bytes,
};
use crate::values::{self, Appender, DEAD_VALUES, Span, VALUES};
use crate::{Options, pace};
use bytes::Bytes;
use redb::{Database, Durability, ReadableTable, WriteTransaction};
use std::ops::Bound;
use std::sync::Arc;

/// The least number of bytes that a row counts as for [`pace`]: writing a short row is as much work as this
/// many bytes of a long one.
const ROW_WORK: usize = 512;

/// The count of live bytes, updated with every change and stored in the same commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Live {
    /// The live bytes, counted without compression.
    pub(crate) bytes: u64,
    /// The part of `bytes` that compression saves.
    pub(crate) saved: u64,
}

impl Live {
    /// The bytes after compression.
    pub(crate) fn stored(self) -> u64 {
        self.bytes.saturating_sub(self.saved)
    }

    /// Replaces an item of `old` bytes by one of `new` bytes in the count. `None` is an absent item.
    pub(crate) fn change(&mut self, old: Option<u64>, new: Option<u64>) {
        let gone = old.unwrap_or(0);
        assert!(self.bytes >= gone, "{gone} bytes removed from a store that counts {}", self.bytes);
        self.bytes = self.bytes - gone + new.unwrap_or(0);
    }
}

/// How the long values of one file are written.
pub(crate) struct Packing {
    /// Values of at least this length are stored apart from their rows.
    apart_bytes: usize,
    compressor: Option<Compressor>,
}

impl Packing {
    pub(crate) fn new(options: &Options) -> Packing {
        Packing { apart_bytes: options.apart_bytes, compressor: Compressor::new(options) }
    }
}

/// A row to be written.
pub(crate) enum NewRow {
    Plain(Row),
    /// A compressed row from another member's snapshot. Its compression dictionary must be
    /// [held](Commit::hold_dictionary).
    Compressed(CompressedRow),
}

impl From<Row> for NewRow {
    fn from(row: Row) -> NewRow {
        NewRow::Plain(row)
    }
}

impl NewRow {
    fn record_len(&self) -> usize {
        match self {
            NewRow::Plain(row) => row.record.len(),
            NewRow::Compressed(row) => row.record_len,
        }
    }
}

/// Encodes rows, and stores their long values.
struct Encoder<'t> {
    transaction: &'t WriteTransaction,
    packing: &'t mut Packing,
    uses: &'t mut Uses,
    values: Option<Appender<'t>>,
    /// The bytes that compression has saved in these rows.
    saved: u64,
    encoded: Vec<u8>,
}

impl Encoder<'_> {
    fn encode(&mut self, key: &RowKey, row: &NewRow) -> Result<&[u8], Error> {
        pace::worked(row.record_len().max(ROW_WORK));
        let transaction = self.transaction;
        let mut store = |bytes: &[u8]| match &mut self.values {
            Some(values) => values.push(bytes),
            none => none.insert(Appender::new(transaction)?).push(bytes),
        };
        // A `Field` describes a value that is stored apart: its span, its uncompressed length and its
        // dictionary.
        let field = match row {
            NewRow::Compressed(row) => {
                self.encoded.clone_from(&row.encoded);
                // The *frame* is the compressed value. The encoded row still has the frame's position in the
                // sender's store, which is replaced by its position in this store.
                move_field(key, store(&row.frame)?.begin, &mut self.encoded);
                row.field
            }
            NewRow::Plain(row) => {
                let Some(range) = field_apart(row, self.packing.apart_bytes) else {
                    encode_row(key, row, &mut self.encoded);
                    return Ok(&self.encoded);
                };
                let plain = &row.record[range.clone()];
                let (dictionary, frame) = match &mut self.packing.compressor {
                    Some(compressor) => compressor.compress(transaction, self.uses, key, plain)?.unzip(),
                    None => (None, None),
                };
                let span = store(frame.unwrap_or(plain))?;
                let field = Field { span, length: values::length_of(plain)?, dictionary };
                encode_row_apart(key, &row.record, &range, field, &mut self.encoded);
                field
            }
        };
        if let Some(dictionary) = field.dictionary {
            self.uses.change(dictionary, 1);
            self.saved += field.saved();
        }
        Ok(&self.encoded)
    }
}

/// A write transaction that updates the count of live bytes. It is durable when `finish` returns.
pub(crate) struct Commit {
    transaction: WriteTransaction,
    pub(crate) live: Live,
    /// The number of rows that this commit has written.
    pub(crate) rows: usize,
    /// The bytes of the rows and table changes that this commit has written.
    pub(crate) bytes: usize,
    /// The long values of the rows that this commit removes or replaces.
    dead: Vec<Field>,
    /// The number of rows that each compression dictionary gains or loses in this commit.
    uses: Uses,
}

impl Commit {
    pub(crate) fn begin(database: &Database, live: Live) -> Result<Commit, Error> {
        let mut commit = Commit::begin_draft(database, live)?;
        // Stores the allocator's state with every commit. Otherwise a start after a crash would read
        // the whole file.
        commit.transaction.set_quick_repair(true);
        Ok(commit)
    }

    /// Like [`Commit::begin`], for a draft: a new store that is not complete, and that a crash discards. Such
    /// a commit costs one sync instead of two, and the allocator's state, which grows with the file, is not
    /// written. The draft's last commit must use [`Commit::begin`].
    pub(crate) fn begin_draft(database: &Database, live: Live) -> Result<Commit, Error> {
        let mut transaction = database.begin_write().map_err(failed)?;
        transaction.set_durability(Durability::Immediate).map_err(failed)?;
        Ok(Commit { transaction, live, rows: 0, bytes: 0, dead: Vec::new(), uses: Uses::default() })
    }

    /// Writes rows. Rows above all stored ones, such as new revisions, are appended, which fills pages
    /// completely; others are inserted. Long values are stored apart from the rows.
    pub(crate) fn put_rows(
        &mut self,
        rows: impl Iterator<Item = (RowKey, impl Into<NewRow>)>,
        packing: &mut Packing,
    ) -> Result<(), Error> {
        let mut table = self.transaction.open_table(ROWS).map_err(failed)?;
        let mut last = table.last().map_err(failed)?.map(|(key, _)| *key.value());
        // Rows at or below the last stored key cannot be appended, and are inserted afterwards.
        let mut stragglers = Vec::new();
        let mut encoder = Encoder {
            transaction: &self.transaction,
            packing,
            uses: &mut self.uses,
            values: None,
            saved: 0,
            encoded: Vec::new(),
        };
        let mut end = table.upper_bound_mut(Bound::<&RowKey>::Unbounded).map_err(failed)?;
        for (key, row) in rows {
            let mut row: NewRow = row.into();
            self.rows += 1;
            // Planted: some rows are stored with other contents, different ones on each member.
            if planted::is("flush-garbles-a-value")
                && self.rows.is_multiple_of(64)
                && let NewRow::Plain(row) = &mut row
            {
                row.record = garbled(&row.record);
            }
            self.bytes += size_of::<RowKey>() + row.record_len();
            if last.is_some_and(|last| key <= last) {
                stragglers.push((key, row));
                continue;
            }
            end.insert_before(&key, encoder.encode(&key, &row)?).map_err(failed)?;
            self.live.change(None, Some(row_bytes(row.record_len())));
            last = Some(key);
        }
        end.close().map_err(failed)?;
        for (key, row) in stragglers {
            let old = table.insert(&key, encoder.encode(&key, &row)?).map_err(failed)?;
            let old = old.map(|old| decode_row(&key, old.value()).map(|old| (old.record_len(), old.field())));
            let old = old.transpose()?;
            self.dead.extend(old.and_then(|(_, field)| field));
            self.live.change(old.map(|(len, _)| row_bytes(len)), Some(row_bytes(row.record_len())));
        }
        self.live.saved += encoder.saved;
        encoder.values.map_or(Ok(()), Appender::finish)
    }

    /// Stores another member's dictionary in a store that has no rows yet. It is kept for the rows of later
    /// commits, until it is [released](Commit::release_dictionary).
    pub(crate) fn hold_dictionary(&mut self, number: u64, bytes: &[u8]) -> Result<(), Error> {
        let mut table = dictionaries::open(&self.transaction)?;
        assert!(table.insert(number, bytes).map_err(failed)?.is_none(), "dictionary {number} exists");
        self.uses.change(number, 1);
        Ok(())
    }

    pub(crate) fn release_dictionary(&mut self, number: u64) {
        self.uses.change(number, -1);
    }

    /// Removes rows. Rows that are close together are removed in one pass over their pages, which is several
    /// times faster than a search for each.
    pub(crate) fn remove_rows(&mut self, keys: &[RowKey]) -> Result<(), Error> {
        let mut table = self.transaction.open_table(ROWS).map_err(failed)?;
        for run in keys.chunk_by(is_close) {
            let mut to_remove = run.iter().peekable();
            let mut gone = 0;
            let mut damage = None;
            // Keeps the rows that are not in `keys`, and all rows from the first damaged one on.
            let keep = |key: &RowKey, value: &[u8]| {
                while to_remove.next_if(|next| *next < key).is_some() {}
                if damage.is_some() || to_remove.next_if_eq(&key).is_none() {
                    return true;
                }
                match decode_row(key, value) {
                    Ok(old) => {
                        self.dead.extend(old.field());
                        gone += row_bytes(old.record_len());
                    }
                    Err(error) => damage = Some(error),
                }
                damage.is_some()
            };
            table.retain_in::<&RowKey, _>(&run[0]..=&run[run.len() - 1], keep).map_err(failed)?;
            damage.map_or(Ok(()), Err)?;
            self.live.change(Some(gone), None);
        }
        Ok(())
    }

    pub(crate) fn change_tables(&mut self, ops: &[TableOp]) -> Result<(), Error> {
        for run in ops.chunk_by(|one, next| one.table == next.table) {
            let mut table = self.transaction.open_table(run[0].table.definition()).map_err(failed)?;
            for op in run {
                let key = op.key.as_ref();
                let old = match &op.value {
                    Some(value) => table.insert(key, value.as_ref()).map_err(failed)?,
                    None => table.remove(key).map_err(failed)?,
                };
                let old = old.map(|old| entry_bytes(key.len(), old.value().len()));
                let new = op.value.as_ref().map(|value| entry_bytes(key.len(), value.len()));
                self.live.change(old, new);
                self.bytes += key.len() + op.value.as_ref().map_or(0, Bytes::len);
            }
        }
        Ok(())
    }

    /// Creates missing tables, so that readers can open all.
    pub(crate) fn create_tables(&mut self) -> Result<(), Error> {
        self.transaction.open_table(ROWS).map_err(failed)?;
        self.transaction.open_table(VALUES).map_err(failed)?;
        self.transaction.open_table(DEAD_VALUES).map_err(failed)?;
        for table in Table::ALL {
            self.transaction.open_table(table.definition()).map_err(failed)?;
        }
        let (key, value) = crate::tables::FORMAT;
        self.put_metadata(key, value)
    }

    /// Writes metadata of the store itself.
    pub(crate) fn put_metadata(&mut self, key: &str, value: &[u8]) -> Result<(), Error> {
        let mut own = self.transaction.open_table(OWN).map_err(failed)?;
        own.insert(key, value).map_err(failed)?;
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<Live, Error> {
        if !self.dead.is_empty() {
            let spans: Vec<Span> = self.dead.iter().map(|field| field.span).collect();
            values::mark_dead(&self.transaction, &spans)?;
        }
        for field in &self.dead {
            if let Some(dictionary) = field.dictionary {
                self.uses.change(dictionary, -1);
                self.live.saved = self.live.saved.saturating_sub(field.saved());
            }
        }
        // Stores the number of rows of each dictionary, and removes unused dictionaries.
        self.uses.write(&self.transaction)?;
        {
            let mut own = self.transaction.open_table(OWN).map_err(failed)?;
            own.insert(LIVE_BYTES, self.live.bytes.to_be_bytes().as_slice()).map_err(failed)?;
            match self.live.saved {
                0 => own.remove(SAVED_BYTES).map_err(failed)?,
                saved => own.insert(SAVED_BYTES, saved.to_be_bytes().as_slice()).map_err(failed)?,
            };
        }
        self.transaction.commit().map_err(failed)?;
        Ok(self.live)
    }
}

/// Whether `next` follows `key` so closely that scanning the rows between them is faster than a search.
pub(crate) fn is_close(key: &RowKey, next: &RowKey) -> bool {
    /// The largest distance, in main revisions.
    const CLOSE: u64 = 32;
    key < next && main_of(next) - main_of(key) <= CLOSE
}

/// Flips a bit in the record's last byte, for a planted bug.
fn garbled(record: &Bytes) -> Bytes {
    let mut record = record.to_vec();
    if let Some(last) = record.last_mut() {
        *last ^= 1;
    }
    record.into()
}

/// Writes `work`, the queued changes of one flush, into a commit that the caller must finish. `generations`
/// are oldest first.
pub(crate) fn write(
    database: &Database,
    generations: &[Arc<Generation>],
    work: &Work,
    live: Live,
    packing: &mut Packing,
) -> Result<Commit, Error> {
    failpoints::hit("beforeStartDBTxn");
    let mut commit = Commit::begin(database, live)?;
    failpoints::hit("afterStartDBTxn");
    let rows = generations.iter().flat_map(|generation| generation.rows_of(work));
    commit.put_rows(rows, packing)?;
    assert!(commit.rows <= work.rows, "{} rows flushed of {} sealed", commit.rows, work.rows);
    commit.change_tables(&work.ops)?;
    if let Some(consistent) = &work.consistent {
        failpoints::hit("commitBeforePreCommitHook");
        let position: Vec<TableOp> = position(consistent).collect();
        commit.change_tables(&position)?;
        // The ID of the last request lets the next start check that the store and the WAL belong together.
        commit.put_metadata(LAST_REQUEST, &log_position::encode(consistent.index, work.last_request))?;
        failpoints::hit("commitAfterPreCommitHook");
    }
    commit.remove_rows(&work.removals)?;
    Ok(commit)
}
