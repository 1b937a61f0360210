//! `snapshot status`: the contents of a backup.

use std::fs::File;
use std::path::Path;

use bolt::Reader;
use migrate::{Phase, Progress, ProgressReader};

use super::error::Error;
use super::rows::{self, LiveKeys};
use super::{checksum, kind, temporary};

/// The status of a backup, with etcd's names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C of all buckets: the name of each, then its keys and values.
    pub hash: u32,
    /// The revision of the newest row. A row is one version of one key, in etcd's bucket `key`.
    pub revision: i64,
    /// The number of keys at that revision.
    pub total_key: usize,
    /// The size of the database, in bytes.
    pub total_size: u64,
    /// The storage version; empty before etcd 3.6.
    pub version: String,
}

/// Reads the whole file, and holds all keys in memory. Unlike etcdutl, this verifies the SHA-256 at the end
/// of the file, if there is one.
///
/// # Errors
/// The file is not a database, is damaged, or has invalid rows.
pub fn status(path: &Path, progress: Progress<'_>) -> Result<Status, Error> {
    path.metadata().map_err(Error::io("stat", path))?;
    let file = File::open(path).map_err(Error::io("open", path))?;
    if kind::is_cairn_database(&file) {
        // The file is a member's store. `migrate::rescue` converts it to a temporary snapshot file, whose
        // status is reported.
        let scratch = temporary::directory()?;
        return status(&migrate::rescue(path, None, scratch.path())?.snapshot, progress);
    }
    kind::check(path, &file)?;
    checksum::check_if_present(path, &file, || read(path, &file, progress))
}

fn read(path: &Path, file: &File, mut progress: Progress<'_>) -> Result<Status, Error> {
    let file = ProgressReader::new(file, Phase::Reading, &mut progress).map_err(Error::io("read", path))?;
    let mut reader = Reader::open(file).map_err(Error::Database)?;
    let names: Vec<Vec<u8>> = reader.buckets().map(<[u8]>::to_vec).collect();
    let mut hash = 0;
    let mut revision = 0;
    let mut version = String::new();
    let mut keys = LiveKeys::default();
    for name in names {
        hash = crc32c::crc32c_append(hash, &name);
        let mut pairs = reader.pairs(&name).map_err(Error::Database)?;
        while let Some((key, value)) = pairs.next().map_err(Error::Database)? {
            hash = crc32c::crc32c_append(hash, key);
            hash = crc32c::crc32c_append(hash, value);
            // `rows::BUCKET` is etcd's bucket `key`. `keys.add` tracks which keys exist, and returns the
            // revision of the row.
            match &name[..] {
                rows::BUCKET => revision = keys.add(key, value)?.main,
                b"meta" if key == b"storageVersion" => version = String::from_utf8_lossy(value).into_owned(),
                _ => {}
            }
        }
    }
    Ok(Status { hash, revision, total_key: keys.0.len(), total_size: reader.size(), version })
}
