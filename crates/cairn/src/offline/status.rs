//! `snapshot status`: the contents of a backup.

use std::collections::HashSet;
use std::fs::File;
use std::path::Path;

use api::mvccpb::KeyValue;
use bolt::Reader;
use migrate::{Phase, Progress, ProgressReader};
use mvcc::Revision;
use prost::Message as _;

use super::error::Error;
use super::{checksum, kind, temporary};

/// The status of a backup, with etcd's names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C of all buckets: the name of each, then its keys and values.
    pub hash: u32,
    /// The revision of the newest row.
    pub revision: i64,
    /// The number of keys at that revision.
    pub total_key: usize,
    /// The size of the database, in bytes.
    pub total_size: u64,
    /// The storage version; empty before etcd 3.6.
    pub version: String,
}

/// Reads the whole file. Unlike etcdutl, it checks a SHA-256 at its end. Uses memory for all keys.
///
/// # Errors
/// The file is no database, is damaged, or has invalid rows.
pub fn status(path: &Path, progress: Progress<'_>) -> Result<Status, Error> {
    path.metadata().map_err(Error::io("stat", path))?;
    let file = File::open(path).map_err(Error::io("open", path))?;
    if kind::is_cairn_database(&file) {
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
    let (mut hash, mut revision, mut version) = (0, 0, String::new());
    let mut keys: HashSet<Box<[u8]>> = HashSet::new();
    for name in names {
        hash = crc32c::crc32c_append(hash, &name);
        let mut pairs = reader.pairs(&name).map_err(Error::Database)?;
        while let Some((key, value)) = pairs.next().map_err(Error::Database)? {
            hash = crc32c::crc32c_append(hash, key);
            hash = crc32c::crc32c_append(hash, value);
            match &name[..] {
                b"key" => revision = row(key, value, &mut keys)?,
                b"meta" if key == b"storageVersion" => version = String::from_utf8_lossy(value).into_owned(),
                _ => {}
            }
        }
    }
    Ok(Status { hash, revision, total_key: keys.len(), total_size: reader.size(), version })
}

/// Adds a row to `keys`, and returns its revision.
fn row(name: &[u8], record: &[u8], keys: &mut HashSet<Box<[u8]>>) -> Result<i64, Error> {
    let wrong = |what: &str| Error::Row(format!("cannot {what}, key: {:?}", name.escape_ascii().to_string()));
    let (at, tombstone) = match name.split_first_chunk() {
        Some((at, [])) => (at, false),
        Some((at, b"t")) => (at, true),
        _ => return Err(wrong("parse revision key")),
    };
    let key = KeyValue::decode(record).map_err(|_| wrong("unmarshal value"))?.key;
    if tombstone {
        keys.remove(&key[..]);
    } else if !keys.contains(&key[..]) {
        keys.insert(Box::from(&key[..]));
    }
    Ok(Revision::from_row_key(at).main)
}
