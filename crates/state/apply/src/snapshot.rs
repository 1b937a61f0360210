//! Snapshots: exports the state for other members, and installs theirs.
//!
//! The *body* of a snapshot is the database's contents, which are sent apart from Raft's message. It has one
//! of two [`Format`]s; its metadata are the index, term and raft configuration of exactly that state. Sender
//! and receiver check this, since the receiver of a body that is newer or older than its metadata would skip
//! entries or apply them twice.
//!
//! Raft's message also carries the members as etcd up to 3.5 stores them (see `v2_store`). Those versions
//! read members from nowhere else, and the rows in their own snapshots are incomplete. So Cairn always sends
//! this member list, and a received list takes precedence over the member rows in the body.
//!
//! # The order of an install
//!
//! 1. The body is written to disk and synced, and [`prepare`] builds a complete state from it, next to the
//!    current state. Only then does raft receive the message.
//! 2. The log's record of the snapshot becomes durable.
//! 3. [`Machine::install`] replaces the state, in a time that does not depend on its size.
//! 4. The body and the older part of the log may be removed.
//!
//! After a crash before 2 the old state is valid and the body unused; between 2 and 3 the next start finds a
//! record newer than the state and calls [`finish`] with the body; after 3 the new state is valid.
//!
//! A body can also be converted to a state while it arrives, without being stored. [`Prepared::keep`] then
//! keeps that state on disk instead of the body, so that [`finish_kept`] can install it after a crash.

use std::io::{Read, Seek, Write};

use backend::{Backend, Consistent, Export, Incoming, Receiving, Table, TableOp, Target};
use lease::{LeaseId, Lessor};
use raft::{ConfState, Index, Snapshot, SnapshotMeta, Term};

use crate::alarms::Alarms;
use crate::cluster::{self, Cluster};
use crate::machine::Machine;
use crate::rejection::Failure;
use crate::state_sum::StateSum;
use crate::tables::{damage, load_authentication, load_leases};
use crate::v2_store;

/// The metadata of a received body.
#[derive(Clone, Copy, Debug)]
pub struct Received<'a> {
    /// Index, term and raft configuration.
    pub meta: &'a SnapshotMeta,
    /// The members in raft's message, as etcd's v2 store; empty if there are none.
    pub members: &'a [u8],
}

impl<'a> From<&'a SnapshotMeta> for Received<'a> {
    fn from(meta: &'a SnapshotMeta) -> Self {
        Received { meta, members: &[] }
    }
}

impl<'a> From<&'a Snapshot> for Received<'a> {
    fn from(snapshot: &'a Snapshot) -> Self {
        Received { meta: &snapshot.meta, members: &snapshot.data }
    }
}

/// The format of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// etcd's backend file.
    Bolt,
    /// The database's key-value pairs in order, for [`receive_pairs`]. etcd cannot read this format.
    Pairs,
}

/// What must be known of a body before its first byte is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// The meta pages of [`Format::Bolt`].
    Bolt(bolt::Layout),
    /// The size of [`Format::Pairs`].
    Pairs(u64),
}

impl Layout {
    /// The size of the body, in bytes.
    pub fn size(&self) -> u64 {
        match self {
            Layout::Bolt(layout) => layout.size(),
            Layout::Pairs(size) => *size,
        }
    }
}

/// A consistent state to be written out. It holds disk space: drop it soon.
pub struct StateSnapshot {
    meta: SnapshotMeta,
    pub(crate) export: Export,
}

/// Takes a snapshot of the state, including everything sealed. May be called on any thread; it blocks neither
/// the applying thread nor readers.
///
/// The snapshot's index may be ahead of raft's applied index if a batch was just sealed. Send the snapshot
/// only once raft's applied index has reached the snapshot's index.
///
/// # Errors
/// The store failed.
pub fn take(backend: &Backend) -> Result<StateSnapshot, Failure> {
    let export = backend.export()?;
    let Consistent { index, term, conf_state } = export.consistent().clone();
    let conf_state = match conf_state {
        Some(json) => conf_state_of(&json).ok_or_else(|| damage(Table::Meta, b"confState"))?,
        None => ConfState::default(),
    };
    Ok(StateSnapshot { meta: SnapshotMeta { conf_state, index: Index(index), term: Term(term) }, export })
}

impl StateSnapshot {
    /// Index, term and raft configuration of this state.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// A lower bound for the uncompressed size of this state, in bytes.
    pub fn live_bytes(&self) -> u64 {
        self.export.live_bytes()
    }

    /// The current revision of this state.
    ///
    /// # Errors
    /// The store failed.
    pub fn revision(&self) -> Result<i64, Failure> {
        let newest = self.export.newest_row()?.map_or(0, |key| mvcc::Revision::from_row_key(&key).main);
        let compacted = mvcc::compact_revision(|name| self.export.table_get(Table::Meta, name));
        // As when the store is opened: the newest row may have been removed by a compaction, and a new store
        // begins at 1.
        Ok(newest.max(compacted.map_err(Failure::Store)?).max(1))
    }

