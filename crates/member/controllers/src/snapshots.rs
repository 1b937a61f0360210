//! Snapshots for members that the log cannot bring up to date.
//!
//! Raft keeps the end of the log in memory, bounded by count and bytes. Older entries are read back from the
//! WAL for a follower that is behind, and a follower that needs still older ones gets a snapshot. The
//! snapshot is read from a view of the store while it is sent: a file would be as large as the state, and
//! compete with the WAL for the disk.
//!
//! The receiver proceeds in this order:
//!
//! 1. It saves and syncs the received file.
//! 2. It builds a complete redb file from it beside the present one, and the key index in memory.
//! 3. It writes a WAL record that the log continues after the snapshot.
//! 4. It renames the new file into place. Only this step runs on the apply thread, and takes milliseconds.
//!
//! A crash at any point leaves the old state with its log, or the new state, and an interrupted install is
//! finished at the next start. Readers continue in the old state until the rename, and watchers continue from
//! their own next revision.
//!
//! Between members that know [`Format::Pairs`], Cairn's own format of keys and values, the first step is left
//! out: the redb file is written as the data arrive.
//!
//! The host provides the threads, the files and the transfer.

mod outgoing;

use std::collections::BTreeMap;
use std::io;

use api::etcdserverpb::LeaseCheckpointRequest;
use apply::snapshot::{self, Format, Installed, Layout, Prepared, StateSnapshot};
use apply::{Failure, Machine};
use auth::Caller;
use engine::{Error, Host, internal_proposal};
use parking_lot::Mutex;
use raft::{Body, Index, Message, NodeId, Snapshot};

use self::outgoing::{Outgoing, RequestOutcome};
use crate::compaction::CompactionProgress;

/// The snapshots that are being sent or received. No other lock is taken while one of these two mutexes is
/// held.
#[derive(Default)]
pub struct Snapshots {
    outgoing: Mutex<Outgoing<OutgoingState>>,
    /// The received snapshots that were passed to Raft, which may ignore them. Each has its *prepared* state,
    /// the result of step 2 above. The state is `None` once its installation has begun.
    accepted: Mutex<BTreeMap<Index, Option<Prepared<'static>>>>,
}

/// The state that a snapshot sends to another member. It holds disk space until it is dropped.
pub struct OutgoingState {
    /// A view of the store.
    pub view: StateSnapshot,
    /// The measured layout of the database that is sent, which gives its size in advance.
    pub layout: Layout,
}

/// The reason why a snapshot could not be taken or received.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The state cannot be read, or the received one is invalid.
    #[error("{0}")]
    State(#[from] Failure),
    /// A file cannot be read or written.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// Raft's inbox is full.
    #[error("too many messages are queued")]
    InboxFull,
    /// The member stops.
    #[error("the member is stopping")]
    Stopping,
}

impl Snapshots {
    /// Handles Raft's request for a snapshot. If it returns true, the caller must call [`Snapshots::take`] on
    /// another thread. If the caller cannot do that, it must call [`Snapshots::fail`].
    pub fn request(&self, host: &impl Host, to: NodeId) -> bool {
        let outcome = self.outgoing.lock().request(to, host.now());
        if outcome == RequestOutcome::TooMany {
            tracing::warn!(
                "to" = format!("{:x}", to.0),
                "too many snapshots are being sent already; this one will be sent later"
            );
        }
        if matches!(outcome, RequestOutcome::TooMany | RequestOutcome::Backoff) {
            report(host, to, false);
        }
        outcome == RequestOutcome::Begin
    }

    /// Takes a snapshot of the present state and gives it to Raft. It blocks. `pause` sleeps briefly, and
    /// returns false if the member stops.
    pub fn take(&self, host: &impl Host, to: NodeId, format: Format, pause: impl Fn() -> bool) {
        let receiver = format!("{:x}", to.0);
        match take_state(host, format, pause) {
            Ok((snapshot, state)) => {
                let index = snapshot.meta.index;
                tracing::info!("to" = receiver, "snapshot-index" = index.0, "took a snapshot");
                self.outgoing.lock().taken(to, index, state, host.now());
                host.engine().inbox().call(move |raft| raft.provide_snapshot(to, snapshot));
            }
            Err(error) => {
                tracing::error!("to" = receiver, %error, "failed to take a snapshot");
                self.fail(host, to);
            }
        }
        engine::drive(host);
    }

    /// Ends an attempt that has failed before its transfer.
    pub fn fail(&self, host: &impl Host, to: NodeId) {
        self.outgoing.lock().ended(to, false, host.now());
        report(host, to, false);
    }

    /// The state for Raft's snapshot message. The caller must send both, and then call [`Snapshots::sent`].
    pub fn begin_transfer(&self, host: &impl Host, message: &Message) -> Option<OutgoingState> {
        let state = self.outgoing.lock().send(message.to, snapshot_in(message).meta.index);
        if state.is_none() {
            report(host, message.to, false);
        }
        state
    }

    /// Reports the result of a transfer to Raft. If Raft has requested another snapshot during the transfer,
    /// Raft repeats that request after this report.
    pub fn sent(&self, host: &impl Host, to: NodeId, arrived: bool) {
        self.outgoing.lock().ended(to, arrived, host.now());
        report(host, to, arrived);
        if arrived {
            // Without this confirmation, the store would verify its compressed values while it sends the next
            // snapshot.
            host.engine().backend().confirm_snapshot();
            append_no_op(host);
        }
        engine::drive(host);
    }

