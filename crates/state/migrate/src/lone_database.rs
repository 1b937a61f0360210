//! `--force-new-cluster` on a `member/snap/db` without a WAL.
//!
//! Some runbooks for etcd restore a snapshot by copying it to `member/snap/db`. Without the WAL the member
//! has no identity, so the result is that of `snapshot restore` for a single member.

use std::slice;

use apply::{Failure, Machine, Member, Options};
use bolt::digest;
use datadir::{DataDir, Kind, Replacement};
use raft::Index;

use crate::error::Error;
use crate::import::Converted;
use crate::progress::{Phase, Progress, ProgressReader};
use crate::{RestoredMember, etcd, write_restored};

/// The only member of a new cluster.
pub struct InitialMember {
    /// Its ID, name and peer URLs.
    pub member: Member,
    /// The ID of its cluster.
    pub cluster_id: u64,
}

/// Converts etcd's database to the first state of a new cluster. The old member directory, with that
/// database, is kept inside the new one.
///
/// # Errors
/// The database is damaged or in use. After an error, the database is unchanged.
pub fn convert_lone_database(
    dirs: &DataDir,
    initial_member: &InitialMember,
    mut progress: Progress<'_>,
) -> Result<Converted, Error> {
    let database = dirs.etcd_database();
    let fs = dirs.file_system();
    let _lock = (dirs.lock()?, etcd::lock(dirs, &database)?);
    // A saved snapshot ends with a SHA-256 checksum, and a raw database does not. `digest::is_present` tells
    // the two apart by the file's size.
    let kind = fs.resolve(&database).and_then(|file| fs.kind(&file));
    if matches!(kind.map_err(Error::io("read the size of", &database))?, Kind::File(size) if digest::is_present(size))
    {
        let mut file = ProgressReader::open(dirs, &database, Phase::Checking, &mut progress)?;
        digest::verify(&mut file).map_err(|error| etcd::damaged(&database, &error))?;
    }
    if let Some(wal) = dirs.separate_wal()? {
        fs.create_dir_all(&wal).map_err(Error::io("create", &wal))?;
    }

    let staged = dirs.stage(Replacement::ToCairn)?;
    let new = staged.dir();
    let member_id = initial_member.member.id;
    let cluster_id = initial_member.cluster_id;
    let member = RestoredMember { id: member_id, cluster_id, parent: None, term: None };
    let mut index = Index(0);
    let shared = write_restored(new, member, backend::Options::sequential(), |backend| {
        let file = ProgressReader::open(dirs, &database, Phase::Reading, &mut progress)?;
        let meta = apply::restore(&backend, file, slice::from_ref(&initial_member.member), None)?.meta;
        index = meta.index;
        Ok::<_, Error>((meta, Machine::open(backend, Options::default())?.1))
    })?;
    let hash = shared.store.hash_kv(0).map_err(Failure::Store)?;
    drop(shared);
    // Some disk space must stay free for the member's first writes.
    fs.check_reserve(new.wal()).map_err(Error::io("write", new.wal()))?;
    // Scripts for etcd expect the database at `snap/db`, so it gets a hard link there. A failure is ignored
    // here, because the member's start that follows tries again, and reports its own failure.
    let _ = new.create_db_hard_link();
    let kept = staged.commit()?.member;
    Ok(Converted { member_id, cluster_id, index, pending_entries: 0, hash, kept })
}