    /// The members of this state as etcd's v2 store, for raft's message.
    ///
    /// # Errors
    /// The store failed.
    pub fn members(&self) -> Result<Vec<u8>, Failure> {
        Ok(v2_store::write(&Cluster::load(&self.export)?, self.meta.index.0))
    }

    /// The version of the storage layout in the body, which is the cluster version. etcd stores it since 3.6.
    ///
    /// # Errors
    /// The store failed.
    pub fn storage_version(&self) -> Result<Option<String>, backend::Error> {
        Ok(self.cluster_version()?.filter(|version| cluster::stores_storage_version(version)))
    }

    /// The cluster version, if it is set.
    ///
    /// # Errors
    /// The store failed.
    pub fn cluster_version(&self) -> Result<Option<String>, backend::Error> {
        let version = self.export.table_get(Table::Cluster, cluster::CLUSTER_VERSION)?;
        Ok(version.and_then(|version| String::from_utf8(version.into()).ok()))
    }

    /// Writes the body and returns the sink, not synced. Memory use does not depend on the size.
    ///
    /// # Errors
    /// The sink failed ([`backend::Error::Sink`]), or the store.
    pub fn write_to<F: Write + Seek>(&self, sink: F) -> Result<F, backend::Error> {
        self.export.write_with(self.storage_version()?.as_deref(), sink)
    }

    /// Computes the layout of the body by reading the state once.
    ///
    /// # Errors
    /// The store failed.
    pub fn measure(&self, format: Format) -> Result<Layout, backend::Error> {
        match format {
            Format::Bolt => self.export.measure(self.storage_version()?.as_deref()).map(Layout::Bolt),
            Format::Pairs => self.export.measure_pairs().map(Layout::Pairs),
        }
    }

    /// Writes the body to a sink without seeking. `layout` is the result of [`StateSnapshot::measure`].
    ///
    /// # Errors
    /// As those of [`StateSnapshot::write_to`].
    pub fn stream<F: Write>(&self, layout: &Layout, sink: F) -> Result<F, backend::Error> {
        match layout {
            Layout::Bolt(layout) => self.export.stream(self.storage_version()?.as_deref(), layout, sink),
            Layout::Pairs(_) => self.export.write_pairs(sink),
        }
    }
}

/// Decodes the raft configuration in a flush's result, which is etcd's JSON.
pub fn conf_state_of(json: &[u8]) -> Option<ConfState> {
    cluster::read_conf_state(json)
}

/// A received state that is complete on disk, and whose key index, leases and users are loaded. Dropping it
/// deletes it.
pub struct Prepared<'a> {
    meta: SnapshotMeta,
    store: mvcc::Prepared<'a>,
    cluster: Cluster,
    alarms: Alarms,
    users: auth::Store,
    leases: Vec<lease::Stored>,
    state_sum: StateSum,
}

impl Prepared<'_> {
    /// Keeps the state on disk, even if this value is dropped, until it is installed or
    /// [`Backend::remove_kept`] is called.
    ///
    /// # Errors
    /// The disk failed.
    pub fn keep(mut self) -> Result<Self, Failure> {
        self.store.keep()?;
        Ok(self)
    }
}

/// Builds a state from a received body, which is an etcd backend file. Readers do not see the new state yet,
/// and entries can be applied meanwhile.
///
/// # Errors
/// The reason why the body cannot be installed. Raft must not receive its message then.
pub fn prepare<'a, 'b>(
    backend: &Backend,
    body: impl Read + Seek,
    received: impl Into<Received<'b>>,
    target: Target<'a>,
) -> Result<Prepared<'a>, Failure> {
    let received = received.into();
    load(receive(backend, body, received, target)?, received.meta.clone())
}

/// The second half of [`prepare`]: reads the key index, the leases and the users into memory.
///
/// # Errors
/// Those of [`prepare`].
pub fn load(incoming: Incoming<'_>, meta: SnapshotMeta) -> Result<Prepared<'_>, Failure> {
    let cluster = Cluster::load(&incoming)?;
    let alarms = Alarms::load(&incoming)?;
    cluster.version.as_deref().map_or(Ok(()), cluster::check_version).map_err(|what| {
        let index = meta.index;
        let term = meta.term;
        Failure::NotUnderstood { index, term, what }
    })?;
    let users = load_authentication(&incoming)?;
    let leases = load_leases(&incoming)?;
    let state_sum = StateSum::load(&incoming)?;
    let store = mvcc::Prepared::new(incoming).map_err(Failure::Store)?;
    Ok(Prepared { meta, store, cluster, alarms, users, leases, state_sum })
}

/// The result of an install.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Installed {
    /// The current revision of the new state.
    pub revision: i64,
}

