//! The conversion from Cairn to etcd.
//!
//! The result works with every etcd since 3.5. etcd 3.7 reads the members and raft's configuration from the
//! database, earlier versions read them from the v2 snapshot beside it. All of them look for the entry of
//! that snapshot in the log, and continue there.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};

use apply::for_etcd::{self, Translated};
use apply::recovery::{self, RecoveryDecision, RecoveryFacts, RecoveryKind, Surviving};
use apply::{LogMatch, snapshot};
use datadir::{Action, Data, DataDir, FileSystem as _, LargeFile, Local, Replacement};
use raft::{Index, Snapshot, Term};

use crate::error::Error;
use crate::etcd::{self, EtcdMember};
use crate::log;
use crate::progress::{Phase, Progress};
use crate::rescue::{advise, other_history};

const HANDED_OVER: &str = "this member cannot be exported: a promoted replica has replaced its cluster, and \
    after an export both clusters would accept writes. Export a member of the new cluster. Nothing has been \
    changed";

/// The changes that the operator allows an export to make: lifting a fence, and compacting history. Normally
/// the cluster commits such a change before the export, but a cluster without a quorum cannot.
#[derive(Clone, Copy, Debug, Default)]
pub struct Overrides {
    /// Export the member although its cluster is *fenced*: it refuses writes while a replica is promoted to
    /// replace it. This has no effect once the cluster has handed over to that replica.
    pub lift_fence: bool,
    /// Drop the compacted history that `--keep-history` has retained, although the cluster has other members.
    pub compact: bool,
}

/// A member converted for etcd.
#[derive(Clone, Debug)]
pub struct Exported {
    /// The member id.
    pub member_id: u64,
    /// The cluster id.
    pub cluster_id: u64,
    /// The index and term of the last entry in the database.
    pub at: (Index, Term),
    /// The number of entries in the log after the database's last one.
    pub pending_entries: usize,
    /// The cluster version. An etcd that is older than this version does not start on the exported directory.
    pub version: Option<String>,
    /// The path at which the member's files in Cairn's format are kept after the export.
    pub kept: PathBuf,
}

