//! How a member gets from its WAL and its database to a running Raft node: [`recover`], and then
//! [`restore_node`].
//!
//! A new member writes the log that etcd would: an entry for each initial member of the cluster, committed in
//! term 1, or none if it joins an existing cluster. From then on a first start and a restart are the same:
//! read the WAL after the database's consistent index, finish an interrupted install of a snapshot, and let
//! Raft apply what is committed.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::Metadata;
use apply::{LogMatch, Machine, Member, Shared};
use backend::Backend;
use datadir::MemberState;
use engine::Node;
use prost::Message as _;
use raft::{Entry, HardState, Index, NodeId, Restored, SnapshotMeta, Term};
use wal::{Disk, Recovered, Wal, WalError};

use crate::ControllerSettings;
use crate::leadership::lost_entries;
use crate::membership::versions;

/// Above this size of Raft's log in memory, applied entries are dropped. A follower that needs them gets them
/// from the WAL.
const CATCH_UP_BYTES: usize = 4 << 20;

/// How long Raft waits for the result of a snapshot transfer before it counts the snapshot as lost. Even a
/// slow transfer reports its result earlier: at 10 Mbit/s, 30 GB take seven hours. So this limit matters only
/// if the transfer's thread has failed.
const SNAPSHOT_LIMIT: Duration = Duration::from_secs(12 * 3600);

/// The files of a member besides its database.
pub trait DataDirectory {
    /// Why the member cannot start.
    type Error: From<StartupError>;

    /// The disk, the directory and the options of the WAL.
    fn wal(&self) -> (Arc<dyn Disk>, &Path, wal::Options);

    /// Whether the WAL exists. If not, this is the member's first start.
    fn has_wal(&self) -> Result<bool, Self::Error>;

    /// Decides how the log of a new member begins, and writes all files that must exist before its WAL does.
    fn prepare_first_start(&mut self) -> Result<FirstLog, Self::Error>;

    /// Checks by its metadata that the WAL belongs to the database. Called only if comparing their last
    /// requests ([`LogMatch`]) decides nothing.
    fn check_wal(&self, metadata: &[u8]) -> Result<(), Self::Error>;

    /// Installs the snapshot that the WAL refers to, if there is one, and removes the files of all other
    /// snapshots.
    fn finish_install(&self, backend: &Backend, snapshot: Option<&SnapshotMeta>) -> Result<(), Self::Error>;
}

/// The identity and the first entries of a new member.
#[derive(Debug)]
pub struct FirstLog {
    /// The member ID.
    pub id: u64,
    /// The cluster ID.
    pub cluster_id: u64,
    /// The hard state, by which all of `entries` are committed.
    pub hard_state: Option<HardState>,
    /// One configuration entry for each initial member; none for a member that joins.
    pub entries: Vec<Entry>,
}

