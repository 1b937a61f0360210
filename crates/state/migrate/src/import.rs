//! The conversion from etcd to Cairn.
//!
//! etcd's database contains the log's entries up to its consistent index, and the log may have later ones.
//! Cairn's store is filled from the database, and the new log begins a little before that index, so that the
//! usual replay applies the rest. Up to etcd 3.5 the database has no reliable member list, so the members are
//! replayed from the log, starting at etcd's last v2 snapshot.

use std::path::PathBuf;

use apply::{Failure, Machine, Options};
use datadir::{DataDir, Replacement};
use mvcc::HashKv;
use raft::{Index, SnapshotMeta, Term};

use crate::digest::Digest;
use crate::error::Error;
use crate::etcd::{DatabaseInfo, EtcdMember, is_unused};
use crate::log;
use crate::progress::{Phase, Progress, ProgressReader};
use crate::rescue::advise;

/// What to do with a member that has keys of the v2 API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum V2Keys {
    /// Refuse the conversion.
    Refuse,
    /// Convert the member, and drop its v2 keys.
    Drop,
}

/// A member converted from etcd.
#[derive(Clone, Debug)]
pub struct Converted {
    /// The member id.
    pub member_id: u64,
    /// The cluster id.
    pub cluster_id: u64,
    /// The last entry in the state.
    pub index: Index,
    /// The number of entries in the log after `index`, which the start applies.
    pub pending_entries: usize,
    /// The hash of the history, which equals that of `etcdctl endpoint hashkv` at the same revision.
    pub hash: HashKv,
    /// The directory in which etcd's original files are kept.
    pub kept: PathBuf,
}

/// Converts a stopped member of etcd that has run with this `--max-learners`, and keeps its files.
///
/// # Errors
/// The conversion has failed or was refused. The member is unchanged.
pub fn convert_from_etcd(
    dirs: &DataDir,
    v2_keys: V2Keys,
    max_learners: usize,
    mut progress: Progress<'_>,
) -> Result<Converted, Error> {
    let _lock = dirs.lock()?;
    if !dirs.has_wal() {
        return Err(without_wal(dirs));
    }
    refuse_foreign_log(dirs)?;
    let etcd = EtcdMember::read(dirs, max_learners).map_err(|error| advise(dirs, error))?;
    if let (Some(key), V2Keys::Refuse) = (etcd.v2_keys.first(), v2_keys) {
        let why = format!(
            "etcd's data directory has keys of the v2 API, such as {key:?}, and Cairn does not serve that \
             API. Nothing has been changed. Start etcd on the directory, and copy the keys that you need to \
             the v3 API. Then start Cairn with --v2-deprecation=write-only-drop-data, which drops the v2 \
             keys"
        );
        return Err(Error::refused(dirs.root(), why));
    }
    let (member_id, cluster_id) = log::ids(dirs.wal(), &etcd.metadata)?;

    // A digest of etcd's database, with which the converted store is compared below.
    let found = Digest::read(dirs, &etcd.database, &mut progress)?;

    let staged = dirs.stage(Replacement::ToCairn)?;
    let hash = {
        let backend = staged.dir().open_database(backend::Options::sequential())?;
        let file = ProgressReader::open(dirs, &etcd.database, Phase::Reading, &mut progress)?;
        let meta =
            apply::convert_from_etcd(&backend, file, etcd.at, &etcd.members).map_err(
                |failure| match failure {
                    Failure::Version(_) => too_new(&etcd),
                    failure => failure.into(),
                },
            )?;
        // The new log also has the last entries that the database contains, for followers that are a little
        // behind. `etcd.recent.after` is the index and term of the entry before them, and `etcd.at` is the
        // index and term of the database's last entry.
        let (index, term) = etcd.recent.after;
        let entries = etcd.recent.entries.iter().chain(&etcd.entries);
        let begin = SnapshotMeta { index, term, ..meta };
        log::write(staged.dir(), &etcd.metadata, &begin, &etcd.hard_state, entries)?;
        progress(Phase::Opening, 0, found.bytes);
        let written = Digest::of_store(&backend)?;
        if written != found {
            let why = format!(
                "the converted database differs from etcd's database ({written:x?}, expected {found:x?}), \
                 so the conversion was canceled. This is a bug in Cairn; please report it"
            );
            return Err(Error::refused(&etcd.database, why));
        }
        // Opens the store as a start would, so that a member that cannot be served does not replace the old
        // one.
        let (_machine, shared) = Machine::open(backend, Options::default())?;
        let hash = shared.store.hash_kv(0).map_err(Failure::Store)?;
        if is_restored(&etcd, hash.revision) {
            let origin = crate::restored::origin_of(&shared, member_id)?;
            staged.dir().update(|state| state.identity.origin = origin)?;
        }
        progress(Phase::Opening, found.bytes, found.bytes);
        hash
    };
    let index = etcd.at.0;
    let pending_entries = etcd.entries.len();
    // Scripts for etcd expect the database at `snap/db`, so it gets a hard link there. A failure is ignored
    // here. The start that follows retries, and reports it.
    let _ = staged.dir().create_db_hard_link();
    let kept = staged.commit()?.member;
    Ok(Converted { member_id, cluster_id, index, pending_entries, hash, kept })
}

