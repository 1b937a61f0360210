//! Exports a consistent state as etcd's backend file, or in Cairn's own snapshot format (`pairs.rs`).
//!
//! The state is a redb read transaction: rows, tables, consistent index, term and configuration of one
//! commit. It is written to the sink in one pass, with bounded memory and without a lock. Pages that flushes
//! free meanwhile cannot be reused before the export is dropped.

use crate::Backend;
use crate::compressed_row::{COMPRESSED_MARK, DICTIONARY_BUCKET};
use crate::dictionaries::DICTIONARIES;
use crate::error::{Error, failed};
use crate::health::Health;
use crate::tables::{Consistent, RowKey, STORAGE_VERSION, Stored, Table, TableOp, decode_row};
use crate::view::{Durable, RowReader};
use crate::{open, pairs};
use bytes::Bytes;
use redb::ReadableTable as _;
use std::collections::BTreeMap;
use std::io::{self, Seek, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The name of etcd's bucket for rows.
pub(crate) const ROW_BUCKET: &str = "key";

/// The byte that etcd appends to the revision of a deletion.
pub(crate) const TOMBSTONE_MARK: u8 = b't';

/// A consistent state of the store to be written out. Drop it soon: while the export exists, freed pages are
/// not reused, so the store's file grows.
pub struct Export {
    durable: Arc<Durable>,
    consistent: Consistent,
    live: u64,
    /// Table changes that apply only to the output: see [`Export::amend`].
    amendments: Vec<TableOp>,
    health: Arc<Health>,
}

impl Backend {
    /// Flushes everything that is sealed and exports the state. The state may also include whole batches that
    /// were sealed after this call began.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn export(&self) -> Result<Export, Error> {
        // Planted: the configuration is newer than the state.
        let newest =
            planted::is("newest-conf-in-snapshot").then(|| self.shared.queue.lock().newest_conf_state());
        if newest.is_none() {
            self.flush_all()?;
        }
        let durable = self.shared.durable();
        // The position is read from the same transaction as the state.
        let mut consistent = self.shared.health.guard(|| open::position(durable.transaction()))?;
        consistent.conf_state = newest.flatten().or(consistent.conf_state);
        let live = self.shared.health.guard(|| open::live(durable.transaction()))?.bytes;
        Ok(Export { durable, consistent, live, amendments: Vec::new(), health: self.shared.health.clone() })
    }

    /// Records that a receiver has accepted a snapshot of this store: see [`Export::write_pairs`].
    pub fn confirm_snapshot(&self) {
        self.shared.health.has_unconfirmed_snapshot.store(false, Ordering::Relaxed);
    }
}

impl Export {
    /// The position in the log of exactly this state.
    pub fn consistent(&self) -> &Consistent {
        &self.consistent
    }

    /// A lower bound of this state's uncompressed size, in a store or in a bbolt file.
    pub fn live_bytes(&self) -> u64 {
        self.live
    }

    /// Changes an entry of a table in what is written. The store and the reads of this state are not
    /// affected.
    pub fn amend(&mut self, op: TableOp) {
        self.amendments.push(op);
    }

