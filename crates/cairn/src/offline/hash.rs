//! `hashkv`: the hash of a history, as `HashKV` returns it.

use std::fs::File;
use std::path::Path;

use backend::{Backend, Storage};
use ctl::scratch::Scratch;
use migrate::{Phase, Progress, ProgressReader};
use mvcc::{HashKv, Store};

use super::error::Error;
use super::{checksum, kind, temporary};

/// Hashes the history in a bbolt database, or in the `cairn.redb` of a stopped member, up to `revision`; 0 for the
/// latest.
///
/// A database is first copied to the directory for temporary files, since hashing needs the index of a store.
///
/// # Errors
/// The file cannot be read or fails its SHA-256, or the revision is compacted or in the future.
pub fn hash_kv(path: &Path, revision: i64, progress: Progress<'_>) -> Result<HashKv, Error> {
    path.metadata().map_err(Error::io("stat", path))?;
    let file = File::open(path).map_err(Error::io("open", path))?;
    let options = backend::Options::sequential();
    if kind::is_cairn_database(&file) {
        drop(file);
        let backend = Backend::open(Storage::File(path.to_owned()), options).map_err(Error::Backend)?;
        return hash(backend, revision);
    }
    kind::check(path, &file)?;
    let scratch = temporary::directory()?;
    checksum::check_if_present(path, &file, || {
        hash(open_snapshot(path, &file, &scratch, progress)?, revision)
    })
}

/// Copies a bbolt database into a store, which has the index that reads need.
fn open_snapshot(
    path: &Path,
    file: &File,
    scratch: &Scratch,
    mut progress: Progress<'_>,
) -> Result<Backend, Error> {
    let storage = Storage::File(scratch.path().join("copy"));
    let backend = Backend::open(storage, backend::Options::sequential()).map_err(Error::Backend)?;
    let reader = ProgressReader::new(file, Phase::Reading, &mut progress).map_err(Error::io("read", path))?;
    let incoming = backend.receive_anew(reader).map_err(Error::Backend)?;
    backend.install(incoming).map_err(Error::Backend)?.publish();
    Ok(backend)
}

fn hash(backend: Backend, revision: i64) -> Result<HashKv, Error> {
    let (store, _, _) = Store::open(backend).map_err(Error::Read)?;
    store.hash_kv(revision).map_err(Error::Read)
}