    /// Gives a received snapshot to Raft. It blocks. `prepare` makes a complete state of the received file,
    /// and `discard` removes that file if it is not needed.
    pub fn receive(
        &self,
        host: &impl Host,
        message: Message,
        prepare: impl FnOnce(&Snapshot) -> Result<Prepared<'static>, SnapshotError>,
        discard: impl FnOnce(),
    ) -> Result<(), SnapshotError> {
        let snapshot = snapshot_in(&message);
        let index = snapshot.meta.index;
        // Two leaders may send the same snapshot. The second copy is neither prepared nor discarded, since
        // the file of the first may be in use.
        let is_known = self.accepted.lock().contains_key(&index);
        if index.0 <= host.engine().status().applied() {
            // The member has already applied this index, so Raft responds to the snapshot without installing
            // it.
            discard();
        } else if !is_known {
            let prepared = prepare(snapshot).inspect_err(|error| {
                tracing::error!("snapshot-index" = index.0, %error, "refused a snapshot");
                discard();
            })?;
            self.accepted.lock().entry(index).or_insert(Some(prepared));
        }
        // `receive` returns the number of messages that did not fit into Raft's inbox.
        if host.engine().inbox().receive(&mut vec![message]) > 0 {
            return Err(SnapshotError::InboxFull);
        }
        engine::drive(host);
        Ok(())
    }

    /// Keeps a state for [`Snapshots::install`] on a replica, which has no Raft to receive it.
    pub fn accept(&self, index: Index, prepared: Prepared<'static>) {
        self.accepted.lock().insert(index, Some(prepared));
    }

    /// Replaces the state of `machine` with the received snapshot at `index`. The member must stop if it
    /// fails.
    pub fn install(
        &self,
        machine: &mut Machine,
        index: Index,
        compaction: &CompactionProgress,
    ) -> Result<Installed, Failure> {
        let prepared = self.accepted.lock().get_mut(&index).and_then(Option::take);
        let prepared = prepared.ok_or_else(|| {
            Failure::Backend(backend::Error::Storage(format!("there is no received snapshot at {index}")))
        })?;
        // No step of a compaction may run while the store is replaced.
        let _no_compaction = compaction.exclude();
        let installed = machine.install(prepared)?;
        assert_eq!(machine.applied().0, index, "an installed state has the index of its snapshot");
        Ok(installed)
    }

    /// Drops stale outgoing snapshots that Raft has not sent, and received snapshots whose index this member
    /// has applied. Returns the indexes of those received snapshots, whose files the caller removes.
    pub fn remove_stale(&self, host: &impl Host) -> Vec<Index> {
        self.outgoing.lock().remove_stale(host.now());
        self.remove_applied(Index(host.engine().status().applied()))
    }

    fn remove_applied(&self, applied: Index) -> Vec<Index> {
        let mut accepted = self.accepted.lock();
        let later = accepted.split_off(&applied.next());
        let past = std::mem::replace(&mut *accepted, later);
        // The lock is released first, since dropping a state is slow.
        drop(accepted);
        past.into_keys().collect()
    }
}

fn snapshot_in(message: &Message) -> &Snapshot {
    let Body::Snapshot(snapshot) = &message.body else { panic!("only snapshot messages have a database") };
    snapshot
}

/// Reports to Raft whether the snapshot for `to` has arrived.
fn report(host: &impl Host, to: NodeId, arrived: bool) {
    host.engine().inbox().call(move |raft| raft.report_snapshot(to, arrived));
}

/// Takes the present state, and waits until Raft knows that it is applied.
fn take_state(
    host: &impl Host,
    format: Format,
    pause: impl Fn() -> bool,
) -> Result<(Snapshot, OutgoingState), SnapshotError> {
    let view = snapshot::take(host.engine().backend())?;
    // A first pass over the view computes the size of the database that will be sent.
    let layout = view.measure(format).map_err(Failure::Backend)?;
    let snapshot = Snapshot { meta: view.meta().clone(), data: view.members()?.into() };
    while host.engine().inbox().applied_index() < snapshot.meta.index {
        if !pause() {
            return Err(SnapshotError::Stopping);
        }
    }
    Ok((snapshot, OutgoingState { view, layout }))
}

/// Proposes an entry without effect after a snapshot was sent. etcd 3.6 and 3.7 advance their count of
/// applied entries only when they apply an entry. After a snapshot that covers more than 5000 entries, such a
/// member believes that it is that far behind. It refuses all writes with `too many requests`, including the
/// publication of its own URLs, until an entry arrives.
///
/// The entry is not empty, because an empty entry marks the start of a leader's term, and renews all leases.
fn append_no_op(host: &impl Host) {
    let engine = host.engine();
    if engine.status().is_leader() {
        let nothing = LeaseCheckpointRequest { checkpoints: Vec::new() };
        let proposal = internal_proposal(&nothing, Some(engine.primary_term()), Caller::default());
        // The proposal is refused only if the member stops, or if so many proposals wait that other entries
        // follow anyway.
        let _: Result<(), Error> = engine.inbox().submit(&mut vec![proposal], None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_snapshots_are_kept_until_their_index_is_applied() {
        let snapshots = Snapshots::default();
        snapshots.accepted.lock().extend([7, 8, 9].map(|index| (Index(index), None)));
        assert_eq!(snapshots.remove_applied(Index(6)), []);
        assert_eq!(snapshots.remove_applied(Index(8)), [Index(7), Index(8)]);
        assert_eq!(snapshots.remove_applied(Index(9)), [Index(9)]);
    }
}