    /// The key of the last row.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn newest_row(&self) -> Result<Option<RowKey>, Error> {
        self.health.guard(|| Ok(self.durable.rows.last().map_err(failed)?.map(|(key, _)| *key.value())))
    }

    /// Writes the state as a bbolt database with etcd's buckets and returns the sink, not synced.
    ///
    /// # Errors
    /// [`Error::Sink`] when the sink fails; anything else is the store's own failure.
    pub fn write_to<F: Write + Seek>(&self, sink: F) -> Result<F, Error> {
        self.write_with(None, sink)
    }

    /// As [`Export::write_to`], and also writes `storage_version`, etcd's version of the file's schema, to
    /// the bucket `meta`. The caller supplies it, because the store does not maintain that version.
    ///
    /// # Errors
    /// As those of [`Export::write_to`].
    pub fn write_with<F: Write + Seek>(&self, storage_version: Option<&str>, sink: F) -> Result<F, Error> {
        let mut writer = bolt::Writer::create(sink).map_err(sink_failed)?;
        self.fill(&mut writer, storage_version, Records::Whole)?;
        writer.finish().map_err(sink_failed)
    }

    /// Computes the page layout of the bbolt file, which [`Export::stream`] needs in advance. Long values are
    /// not read, only their lengths.
    ///
    /// # Errors
    /// The store's own failure.
    pub fn measure(&self, storage_version: Option<&str>) -> Result<bolt::Layout, Error> {
        let mut writer = bolt::Writer::measure(io::sink()).map_err(sink_failed)?;
        self.fill(&mut writer, storage_version, Records::Lengths)?;
        Ok(writer.end().map_err(sink_failed)?.1)
    }

    /// As [`Export::write_with`], to a buffered sink without seeking. `layout` is the result of
    /// [`Export::measure`] with the same `storage_version`.
    ///
    /// # Errors
    /// As those of [`Export::write_to`].
    pub fn stream<F: Write>(
        &self,
        storage_version: Option<&str>,
        layout: &bolt::Layout,
        sink: F,
    ) -> Result<F, Error> {
        let mut writer = bolt::Writer::stream(sink, layout).map_err(sink_failed)?;
        self.fill(&mut writer, storage_version, Records::Whole)?;
        let (sink, written) = writer.end().map_err(sink_failed)?;
        if written != *layout {
            return Err(Error::Sink(
                "the data that was written does not match the size that was calculated for the snapshot"
                    .to_owned(),
            ));
        }
        Ok(sink)
    }

    /// The number of bytes that [`Export::write_pairs`] writes. Long values are not read.
    ///
    /// # Errors
    /// The store's own failure.
    pub fn measure_pairs(&self) -> Result<u64, Error> {
        let mut size = pairs::Size::EMPTY;
        self.fill(&mut size, None, Records::Lengths)?;
        Ok(size.0)
    }

    /// Writes the state for [`Backend::receive_pairs`], to a sink that should be buffered.
    ///
    /// Compressed values are normally verified only by the receiver. A receiver that finds damage requests
    /// another snapshot. So if the previous snapshot was not [confirmed](Backend::confirm_snapshot), the
    /// values are verified here too, and [`Backend::damage`] reports the result.
    ///
    /// # Errors
    /// As those of [`Export::write_to`].
    pub fn write_pairs<F: Write>(&self, sink: F) -> Result<F, Error> {
        let mut writer = pairs::Writer::begin(sink)?;
        let unconfirmed = &self.health.has_unconfirmed_snapshot;
        let verifies = unconfirmed.swap(true, Ordering::Relaxed);
        self.fill(&mut writer, None, if verifies { Records::Verified } else { Records::Whole })?;
        // If the values were not verified here, the snapshot stays unconfirmed until its receiver accepts it.
        unconfirmed.store(!verifies, Ordering::Relaxed);
        writer.end()
    }

    fn fill(
        &self,
        writer: &mut dyn Sink,
        storage_version: Option<&str>,
        records: Records,
    ) -> Result<(), Error> {
        let mut rows_done = false;
        for table in Table::ALL {
            // Buckets are written in the order of their names, so the rows go between two tables.
            if !rows_done && table.name() > ROW_BUCKET {
                self.write_rows(writer, records)?;
                rows_done = true;
            }
            let version = storage_version.filter(|_| table == Table::Meta);
            self.write_table(writer, table, version)?;
        }
        Ok(())
    }

    /// A value of a table in this state.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn table_get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.read(|| {
            let stored = self.durable.table(table)?.get(key).map_err(failed)?;
            Ok(stored.map(|value| Bytes::copy_from_slice(value.value())))
        })
    }

    /// Visits every entry of a table of this state in key order: `(key, value)`.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn scan_table(&self, table: Table, mut visit: impl FnMut(&[u8], &[u8])) -> Result<(), Error> {
        self.read(|| {
            for entry in self.durable.table(table)?.iter().map_err(failed)? {
                let (key, value) = entry.map_err(failed)?;
                visit(key.value(), value.value());
            }
            Ok(())
        })
    }

    fn write_rows(&self, writer: &mut dyn Sink, records: Records) -> Result<(), Error> {
        let transaction = self.durable.transaction();
        let stays_compressed =
            writer.accepts_compressed() && self.read(|| open::is_compressed(transaction))?;
        if stays_compressed {
            let dictionaries = self.read(|| transaction.open_table(DICTIONARIES).map_err(failed))?;
            for entry in self.read(|| dictionaries.iter().map_err(failed))? {
                let (number, bytes) = self.read(|| entry.map_err(failed))?;
                writer.put(DICTIONARY_BUCKET, &number.value().to_be_bytes(), bytes.value())?;
            }
        }
        let bucket = ROW_BUCKET.as_bytes();
        writer.bucket(bucket)?;
        let mut rows = Rows { reader: self.durable.reader(), records, stays_compressed, buffer: Vec::new() };
        let mut name = Vec::new();
        let mut verifier = self.durable.reader();
        for entry in self.read(|| self.durable.rows.iter().map_err(failed))? {
            let (key, stored) = self.read(|| entry.map_err(failed))?;
            let (mark, value) = self.read(|| rows.read(key.value(), stored.value()))?;
            if let (Records::Verified, Some(COMPRESSED_MARK)) = (records, mark) {
                verifier.record(key.value(), stored.value()).map_err(|error| self.health.report(error))?;
            }
            // In background work, this counts the bytes and rests from time to time, to give way to clients.
            crate::pace::worked(value.len());
            key.value()[..].clone_into(&mut name);
            name.extend(mark);
            writer.put(bucket, &name, value)?;
        }
        Ok(())
    }

    fn write_table(
        &self,
        writer: &mut dyn Sink,
        table: Table,
        storage_version: Option<&str>,
    ) -> Result<(), Error> {
        let bucket = table.name().as_bytes();
        writer.bucket(bucket)?;
        let amended = self.amendments.iter().filter(|op| op.table == table);
        let mut amended = BTreeMap::from_iter(amended.map(|op| (&op.key[..], op.value.as_deref())));
        // A stored storage version is never exported: it is replaced by the given one, or left out.
        amended.insert(STORAGE_VERSION, storage_version.map(str::as_bytes));
        let mut added = amended.iter().filter_map(|(key, value)| Some((*key, (*value)?))).peekable();
        let entries = self.read(|| self.durable.table(table))?;
        for entry in self.read(|| entries.iter().map_err(failed))? {
            let (key, value) = self.read(|| entry.map_err(failed))?;
            while let Some((key, value)) = added.next_if(|(added, _)| *added < key.value()) {
                writer.put(bucket, key, value)?;
            }
            if !amended.contains_key(key.value()) {
                writer.put(bucket, key.value(), value.value())?;
            }
        }
        added.try_for_each(|(key, value)| writer.put(bucket, key, value))?;
        Ok(())
    }

    /// Runs a read of the store, unless the store has failed before. If the read fails, that is recorded as
    /// the store's failure.
    fn read<T>(&self, read: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        self.health.guard(read)
    }
}