impl Machine {
    /// Replaces the state by a received one: on disk in one step, then for all new readers. Reads that have
    /// begun continue in the old state.
    ///
    /// # Errors
    /// The disk failed. Nothing has changed in memory, and the disk holds either state completely. But raft's
    /// log begins after the snapshot now, so the member must stop, and its next start calls [`finish`].
    ///
    /// # Panics
    /// If the snapshot's index is not above the applied one.
    pub fn install(&mut self, prepared: Prepared<'_>) -> Result<Installed, Failure> {
        let Prepared { meta, store, cluster, alarms, users, leases, state_sum } = prepared;
        let applied = self.applied().0;
        assert!(
            meta.index > applied,
            "cannot install a snapshot at index {}: the applied index is already {applied}",
            meta.index
        );
        let mut lessor = Lessor::restore(self.options.lease, leases);
        let opened = self.writer.install(store)?;
        for (key, lease) in opened.leases {
            // As in etcd, a key whose lease does not exist is attached to no lease, so the error is ignored.
            let _ = lessor.attach(LeaseId(lease), &key);
        }
        let old = self.lessor.lock().replace(lessor);
        // The old leases are freed here, after the lessor's lock is released.
        drop(old);
        self.reset(&meta, cluster, alarms, users, state_sum);
        Ok(Installed { revision: self.writer.current_revision() })
    }
}

/// Finishes an install that a crash interrupted: the log has a record of a snapshot that is newer than the
/// state. Returns false if there is nothing to do. Call it before the machine is opened.
///
/// # Errors
/// The body or the store cannot be read or written.
pub fn finish<'a>(
    backend: &Backend,
    body: impl Read + Seek,
    received: impl Into<Received<'a>>,
    target: Target<'_>,
) -> Result<bool, Failure> {
    let received = received.into();
    if backend.consistent().index >= received.meta.index.0 {
        return Ok(false);
    }
    backend.install(receive(backend, body, received, target)?)?.publish();
    Ok(true)
}

/// As [`finish`], with a state that was [kept](Prepared::keep). Returns false if there is none.
///
/// # Errors
/// That state or the store cannot be read or written.
pub fn finish_kept(backend: &Backend, index: Index) -> Result<bool, Failure> {
    let Some(incoming) = backend.find_kept(index.0)? else { return Ok(false) };
    if backend.consistent().index < index.0 {
        backend.install(incoming)?.publish();
    }
    Ok(true)
}

/// The first half of [`prepare`]: writes the body to `target`. Memory use does not depend on its size.
///
/// # Errors
/// Those of [`prepare`].
pub fn receive<'a>(
    backend: &Backend,
    body: impl Read + Seek,
    received: Received<'_>,
    target: Target<'a>,
) -> Result<Incoming<'a>, Failure> {
    with_members(backend.receive(body, position(received.meta), target)?, received)
}

/// As [`receive`], for [`Format::Pairs`].
///
/// # Errors
/// Those of [`prepare`].
pub fn receive_pairs<'a>(
    backend: &Backend,
    body: &mut dyn Read,
    received: Received<'_>,
    target: Target<'a>,
) -> Result<Incoming<'a>, Failure> {
    with_members(backend.receive_pairs(body, position(received.meta), target)?, received)
}

/// As [`receive`], for a body that was converted while it arrived. Call it once all key-value pairs of the
/// body have been added to `state`.
///
/// # Errors
/// Those of [`prepare`].
pub fn complete<'a>(state: Receiving<'a>, received: Received<'_>) -> Result<Incoming<'a>, Failure> {
    with_members(state.finish(Some(position(received.meta)))?, received)
}

/// Corrects the member rows of a received state by raft's message and configuration.
fn with_members<'a>(mut incoming: Incoming<'a>, received: Received<'_>) -> Result<Incoming<'a>, Failure> {
    let ops = merge_members(&mut Cluster::load_unchecked(&incoming)?, received.members)?;
    if !ops.is_empty() {
        incoming.amend(&ops)?;
    }
    Ok(incoming)
}

/// Merges the members in a body's rows, those in raft's message and the raft configuration. Returns the
/// changes of the tables.
fn merge_members(cluster: &mut Cluster, members: &[u8]) -> Result<Vec<TableOp>, Failure> {
    let mut ops = Vec::new();
    if !members.is_empty() {
        let (table, key) = v2_store::ERROR_LOCATION;
        ops = v2_store::update(cluster, members).ok_or_else(|| damage(table, key))?;
    }
    ops.extend(cluster.match_conf_state()?);
    Ok(ops)
}

/// The index, term and raft configuration of a snapshot, in the form in which the backend stores them.
pub(crate) fn position(meta: &SnapshotMeta) -> Consistent {
    // Before the first configuration change, there is no configuration to store.
    let has_conf_state = meta.conf_state != ConfState::default();
    let conf_state = has_conf_state.then(|| cluster::write_conf_state(&meta.conf_state));
    Consistent { index: meta.index.0, term: meta.term.0, conf_state }
}

/// The name of a body's file, which contains its index.
pub fn file_name(index: Index) -> String {
    format!("{:016x}.snap.db", index.0)
}

/// The name of the file for the members that were received together with a body.
pub fn members_file_name(index: Index) -> String {
    format!("{:016x}.snap.members", index.0)
}
