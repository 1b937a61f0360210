//! The threads and files with which [`controllers::snapshots`] sends and receives Raft's snapshots.
//!
//! A snapshot has one of two formats. *Bolt* is etcd's database file. *Pairs* is Cairn's stream of keys and
//! values, which the receiver converts while it arrives. A *state* is the replicated data that a snapshot
//! contains.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use apply::snapshot::{self, Format, Layout, Prepared};
use backend::Target;
use bytes::Bytes;
use controllers::corruption::copies::may_send_snapshot;
use controllers::snapshots::{OutgoingState, SnapshotError};
use peer::{Arriving, Database, Receipt};
use raft::{Body, Message, NodeId, Snapshot};
use tokio::sync::mpsc;

use crate::calls::members::wait;
use crate::jobs::Job;
use crate::member::Member;
use crate::snapshots::pieces::Pieces;
use crate::snapshots::{keep_members, read_ahead};
use crate::spawn;

/// The interval at which the thread that takes a snapshot checks whether Raft's applied index has reached the
/// snapshot's index.
const APPLIED_POLL: Duration = Duration::from_millis(1);

/// The size in bytes of the pieces in which a snapshot is sent.
const PIECE: usize = 128 << 10;
/// The most pieces that are read from the database but not yet sent.
const QUEUED_PIECES: usize = 4;

/// Runs `work` on a new thread. Returns false if the thread cannot be started.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> bool {
    let spawned = spawn::thread(name, work);
    spawned
        .inspect_err(|error| tracing::error!(%error, "failed to start a thread for a snapshot transfer"))
        .is_ok()
}

/// Starts to take a snapshot for the member `to`. Does not block; Raft gets the result.
pub(crate) fn make(member: &Arc<Member>, to: NodeId) {
    // `request` returns false if no new snapshot is to be taken now.
    if !member.snapshots.request(&**member, to) {
        return;
    }
    let owner = Arc::clone(member);
    let take = move || {
        // A member whose data may be corrupt must not pass them on.
        if wait(may_send_snapshot(&*owner, to.0)) != Some(true) {
            owner.snapshots.fail(&*owner, to);
            // Runs Raft, so that it handles the failure.
            return owner.drive();
        }
        // Another thread reads the database into the page cache, to speed up the export.
        read_ahead(&owner);
        let _giving_way = owner.backend().give_way();
        let format = if owner.peers().accepts_pairs(to.0) { Format::Pairs } else { Format::Bolt };
        // The closure is called while Raft's applied index is behind the snapshot. It returns whether to keep
        // waiting.
        owner.snapshots.take(&*owner, to, format, || {
            std::thread::sleep(APPLIED_POLL);
            !owner.phases.stopping.is_set()
        });
    };
    if !spawn("snapshot", take) {
        member.snapshots.fail(&**member, to);
    }
}

/// Sends Raft's message with its database. Does not block.
pub(crate) fn send(member: &Member, message: Message) {
    let Some(state) = member.snapshots.begin_transfer(member, &message) else { return };
    let (channel, pieces) = mpsc::channel(QUEUED_PIECES);
    let is_pairs = matches!(state.layout, Layout::Pairs(_));
    let database =
        Database { bytes: state.layout.size(), live_bytes: state.view.live_bytes(), is_pairs, pieces };
    let pace = member.backend().pace();
    // A weak reference to this member, with which the thread records a completed transfer.
    let sender = member.this().as_ref().map(Arc::downgrade).unwrap_or_default();
    // If the thread cannot be started, the channel closes early, which fails the transfer.
    spawn("snapshot", move || {
        let _giving_way = pace.enter();
        let began = Instant::now();
        match stream(state, &channel) {
            Ok(()) => {
                if let Some(sender) = sender.upgrade() {
                    sender.jobs().completed(Job::Snapshot);
                    sender.metrics().backend_snapshot.observe(began.elapsed().as_secs_f64());
                }
            }
            Err(error) => _ = channel.blocking_send(Err(error)),
        }
    });
    member.peers().send_snapshot(message, database);
}

/// Streams a state into `channel`, at the pace of its receiver.
fn stream(state: OutgoingState, channel: &mpsc::Sender<io::Result<Bytes>>) -> io::Result<()> {
    let pieces = Pieces::new(channel, PIECE, Ok)?;
    state.view.stream(&state.layout, pieces).map_err(io::Error::other)?.end().map(drop)
}

/// Gives a received snapshot to Raft, and then responds to its sender. Does not block.
pub(crate) fn receive(member: Arc<Member>, message: Message, file: PathBuf, receipt: Receipt) {
    spawn("snapshot", move || {
        let discard = || drop(fs::remove_file(&file));
        match member.snapshots.receive(
            &*member,
            message,
            |snapshot| prepare(&member, &file, snapshot),
            discard,
        ) {
            Ok(()) => receipt.taken(),
            Err(error) => receipt.refused(error.to_string()),
        }
    });
}

/// Like [`receive`], for a snapshot in the pairs format, which is converted while it arrives.
pub(crate) fn receive_pairs(member: Arc<Member>, message: Message, mut body: Arriving, receipt: Receipt) {
    spawn("snapshot", move || {
        let Body::Snapshot(snapshot) = &message.body else { return };
        let index = snapshot.meta.index;
        // The whole body is read even if the state is not needed, because only its end authenticates the
        // sender.
        let prepared = convert(&member, &mut body, snapshot).inspect_err(|error| {
            tracing::error!(
                "snapshot-index" = index.0,
                %error,
                "cannot load a snapshot received from the leader; rejecting it"
            );
        });
        // `Prepared::keep` makes the converted state durable, so that after a crash the next start can finish
        // installing it.
        let give_to_raft = |prepared: Prepared<'static>| {
            member.snapshots.receive(&*member, message, |_| Ok(prepared.keep()?), || ())
        };
        match prepared.and_then(give_to_raft) {
            Ok(()) => receipt.taken(),
            Err(error) => receipt.refused(error.to_string()),
        }
    });
}

/// Converts an arriving snapshot in the pairs format into a state that can be installed. The new database is
/// built beside the current one.
fn convert(
    member: &Member,
    body: &mut Arriving,
    snapshot: &Snapshot,
) -> Result<Prepared<'static>, SnapshotError> {
    member.backend().file().check_room(body.live_bytes).map_err(apply::Failure::Backend)?;
    member.metrics().snapshot_installs.inc();
    let incoming = snapshot::receive_pairs(member.backend(), body, snapshot.into(), Target::Beside);
    let prepared = incoming.and_then(|incoming| snapshot::load(incoming, snapshot.meta.clone()));
    member.metrics().snapshot_installs.dec();
    Ok(prepared?)
}

/// Converts a received file into a state that can be installed, and saves the member list from its message.
fn prepare(member: &Member, file: &Path, snapshot: &Snapshot) -> Result<Prepared<'static>, SnapshotError> {
    let body = File::open(file).map_err(|error| io::Error::other(format!("{}: {error}", file.display())))?;
    member.metrics().snapshot_installs.inc();
    let prepared = snapshot::prepare(member.backend(), BufReader::new(body), snapshot, Target::Beside);
    member.metrics().snapshot_installs.dec();
    let prepared = prepared?;
    keep_members(&member.config().dir(), snapshot.meta.index, &snapshot.data)?;
    Ok(prepared)
}