/// Receives the pairs of a state, in the order of their buckets and keys.
pub(crate) trait Sink {
    /// Whether the sink accepts dictionaries and compressed rows.
    fn accepts_compressed(&self) -> bool {
        true
    }

    /// Announces a bucket, which may stay empty.
    fn bucket(&mut self, _name: &[u8]) -> Result<(), Error> {
        Ok(())
    }

    fn put(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), Error>;
}

impl<F: Write> Sink for bolt::Writer<F> {
    fn accepts_compressed(&self) -> bool {
        false
    }

    fn bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        bolt::Writer::bucket(self, name).map_err(sink_failed)
    }

    fn put(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), Error> {
        bolt::Writer::put(self, bucket, key, value).map_err(sink_failed)
    }
}

/// How much of each row is read for an export.
#[derive(Clone, Copy)]
enum Records {
    /// The whole record.
    Whole,
    /// The whole record, and values that stay compressed are also decompressed to check them.
    Verified,
    /// Only the length, to measure the layout. The sink gets filler bytes.
    Lengths,
}

/// Converts stored rows to what a sink gets.
struct Rows<'t> {
    reader: RowReader<'t>,
    records: Records,
    stays_compressed: bool,
    /// A reused buffer for a compressed row, or for filler bytes.
    buffer: Vec<u8>,
}

impl Rows<'_> {
    /// Converts a stored row to a pair. Returns the mark that follows the revision in the pair's key, which
    /// only a tombstone or a compressed row has, and the pair's value.
    fn read<'a>(&'a mut self, key: &RowKey, stored: &'a [u8]) -> Result<(Option<u8>, &'a [u8]), Error> {
        let row = decode_row(key, stored)?;
        let field = match row {
            Stored::Whole { tombstone, record } => return Ok((tombstone.then_some(TOMBSTONE_MARK), record)),
            Stored::Apart { field, .. } => field,
        };
        // A compressed row is sent as the length of its zstd frame, the frame, and the stored row.
        if self.stays_compressed && field.dictionary.is_some() {
            field.span.length.to_be_bytes()[..].clone_into(&mut self.buffer);
            match self.records {
                Records::Whole | Records::Verified => self.reader.read_span(field.span, &mut self.buffer)?,
                Records::Lengths => self.buffer.resize(self.buffer.len() + field.span.length as usize, 0),
            }
            self.buffer.extend_from_slice(stored);
            return Ok((Some(COMPRESSED_MARK), &self.buffer));
        }
        let record = match self.records {
            Records::Whole | Records::Verified => self.reader.record(key, stored)?.1,
            Records::Lengths => {
                self.buffer.resize(row.record_len().max(self.buffer.len()), 0);
                &self.buffer[..row.record_len()]
            }
        };
        Ok((None, record))
    }
}

fn sink_failed(error: bolt::Error) -> Error {
    Error::Sink(error.to_string())
}
