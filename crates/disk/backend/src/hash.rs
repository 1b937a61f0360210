//! The checksum of the whole store, for the Hash RPC.

use crate::Backend;
use crate::error::{Error, failed};
use crate::tables::{CONSISTENT_INDEX, STORAGE_VERSION, TERM, Table};
use crate::view::Durable;
use redb::ReadableTable;

impl Backend {
    /// Flushes everything that is sealed and returns the CRC-32C over the names, keys and values of all
    /// tables, in the order of etcd's bucket names. It leaves out the position in the log, in which members
    /// may differ.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn hash_tables(&self) -> Result<u32, Error> {
        self.flush_all()?;
        let durable = self.shared.durable();
        self.shared.health.guard(|| hash_of(&durable))
    }
}

/// The checksum of one state.
pub(crate) fn hash_of(durable: &Durable) -> Result<u32, Error> {
    let mut hash = 0;
    let mut rows_done = false;
    for table in Table::ALL {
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
        let (tombstone, record) = reader.record(key.value(), value.value())?;
        hash = crc32c::crc32c_append(hash, key.value());
        if tombstone {
            hash = crc32c::crc32c_append(hash, b"t");
        }
        hash = crc32c::crc32c_append(hash, record);
    }
    Ok(hash)
}
