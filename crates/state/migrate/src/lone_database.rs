//! `--force-new-cluster` on a `member/snap/db` without a WAL.
//!
//! Some runbooks for etcd restore a snapshot by copying it there. Without the WAL the member has no identity, so the result is that
//! of `snapshot restore` for a single member.

use std::{fs, io, iter, slice};

use api::etcdserverpb::Metadata;
use apply::{Failure, Machine, Member, Options};
use backend::{Backend, Storage};
use backup::Origin;
use bolt::digest;
use datadir::{DataDir, Replacement};
use prost::Message as _;
use raft::HardState;

use crate::error::Error;
use crate::progress::{Phase, Progress, ProgressReader};
use crate::takeover::TakenOver;
use crate::{etcd, log};

/// The only member of a new cluster.
pub struct Founder {
    /// Its ID, name and peer URLs.
    pub member: Member,
    /// The ID of its cluster.
    pub cluster_id: u64,
    /// Binds the metadata of the new WAL to the new directory, so that an old WAL is refused if it turns up again.
    pub bind_log: fn(&mut Vec<u8>, &DataDir) -> io::Result<()>,
}

/// Converts etcd's database to the first state of a new cluster, and keeps the file.
///
/// # Errors
/// The database is damaged or in use. It is unchanged.
pub fn take_over_database(
    dirs: &DataDir,
    founder: &Founder,
    mut progress: Progress<'_>,
) -> Result<TakenOver, Error> {
    let database = dirs.etcd_database();
    let _alone = (dirs.lock()?, etcd::lock(&database)?);
    let length = database.metadata().map_err(Error::io("read the size of", &database))?.len();
    if digest::is_present(length) {
        let mut file = ProgressReader::open(&database, Phase::Checking, &mut progress)?;
        digest::verify(&mut file).map_err(|error| etcd::damaged(&database, &error))?;
    }
    if let Some(wal) = dirs.separate_wal()? {
        fs::create_dir_all(&wal).map_err(Error::io("create", &wal))?;
    }

    let staged = dirs.stage(Replacement::ToCairn)?;
    let new = staged.dir();
    let (meta, hash) = {
        let backend = Backend::open(Storage::File(new.database()), backend::Options::sequential())?;
        let file = ProgressReader::open(&database, Phase::Reading, &mut progress)?;
        let meta = apply::restore(&backend, file, slice::from_ref(&founder.member), None)?.meta;
        let (_machine, shared) = Machine::open(backend, Options::default())?;
        let state = Some(backup::state_digest(&shared).map_err(Failure::Store)?);
        let revision = shared.store.current_revision();
        Origin { state, revision, ..Origin::default() }.write(new)?;
        (meta, shared.store.hash_kv(0).map_err(Failure::Store)?)
    };
    let member_id = founder.member.id;
    let cluster_id = founder.cluster_id;
    let mut metadata = Metadata { node_id: Some(member_id), cluster_id: Some(cluster_id) }.encode_to_vec();
    (founder.bind_log)(&mut metadata, new).map_err(Error::io("write", new.member()))?;
    let hard_state = HardState { term: meta.term, vote: None, commit: meta.index };
    log::write(new.wal(), &metadata, &meta, &hard_state, iter::empty())?;
    // The start that follows tries again, and reports a failure.
    let _ = crate::give_second_name(staged.dir());
    let kept = staged.commit()?.member;
    Ok(TakenOver { member_id, cluster_id, index: meta.index, behind: 0, hash, kept })
}