/// Writes a copy of a stopped member for etcd into the data directory `to`.
///
/// # Errors
/// `to` is not empty, or the member is running or damaged. There is no copy then.
pub fn export(
    dirs: &DataDir,
    to: &Path,
    overrides: Overrides,
    progress: Progress<'_>,
) -> Result<Exported, Error> {
    match fs::read_dir(to) {
        Ok(mut entries) => {
            // The remains of an interrupted export do not count.
            let is_expected = |name: &OsStr| *name == *Replacement::Create.building() || name == "lost+found";
            if entries.any(|entry| entry.is_ok_and(|entry| !is_expected(&entry.file_name()))) {
                return Err(Error::refused(
                    to,
                    "the target directory is not empty; export to an empty or new directory",
                ));
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(Error::Io("read", to.to_owned(), error)),
    }
    dirs.recover()?;
    let _lock = lock_for_export(dirs)?;
    let copy = DataDir::new(to, None);
    copy.recover()?;
    let staged = copy.stage(Replacement::Create)?;
    let exported = write(dirs, staged.dir(), overrides, progress)?;
    // The copy gets the owner of the original.
    Local::SYNCED.own_as(dirs.member(), to).map_err(Error::io("change the owner of", to))?;
    staged.commit()?;
    Ok(Exported { kept: dirs.member().to_owned(), ..exported })
}

/// Converts a stopped member for etcd, and keeps Cairn's files inside the converted directory. After an
/// interruption, another call completes the conversion and returns the same result.
///
/// # Errors
/// The member is running or damaged. It is unchanged.
pub fn export_in_place(
    dirs: &DataDir,
    overrides: Overrides,
    progress: Progress<'_>,
) -> Result<Exported, Error> {
    dirs.recover()?;
    let kept = dirs.kept(&Replacement::ToEtcd).member;
    if dirs.contents()?.data == Data::Etcd && dirs.file_system().kind(&kept).is_ok() {
        return exported(dirs, kept);
    }
    let _lock = lock_for_export(dirs)?;
    let staged = dirs.stage(Replacement::ToEtcd)?;
    let exported = write(dirs, staged.dir(), overrides, progress)?;
    Ok(Exported { kept: staged.commit()?.member, ..exported })
}

/// The result of an earlier export in place, read from the exported files.
fn exported(dirs: &DataDir, kept: PathBuf) -> Result<Exported, Error> {
    let etcd = EtcdMember::read(dirs, usize::MAX)?;
    let (member_id, cluster_id) = log::ids(dirs.wal(), &etcd.metadata)?;
    let at = etcd.at;
    let pending_entries = etcd.entries.len();
    let version = etcd.version;
    Ok(Exported { member_id, cluster_id, at, pending_entries, version, kept })
}

/// Locks a Cairn member, so that it cannot start, and checks that it may be exported.
fn lock_for_export(dirs: &DataDir) -> Result<impl Sized + use<>, Error> {
    match dirs.contents()?.data {
        Data::Etcd => {
            return Err(Error::refused(
                dirs.root(),
                "this data directory is already in etcd's format, and needs no export: start etcd on it",
            ));
        }
        _ if dirs.has_database() => {}
        _ => {
            return Err(Error::refused(
                dirs.root(),
                "this is not a Cairn data directory: it has no database to export",
            ));
        }
    }
    let locked = dirs.lock()?;
    if let Err(denied) = dirs.state()?.permits(Action::Export) {
        let why = denied.explain(dirs);
        return Err(Error::refused(
            &why.path,
            format!("this member cannot be exported: {why}. Nothing has been changed"),
        ));
    }
    Ok(locked)
}

/// Refuses an export after which etcd would allow clients more than Cairn did: writes behind a fence, or
/// reads of compacted history.
fn check(dirs: &DataDir, translated: Translated, overrides: Overrides) -> Result<(), Error> {
    // A *fence* makes a cluster refuse writes while a replica is promoted, and is final once the cluster has
    // handed over to that replica. `compacts` is true if the export drops history that `--keep-history` has
    // kept.
    let Translated { fence, compacts, is_alone } = translated;
    let is_final = fence.as_ref().is_some_and(|fence| fence.successor.is_some());
    let facts = RecoveryFacts {
        recovery_kind: RecoveryKind::Export,
        surviving: Surviving::Nothing,
        is_explicit: overrides.lift_fence && !is_final,
        has_every_write: true,
        is_fenced: fence.is_some(),
    };
    let why = match recovery::decide(facts) {
        RecoveryDecision::WouldLiftFence if is_final => HANDED_OVER.to_owned(),
        RecoveryDecision::WouldLiftFence => format!(
            "this member cannot be exported: its cluster is fenced for the promotion of replica {}, and etcd \
             would accept writes. To use this cluster, start it with Cairn and run `cairn replica promote \
             --revert`; without a quorum, add --lift-fence. Nothing has been changed",
            fence.map(|fence| fence.name).unwrap_or_default()
        ),
        // The export would compact only this member, so peers that still run Cairn would have another
        // compacted revision. They would also record clients' compactions as *floors*, which only hide
        // history, and which etcd ignores.
        _ if compacts && !is_alone && !overrides.compact => {
            "this member cannot be exported: its cluster keeps history that clients have compacted, and etcd \
             would serve that history. Follow 'Switch it off' in docs/tenants.md. Without a quorum, stop all \
             members, and export each with --compact. Nothing has been changed"
                .to_owned()
        }
        _ => return Ok(()),
    };
    Err(Error::refused(dirs.root(), why))
}

/// Writes etcd's database, `.snap` file and WAL into the directory `new`.
fn write(
    dirs: &DataDir,
    new: &DataDir,
    overrides: Overrides,
    progress: Progress<'_>,
) -> Result<Exported, Error> {
    let backend = dirs.open_database(backend::Options::sequential())?;
    let position = backend.log_position()?;
    let (wal_lock, mut recovered) =
        log::read(dirs, Index(position.index)).map_err(|error| advise(dirs, error))?;
    if LogMatch::of(position, recovered.last_request.as_ref()) == LogMatch::Different {
        return Err(other_history(dirs));
    }
    if recovered.install.is_some() {
        let why = "this member has received a snapshot from the leader, but has not installed it yet. Start \
                   Cairn on the directory once more, stop it, and retry";
        return Err(Error::refused(dirs.root(), why));
    }
    let (member_id, cluster_id) = log::ids(dirs.wal(), &recovered.metadata)?;
    let total = backend.size_in_use();

    progress(Phase::Reading, 0, total);
    let mut taken = snapshot::take(&backend)?;
    let meta = taken.meta().clone();
    // `translate` rewrites the state and the pending entries without Cairn's own features, and reports what
    // that changes.
    check(dirs, for_etcd::translate(&mut taken, &mut recovered.entries)?, overrides)?;
    let snapshots = new.snapshots();
    new.disk().create_dir(&snapshots).map_err(Error::io("create", &snapshots))?;
    let database = new.etcd_database();
    let file = taken.write_to(BufWriter::new(create(new, &database, taken.live_bytes())?))?;
    let file = file.into_inner().map_err(|error| Error::Io("write", database.clone(), error.into_error()))?;
    file.sync().map_err(Error::io("sync", &database))?;
    progress(Phase::Reading, total, total);

    let (name, bytes) = etcd::write_snapshot(&Snapshot { meta: meta.clone(), data: taken.members()?.into() });
    let path = snapshots.join(name);
    let mut file = create(new, &path, bytes.len() as u64)?;
    file.write_all(&bytes).and_then(|()| file.sync()).map_err(Error::io("write", &path))?;
    log::write(new, &recovered.metadata, &meta, &recovered.hard_state, recovered.entries.iter())?;
    // Records that Cairn may convert the exported directory again.
    new.update(|state| state.deployment.allows_conversion = true)?;
    drop(wal_lock);
    Ok(Exported {
        member_id,
        cluster_id,
        at: (meta.index, meta.term),
        pending_entries: recovered.entries.len(),
        version: taken.cluster_version()?,
        kept: PathBuf::new(),
    })
}

/// Creates a file for at least `bytes`, on the file system of `dir`.
pub(crate) fn create(dir: &DataDir, path: &Path, bytes: u64) -> Result<Box<dyn LargeFile>, Error> {
    dir.file_system().create_large(path, bytes).map_err(Error::io("create", path))
}
