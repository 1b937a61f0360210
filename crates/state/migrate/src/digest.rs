//! Compares the contents of two stores by a hash and a size.
//!
//! For a history without compactions, the hash is that of etcd's `HashKV`, continued over leases, users,
//! roles and alarms. The consistent index and the members are not included, since a conversion rewrites them.

use std::io::{Read, Seek};
use std::ops::ControlFlow;
use std::path::Path;

use apply::Failure;
use backend::{Backend, RowKey, Table, row_key};
use datadir::DataDir;

use crate::error::Error;
use crate::etcd;
use crate::progress::{Phase, Progress, ProgressReader};

/// The hash and the size of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    hash: u32,
    /// The number of key-value pairs: the rows of the history, and the entries of [`TABLES`].
    pub(crate) pairs: u64,
    /// The size of those pairs in Cairn's store, with each counted as a row of the history.
    pub(crate) bytes: u64,
}

/// The suffix of a tombstone's row.
const TOMBSTONE_MARK: &[u8] = b"t";

/// The tables that are copied unchanged.
const TABLES: [Table; 5] = [Table::Alarm, Table::Auth, Table::AuthRoles, Table::AuthUsers, Table::Lease];

impl Digest {
    fn add(&mut self, key: &[&[u8]], value: &[u8]) {
        for part in key.iter().copied().chain([value]) {
            self.hash = crc32c::crc32c_append(self.hash, part);
        }
        self.pairs += 1;
        self.bytes += Backend::row_cost(value.len());
    }

    /// Reads the whole database at `path`, so that damage is found before anything is written.
    pub(crate) fn read(dir: &DataDir, path: &Path, progress: &mut Progress<'_>) -> Result<Digest, Error> {
        let file = ProgressReader::open(dir, path, Phase::Checking, progress)?;
        let read = bolt::Reader::open(file).and_then(|mut reader| Digest::of_database(&mut reader));
        read.map_err(|error| etcd::damaged(path, &error))
    }

    /// The digest of etcd's database. As in `HashKV`, the hash begins with the name of the bucket `key`.
    pub(crate) fn of_database(reader: &mut bolt::Reader<impl Read + Seek>) -> Result<Digest, bolt::Error> {
        let mut digest = Digest { hash: crc32c::crc32c(b"key"), ..Digest::default() };
        reader.for_each(b"key", |key, value| {
            digest.add(&[key], value);
            Ok::<_, bolt::Error>(())
        })?;
        for table in TABLES {
            reader.for_each(table.name().as_bytes(), |key, value| {
                digest.add(&[key], value);
                Ok::<_, bolt::Error>(())
            })?;
        }
        Ok(digest)
    }

    /// The digest of Cairn's store.
    pub(crate) fn of_store(backend: &Backend) -> Result<Digest, Failure> {
        let mut digest = Digest { hash: crc32c::crc32c(b"key"), ..Digest::default() };
        let end: RowKey = [u8::MAX; size_of::<RowKey>()];
        backend.view()?.for_each_row(row_key(0, 0), end, |key, tombstone, record| {
            // etcd marks a tombstone by a suffix of its key, and Cairn's store by a flag.
            let mark = if tombstone { TOMBSTONE_MARK } else { &[] };
            digest.add(&[key, mark], record);
            ControlFlow::Continue(())
        })?;
        for table in TABLES {
            backend.scan_table(table, |key, value| digest.add(&[key], value))?;
        }
        Ok(digest)
    }
}
