//! The checksums of rows and of the whole store, as etcd computes them.

use crate::Backend;
use crate::error::{Error, failed};
use crate::tables::{CONSISTENT_INDEX, RowKey, STORAGE_VERSION, Stored, TERM, Table, decode_row};
use crate::view::{Durable, RowReader};
use redb::ReadableTable;

/// How a hash treats values that are stored apart from their rows. Both ways give the same hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LongValues {
    /// The values are read, and the hash fails if one is damaged.
    Read,
    /// The values are not read: the hash uses their checksums, which are in the rows.
    Unread,
}

impl Backend {
    /// Flushes everything that is sealed and returns the CRC-32C over the names, keys and values of all
    /// tables, in the order of etcd's bucket names. The rows count as the bucket `key`. The consistent index,
    /// the term and the storage version are left out, because members may differ in them.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn hash_tables(&self) -> Result<u32, Error> {
        self.flush_all()?;
        let durable = self.shared.durable();
        self.shared.health.guard(|| hash_of(&durable))
    }
}

/// Computes the hash of [`Backend::hash_tables`] from a snapshot of the flushed data.
pub(crate) fn hash_of(durable: &Durable) -> Result<u32, Error> {
    let mut hash = 0;
    let mut rows_done = false;
    for table in Table::ALL {
        // The rows are etcd's bucket `key`, which sorts between the tables.
        if !rows_done && table.name() > "key" {
            hash = hash_rows(hash, durable)?;
            rows_done = true;
        }
        hash = crc32c::crc32c_append(hash, table.name().as_bytes());
        for entry in durable.table(table)?.iter().map_err(failed)? {
            let (key, value) = entry.map_err(failed)?;
            let local = [CONSISTENT_INDEX, TERM, STORAGE_VERSION].contains(&key.value());
            if table != Table::Meta || !local {
                hash = crc32c::crc32c_append(hash, key.value());
                hash = crc32c::crc32c_append(hash, value.value());
            }
        }
    }
    Ok(hash)
}

fn hash_rows(mut hash: u32, durable: &Durable) -> Result<u32, Error> {
    hash = crc32c::crc32c_append(hash, b"key");
    let mut reader = durable.reader();
    for entry in durable.rows.iter().map_err(failed)? {
        let (key, value) = entry.map_err(failed)?;
        hash = append_stored(hash, key.value(), value.value(), LongValues::Read, &mut reader)?;
    }
    Ok(hash)
}

/// Continues a hash with a row.
pub(crate) fn append_row(mut hash: u32, key: &RowKey, tombstone: bool, record: &[u8]) -> u32 {
    hash = crc32c::crc32c_append(hash, key);
    if tombstone {
        hash = crc32c::crc32c_append(hash, b"t");
    }
    crc32c::crc32c_append(hash, record)
}

/// Continues a hash with an encoded row.
pub(crate) fn append_stored(
    hash: u32,
    key: &RowKey,
    stored: &[u8],
    long_values: LongValues,
    reader: &mut RowReader<'_>,
) -> Result<u32, Error> {
    Ok(match decode_row(key, stored)? {
        Stored::Whole { tombstone, record } => append_row(hash, key, tombstone, record),
        Stored::Apart { rest, field, checksum, at } => {
            if long_values == LongValues::Read {
                // The record is read only because the read fails if the value does not match `checksum`.
                reader.record(key, stored)?;
            }
            // `rest` is the record without its value field, which belongs at offset `at`. The field's own
            // checksum is combined into the hash, with the same result as hashing its bytes.
            let hash = append_row(hash, key, false, &rest[..at]);
            let hash = crc32c::concatenate(hash, checksum, field.length);
            crc32c::crc32c_append(hash, &rest[at..])
        }
    })
}