/// Why the stored data cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StartupError {
    /// The database has applied this number of entries, but there is no WAL. With a new WAL they would be
    /// applied twice.
    #[error("the database has applied {0} Raft log entries, but the WAL is missing")]
    WalMissing(u64),
    /// The WAL cannot be read or created.
    #[error("{0}")]
    Wal(#[from] WalError),
    /// The WAL's metadata, which should hold the member ID and the cluster ID, cannot be decoded.
    #[error("unreadable metadata: {0}")]
    Metadata(#[from] prost::DecodeError),
    /// The data in the database is invalid for the state machine.
    #[error("{0}")]
    Machine(apply::Failure),
    /// The member with this ID was removed from its cluster, and must not return with its old data.
    #[error("member {0:x} was removed from the cluster")]
    Removed(u64),
    /// The cluster has a later version than this member. The text is etcd's.
    #[error("{0}")]
    Version(String),
    /// The data in the WAL is invalid for Raft.
    #[error("{0}")]
    Raft(raft::Error),
    /// The WAL has other requests than those that the database has applied.
    #[error("the WAL belongs to another history than the database")]
    OtherHistory,
    /// The member's state cannot be read or changed.
    #[error("{0}")]
    State(#[from] datadir::Error),
}

/// What a member has read from its disk.
pub struct StoredMember {
    /// The member ID.
    pub id: u64,
    /// The cluster ID.
    pub cluster_id: u64,
    /// The state machine.
    pub machine: Machine,
    /// The state that readers share.
    pub shared: Shared,
    /// The WAL, open for appending.
    pub wal: Wal,
    /// The contents of the WAL.
    pub log: Recovered,
    /// The last entry that the database had applied. `log` continues after it.
    pub log_start: (Index, Term),
}

/// Reads the WAL and the state of a member whose database is open. At its first start, creates the WAL.
pub fn recover<D: DataDirectory>(
    directory: &mut D,
    settings: &ControllerSettings,
    backend: &Backend,
    options: apply::Options,
) -> Result<StoredMember, D::Error> {
    let applied = backend.consistent().index;
    if !directory.has_wal()? {
        if applied > 0 {
            return Err(StartupError::WalMissing(applied).into());
        }
        let FirstLog { id, cluster_id, hard_state, entries } = directory.prepare_first_start()?;
        let metadata = Metadata { node_id: Some(id), cluster_id: Some(cluster_id) }.encode_to_vec();
        let (disk, path, options) = directory.wal();
        // The WAL is created atomically, since a log with only some of its first entries would have only some
        // of the voters.
        let wal = Wal::bootstrap(disk, path, &metadata, options, hard_state.as_ref(), &entries);
        drop(wal.map_err(StartupError::Wal)?);
    }
    let (disk, path, wal_options) = directory.wal();
    let (wal, log) = Wal::open_with(disk, path, Index(applied), wal_options).map_err(StartupError::Wal)?;
    if let Some(repair) = &log.repaired {
        // The removed part was never acknowledged, but operators should know of it.
        tracing::warn!(
            file = %repair.file.display(),
            offset = repair.offset,
            reason = repair.reason,
            "truncated an incomplete write at the end of the write-ahead log"
        );
    }
    let metadata = Metadata::decode(log.metadata.as_slice()).map_err(StartupError::Metadata)?;
    let id = metadata.node_id();
    let cluster_id = metadata.cluster_id();
    // The database records the last request that it has applied. The WAL belongs to this database if the WAL
    // has the same request.
    let position = backend.log_position().map_err(|error| StartupError::Machine(error.into()))?;
    match LogMatch::of(position, log.last_request.as_ref()) {
        LogMatch::Same => {}
        LogMatch::Unknown => directory.check_wal(&log.metadata)?,
        LogMatch::Different => return Err(StartupError::OtherHistory.into()),
    }
    // `install` is a received snapshot that the WAL records, and that the database may still lack.
    directory.finish_install(backend, log.install.as_ref())?;
    let log_start = (Index(backend.consistent().index), Term(backend.consistent().term));
    let (machine, shared) = open_machine(backend, options).map_err(StartupError::Machine)?;
    let cluster = shared.cluster.get();
    if cluster.removed.contains(&id) && !settings.force_new_cluster {
        return Err(StartupError::Removed(id).into());
    }
    if let Some(reason) = versions::refuses(cluster.version.as_deref()) {
        return Err(StartupError::Version(reason).into());
    }
    Ok(StoredMember { id, cluster_id, machine, shared, wal, log, log_start })
}

/// Opens the state machine. A panic at a damaged page becomes an error.
fn open_machine(backend: &Backend, options: apply::Options) -> Result<(Machine, Shared), apply::Failure> {
    let opened = catch_unwind(AssertUnwindSafe(|| Machine::open(backend.clone(), options)));
    opened.unwrap_or_else(|panic| match backend.damage() {
        Some(damage) => Err(apply::Failure::Backend(backend::Error::Corrupt(damage))),
        None => resume_unwind(panic),
    })
}

/// The log that every initial member of a cluster begins with: one committed entry for each of them, as in
/// etcd.
pub fn initial_entries<'a>(members: impl IntoIterator<Item = &'a Member>) -> (HardState, Vec<Entry>) {
    let encode = |member: &Member| (NodeId(member.id), Arc::from(&*apply::to_json(member)));
    raft::bootstrap(&members.into_iter().map(encode).collect::<Vec<_>>())
}

/// Raft's settings for the member `id`.
pub fn raft_config(settings: &ControllerSettings, id: u64, seed: u64) -> raft::Config {
    let defaults = raft::Config::new(NodeId(id), seed);
    let limits = raft::Limits {
        catch_up_entries: settings.catchup_entries,
        catch_up_bytes: CATCH_UP_BYTES,
        learners: settings.learner_limit(),
        snapshot_ticks: (SNAPSHOT_LIMIT.as_millis() / settings.heartbeat.as_millis().max(1)) as u64,
        ..defaults.limits
    };
    raft::Config {
        election_ticks: settings.election_ticks(),
        pre_vote: settings.pre_vote,
        snapshot_for_joiners: true,
        limits,
        ..defaults
    }
}

/// Restores Raft from the `recovered` WAL, which continues after the entry `(index, term)`. If an earlier run
/// found that this member had lost log entries, the member still does not vote until it has caught up.
pub fn restore_node(
    config: raft::Config,
    machine: &Machine,
    ((index, term), recovered): ((Index, Term), Recovered),
    state: &MemberState,
    settings: &ControllerSettings,
) -> Result<Node, StartupError> {
    let conf_state = machine.conf_state().clone();
    let snapshot = match index {
        // There is no term before the first entry.
        Index(0) => SnapshotMeta { conf_state, ..SnapshotMeta::default() },
        index => SnapshotMeta { conf_state, index, term },
    };
    let Recovered { hard_state, entries, history, .. } = recovered;
    let restored = Restored { hard_state, snapshot, entries, applied: machine.applied().0 };
    let mut node = Node::new(config, restored).map_err(StartupError::Raft)?;
    // `history` describes the last terms of the log. Members compare it, to detect logs of different clusters
    // with the same IDs.
    node.compare_logs(history);
    // With these shortcuts, a follower that forms a quorum with its leader commits and reads in one round
    // trip.
    node.use_quorum_shortcuts(settings.quorum_shortcuts);
    node.set_request_timeout(settings.request_timeout(), settings.heartbeat);
    lost_entries::resume(state, &mut node);
    Ok(node)
}
