//! Writes the member of a new cluster whose first state comes from a snapshot or a backup.

use api::etcdserverpb::Metadata;
use apply::{Failure, Shared};
use backend::Backend;
use datadir::{DataDir, Origin, Parent};
use prost::Message as _;
use raft::{HardState, SnapshotMeta, Term};
use wal::Wal;

use crate::error::Error;
use crate::log_id;

/// A member of a restored cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoredMember {
    /// The member's ID.
    pub id: u64,
    /// The ID of its cluster.
    pub cluster_id: u64,
    /// The point in the scheduled backups from which the member is restored, if any.
    pub parent: Option<Parent>,
    /// The member's first Raft term, if it must be above the term of the restored entries.
    pub term: Option<Term>,
}

/// Writes a restored member into the empty directory `new`, and returns its state. `load` fills the new
/// database, and opens it as a start would.
///
/// The new WAL has no entries, only a snapshot record that covers the entries which add the initial members.
/// So a member that is added later cannot catch up from the log, and is sent a snapshot.
///
/// # Errors
/// `load` or the disk has failed.
pub fn write_restored<E: From<Error>>(
    new: &DataDir,
    member: RestoredMember,
    options: backend::Options,
    load: impl FnOnce(Backend) -> Result<(SnapshotMeta, Shared), E>,
) -> Result<Shared, E> {
    let (meta, shared) = load(new.open_database(options).map_err(Error::from)?)?;
    let origin = Origin { parent: member.parent, ..origin_of(&shared, member.id)? };
    let mut metadata =
        Metadata { node_id: Some(member.id), cluster_id: Some(member.cluster_id) }.encode_to_vec();
    // The WAL and the directory share a random number, by which a start recognizes a WAL from before the
    // restore.
    let log_id = Some(log_id::add(&mut metadata));
    let identity = datadir::Identity { origin, log_id, began_empty: false, directory_ids: None };
    new.update(|state| state.identity = identity).map_err(Error::from)?;

    // Only the current term is raised. The restored entries keep the term that etcdutl gives them, so that
    // members restored by Cairn and by etcdutl have equal logs.
    let state = HardState { term: member.term.unwrap_or(meta.term), vote: None, commit: meta.index };
    let write_log = || {
        let mut wal =
            Wal::bootstrap(new.disk(), new.wal(), &metadata, new.file_system().wal_options(), None, &[])?;
        wal.append_install(&meta, &state)?;
        if planted::is("restored-wal-unsynced") { Ok(()) } else { wal.sync() }
    };
    write_log().map_err(Error::Wal)?;
    Ok(shared)
}

/// The origin of the member `id`, whose state was just restored: a digest of that state. Members that were
/// restored from different states can still have matching member and cluster IDs. They compare their origins,
/// because they would otherwise accept each other's entries.
pub(crate) fn origin_of(shared: &Shared, id: u64) -> Result<Origin, Error> {
    Ok(Origin {
        state: Some(backup::state_digest(shared).map_err(Failure::Store)?),
        revision: shared.store.current_revision(),
        // The other members have yet to show that they were restored from the same state.
        unconfirmed: shared.cluster.get().members.keys().copied().filter(|other| *other != id).collect(),
        ..Origin::default()
    })
}
