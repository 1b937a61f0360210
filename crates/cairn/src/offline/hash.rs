//! `cairn hashkv`: computes from a file the hash of the key history that the RPC `HashKV` returns.
//!
//! A bbolt database is hashed without converting it, by the rules of [`Store::hash_kv`]. That function needs
//! a Cairn store with its index, so the rules are implemented again here, and a test compares the two.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;

use backend::{Backend, Storage};
use bolt::Reader;
use bytes::Bytes;
use migrate::{Phase, Progress, ProgressReader};
use mvcc::{HashKv, ReadError, Revision, Store};

use super::error::Error;
use super::rows::{self, LiveKeys};
use super::{checksum, kind};

/// Hashes the history in a bbolt database, or in the `cairn.redb` of a stopped member, up to `revision`; 0
/// for the latest. If the history was compacted, this uses memory for all keys.
///
/// # Errors
/// The file cannot be read or fails its SHA-256, or the revision is compacted or in the future.
pub fn hash_kv(path: &Path, revision: i64, mut progress: Progress<'_>) -> Result<HashKv, Error> {
    path.metadata().map_err(Error::io("stat", path))?;
    let file = File::open(path).map_err(Error::io("open", path))?;
    if kind::is_cairn_database(&file) {
        drop(file);
        let backend = Backend::open(Storage::File(path.to_owned()), backend::Options::sequential());
        let (store, _, _) = Store::open(backend.map_err(Error::Backend)?).map_err(Error::Read)?;
        return store.hash_kv(revision).map_err(Error::Read);
    }
    kind::check(path, &file)?;
    checksum::check_if_present(path, &file, || {
        let file =
            ProgressReader::new(&file, Phase::Reading, &mut progress).map_err(Error::io("read", path))?;
        hash(&mut Reader::open(file)?, revision)
    })
}

fn hash(reader: &mut Reader<impl Read + Seek>, revision: i64) -> Result<HashKv, Error> {
    let compact_revision = compact_revision(reader)?;
    if (1..compact_revision).contains(&revision) {
        return Err(Error::Read(ReadError::Compacted { compact_revision }));
    }
    let last = if revision == 0 { i64::MAX } else { revision };
    let (is_ambiguous, old_rows) = hashed_old_rows(reader, last, compact_revision)?;
    let mut old_rows = old_rows.into_iter().peekable();
    // A row is one revision of one key. In the bucket `key`, the row's `name` is its revision, and its
    // `record` is the encoded `KeyValue`.
    let mut hash = crc32c::crc32c(rows::BUCKET);
    let mut current_revision = compact_revision.max(1);
    reader.for_each(rows::BUCKET, |name, record| {
        let (at, _) = rows::revision(name)?;
        // Only checks that the record can be decoded.
        rows::key(name, record)?;
        current_revision = current_revision.max(at.main);
        if at.main <= last && (at.main > compact_revision || old_rows.next_if_eq(&at).is_some()) {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, name), record);
        }
        Ok::<_, Error>(())
    })?;
    if revision > current_revision {
        return Err(Error::Read(ReadError::Future { current_revision }));
    }
    Ok(HashKv { hash, compact_revision, revision: last.min(current_revision), is_ambiguous })
}

fn compact_revision(reader: &mut Reader<impl Read + Seek>) -> Result<i64, Error> {
    let mut meta = BTreeMap::new();
    reader.for_each(b"meta", |name, value| {
        meta.insert(name.to_vec(), Bytes::copy_from_slice(value));
        Ok::<_, Error>(())
    })?;
    mvcc::compact_revision(|name| Ok(meta.get(name).cloned())).map_err(Error::Read)
}