/// The error for a database without a WAL, which may be the only copy of the data.
fn without_wal(dirs: &DataDir) -> Error {
    let database = dirs.etcd_database();
    let otherwise = match is_unused(dirs) {
        true => format!(
            "If etcd never finished its first start, move {} away and start again",
            dirs.member().display()
        ),
        false => "If the file is a snapshot or the WAL is lost, run `cairn snapshot restore` on a copy, or \
                  start once with --force-new-cluster, which creates a cluster of this member alone"
            .to_owned(),
    };
    let why = format!(
        "no WAL was found here, but etcd's database {} exists. If etcd ran with --wal-dir, start Cairn with \
         the same flag. {otherwise}",
        database.display()
    );
    Error::refused(dirs.wal(), why)
}

/// True for a directory as `etcdutl snapshot restore` leaves it. Its log has only the initial entries of term
/// 1, so it has never had a leader. Yet its database has keys or a cluster version, which only a leader can
/// write.
///
/// Such a member needs an origin, because its initial entries equal those of the cluster that the snapshot is
/// from. Without one, the directory would pass for a rolled-back disk of that cluster, whose log would then
/// be applied on top of the restored data.
fn is_restored(etcd: &EtcdMember, revision: i64) -> bool {
    etcd.at.1 == Term(1) && etcd.entries.is_empty() && (revision > 1 || etcd.version.is_some())
}

/// Refuses `--wal-dir` if the database belongs to the WAL in `member/wal` instead. A restore without that
/// flag leaves its WAL there, and the entries in `--wal-dir` would be applied on top of the restored data. A
/// WAL in `member/wal` is tolerated if it is merely left over from before `--wal-dir` was set. Such a WAL is
/// a prefix of the WAL in `--wal-dir`, or ends before the database's consistent index.
fn refuse_foreign_log(dirs: &DataDir) -> Result<(), Error> {
    // The same member, with its WAL in the default place.
    let default = dirs.with_member(dirs.member().to_owned());
    let database = dirs.etcd_database();
    let inner = default.wal();
    if default.separate_wal()? == dirs.separate_wal()? || !default.has_wal() {
        return Ok(());
    }
    let end = Index(DatabaseInfo::read(dirs, &database)?.index);
    // An unreadable WAL is not reported here. The conversion reports it when it reads the WAL that counts.
    let (Ok((_, own)), Ok((_, other))) = (log::read(&default, end), log::read(dirs, end)) else {
        return Ok(());
    };
    // `own` is the WAL in the default place, and `other` is the WAL in `--wal-dir`. Both have the entries
    // after the database's index, and in `install` any received snapshot beyond that index.
    let continues_own = !own.entries.is_empty() && other.entries.starts_with(&own.entries);
    if own.install == other.install && (own.entries == other.entries || continues_own) {
        return Ok(());
    }
    let why = format!(
        "the WAL in --wal-dir does not belong to the database {}, whose own WAL is {}. This happens after a \
         restore without --wal-dir. Move the WAL in --wal-dir away, because its entries would be applied on \
         top of the restored data",
        database.display(),
        inner.display()
    );
    Err(Error::refused(dirs.wal(), why))
}

/// The error for a cluster version that Cairn does not support.
fn too_new(etcd: &EtcdMember) -> Error {
    let why = format!(
        "the cluster version is etcd {}, but Cairn supports only up to 3.7. Nothing has been changed. Start \
         etcd on the data directory once more, and run `etcdctl downgrade enable 3.7`. Stop etcd when \
         `etcdctl endpoint status -w fields` shows the storage version 3.7, and retry",
        etcd.version.as_deref().unwrap_or_default()
    );
    Error::refused(&etcd.database, why)
}