/// Selects which rows at or below `compact_revision` are hashed. Returns [`HashKv::is_ambiguous`], and the
/// revisions of those rows in ascending order.
///
/// Such a row is hashed if it is its key's current row at revision `last`. If no key exists at `last`, the
/// rows that were current at `compact_revision` are hashed instead, which the compaction has kept.
fn hashed_old_rows(
    reader: &mut Reader<impl Read + Seek>,
    last: i64,
    compact_revision: i64,
) -> Result<(bool, Vec<Revision>), Error> {
    // The history was never compacted.
    if compact_revision < 0 {
        return Ok((false, Vec::new()));
    }
    let mut live_at = |last: i64| {
        let mut keys = LiveKeys::default();
        reader.for_each(rows::BUCKET, |name, record| match rows::revision(name)?.0.main <= last {
            true => keys.add(name, record).map(drop),
            false => Ok(()),
        })?;
        Ok::<_, Error>(Vec::from_iter(keys.0.into_values()))
    };
    let mut kept = live_at(last)?;
    // With no live key, the hash depends on which rows the compaction has left, so equal histories may give
    // different hashes.
    let is_ambiguous = compact_revision > 0 && kept.is_empty();
    if kept.is_empty() {
        kept = live_at(compact_revision)?;
    }
    kept.retain(|at| at.main <= compact_revision);
    kept.sort_unstable();
    Ok((is_ambiguous, kept))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Cursor;

    use api::mvccpb::KeyValue;
    use prost::Message as _;
    use testkit::Random;

    use super::*;

    /// A few keys are written and deleted. A compaction may be scheduled or finished, and a restore may have
    /// raised the revision.
    fn database(random: &mut Random) -> (Vec<u8>, i64) {
        let mut writer = bolt::Writer::create(Cursor::new(Vec::new())).unwrap();
        let mut live = BTreeMap::new();
        let mut raised = 0;
        let current = 1 + random.below(12_i64);
        for main in 2..=current {
            if raised == 0 && random.one_in(25) {
                raised = main;
                writer.put(rows::BUCKET, &Revision::new(main, 0).to_row_key(), b"").unwrap();
                continue;
            }
            let first = random.below(3_u8);
            for sub in 0..random.pick(&[1, 1, 2]) {
                let key = Bytes::from(vec![(first + sub) % 3]);
                let name = Revision::new(main, sub.into()).to_row_key();
                let mut pair = KeyValue { key: key.clone(), ..KeyValue::default() };
                let before = live.remove(&key);
                let is_tombstone = before.is_some() && random.percent(70);
                if !is_tombstone {
                    let (create_revision, version) =
                        before.map_or((main, 1), |(created, version)| (created, version + 1));
                    live.insert(key, (create_revision, version));
                    let length = random.pick(&[0, 5, 600]);
                    pair = KeyValue {
                        create_revision,
                        mod_revision: main,
                        version,
                        value: random.bytes(length).into(),
                        ..pair
                    };
                }
                let name = [&name[..], if is_tombstone { b"t" } else { b"" }].concat();
                writer.put(rows::BUCKET, &name, &pair.encode_to_vec()).unwrap();
            }
        }
        if raised > 0 || random.percent(80) {
            let marker = Revision::new(random.below(current + 2).max(raised), 0).to_row_key();
            if random.one_in(2) {
                writer.put(b"meta", b"finishedCompactRev", &marker).unwrap();
            }
            writer.put(b"meta", b"scheduledCompactRev", &marker).unwrap();
        }
        (writer.finish().unwrap().into_inner(), current)
    }

    #[test]
    fn a_file_has_the_hashes_of_the_store_that_is_made_from_it() {
        testkit::seeds::each(0..150, |seed| {
            let (file, current) = database(&mut Random::new(seed));
            let dir = tempfile::tempdir().unwrap();
            let backend =
                Backend::open(Storage::File(dir.path().join("db")), backend::Options::sequential()).unwrap();
            backend.install(backend.receive_anew(Cursor::new(&file)).unwrap()).unwrap().publish();
            let (store, _, _) = Store::open(backend).unwrap();
            for revision in -1..current + 3 {
                let found = hash(&mut Reader::open(Cursor::new(&file)).unwrap(), revision);
                let expected = store.hash_kv(revision).map_err(Error::Read);
                assert_eq!(format!("{found:?}"), format!("{expected:?}"), "at revision {revision}");
            }
        });
    }
}
