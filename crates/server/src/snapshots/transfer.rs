//! Sends snapshots to other members, and takes received ones.

use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::etcdserverpb::LeaseCheckpointRequest;
use apply::snapshot::{self, Prepared, StateSnapshot};
use auth::Caller;
use backend::Target;
use bolt::Layout;
use bytes::Bytes;
use engine::internal_proposal;
use peer::{Database, Receipt};
use raft::{Body, Message, NodeId, Snapshot};
use tokio::sync::mpsc;

use crate::background::give_way;
use crate::calls::members::wait;
use crate::corruption::copies::may_send_snapshot;
use crate::member::Member;
use crate::snapshots::outgoing::Request;
use crate::snapshots::pieces::Pieces;
use crate::snapshots::{Snapshots, keep_members};

/// The interval at which to check the applied index that raft knows.
const LOOK: Duration = Duration::from_millis(1);

/// The bytes of a piece of a database, and the pieces that are read ahead of the receiver.
const PIECE: usize = 128 << 10;
const AHEAD: usize = 4;

/// The share of its time that the thread pauses after each step. A backup pauses longer, since no member waits for it.
const REST: f64 = 0.25;

/// A state for another member, and the layout of its database.
pub(crate) struct State {
    taken: StateSnapshot,
    layout: Layout,
}

impl Snapshots {
    /// Starts to take a snapshot for a member that the log cannot bring up to date. Does not block; raft gets the
    /// result.
    pub(crate) fn make(&self, member: &Arc<Member>, to: NodeId) {
        let receiver = format!("{:x}", to.0);
        let request = self.outgoing.lock().request(to, Instant::now());
        match request {
            Request::Noted => {}
            Request::Early => member.inbox().call(move |raft| raft.report_snapshot(to, false)),
            Request::Refused => {
                tracing::warn!("to" = receiver, "too many snapshots are being sent already");
                member.inbox().call(move |raft| raft.report_snapshot(to, false));
            }
            Request::Begin => {
                let taker = Arc::clone(member);
                let take = move || taker.snapshots().take(&taker, to);
                if let Err(error) = std::thread::Builder::new().name("snapshot".to_owned()).spawn(take) {
                    tracing::error!(%error, "failed to start a thread to create a snapshot");
                    self.outgoing.lock().ended(to, false, Instant::now());
                    member.inbox().call(move |raft| raft.report_snapshot(to, false));
                }
            }
        }
    }

    fn take(&self, member: &Member, to: NodeId) {
        let receiver = format!("{:x}", to.0);
        match check_source(member, to).and_then(|()| take_state(member)) {
            Ok((snapshot, state)) => {
                let index = snapshot.meta.index;
                tracing::info!("to" = receiver, "snapshot-index" = index.0, "took a snapshot");
                self.outgoing.lock().taken(to, index, state, Instant::now());
                member.inbox().call(move |raft| raft.provide_snapshot(to, snapshot));
            }
            Err(error) => {
                tracing::error!("to" = receiver, error, "failed to take a snapshot");
                self.outgoing.lock().ended(to, false, Instant::now());
                member.inbox().call(move |raft| raft.report_snapshot(to, false));
            }
        }
        member.drive();
    }

    /// Sends raft's message with its database. Does not block.
    pub(crate) fn send(&self, member: &Member, message: Message) {
        let to = message.to;
        let Body::Snapshot(Snapshot { meta, .. }) = &message.body else { return };
        let Some(state) = self.outgoing.lock().send(to, meta.index) else {
            return member.inbox().call(move |raft| raft.report_snapshot(to, false));
        };
        let (channel, pieces) = mpsc::channel(AHEAD);
        let database = Database { bytes: state.layout.size(), pieces };
        let duration = member.metrics().backend_snapshot.clone();
        let read = move || {
            give_way();
            let began = Instant::now();
            match read(state, &channel) {
                Ok(()) => duration.observe(began.elapsed().as_secs_f64()),
                Err(error) => _ = channel.blocking_send(Err(error)),
            }
        };
        // Without a thread the database ends early, which fails the transfer.
        if let Err(error) = std::thread::Builder::new().name("snapshot".to_owned()).spawn(read) {
            tracing::error!(%error, "failed to start a thread to read a snapshot");
        }
        member.peers().send_snapshot(message, database);
    }

    /// Reports the end of a transfer to raft, which may wait for another snapshot already: that one is made only when
    /// it asks again.
    pub(crate) fn sent(&self, member: &Arc<Member>, to: NodeId, arrived: bool) {
        self.outgoing.lock().ended(to, arrived, Instant::now());
        member.inbox().call(move |raft| raft.report_snapshot(to, arrived));
        if arrived {
            append_no_op(member);
        }
        member.drive();
    }

    /// Makes a state of a received snapshot, gives it to raft, and then answers its sender. Does not block.
    pub(crate) fn receive(&self, member: &Arc<Member>, message: Message, file: PathBuf, receipt: Receipt) {
        let receiver = Arc::clone(member);
        let spawned = std::thread::Builder::new().name("snapshot".to_owned()).spawn(move || {
            let Body::Snapshot(snapshot) = &message.body else { return };
            let index = snapshot.meta.index;
            // The log has overtaken it: raft answers, and does not install it.
            let is_late = index.0 <= receiver.raft().applied();
            // Two leaders have sent it, and it may be in use.
            let is_known = receiver.snapshots().accepted.lock().contains_key(&index);
            if is_late {
                let _ = fs::remove_file(&file);
            } else if is_known {
                // Raft answers the second message, too.
            } else {
                match accept(&receiver, &file, snapshot) {
                    Ok(prepared) => {
                        receiver.snapshots().accepted.lock().entry(index).or_insert(Some(prepared));
                    }
                    Err(error) => {
                        tracing::error!("snapshot-index" = index.0, error, "refused a snapshot");
                        let _ = fs::remove_file(&file);
                        return receipt.refused(error);
                    }
                }
            }
            if receiver.inbox().receive(&mut vec![message]) > 0 {
                return receipt.refused("too many messages are queued");
            }
            receiver.drive();
            receipt.taken();
        });
        if let Err(error) = spawned {
            tracing::error!(%error, "failed to start a thread to read a snapshot");
        }
    }
}

/// Proposes an entry without effect after a snapshot was sent. etcd counts applied entries only by entries: after a
/// snapshot of more than 5000 entries without one after it, a member of 3.6 or 3.7 believes to be that far behind. It
/// refuses all writes with `too many requests`, its own announcement too, until an entry arrives.
///
/// An empty entry would do, but each leader's term begins with one, which renews leases.
fn append_no_op(member: &Member) {
    if member.raft().is_leader() {
        let nothing = LeaseCheckpointRequest { checkpoints: Vec::new() };
        let proposal = internal_proposal(&nothing, Some(member.engine().primary_term()), Caller::default());
        // Refused only if the member stops, or if so much waits that entries follow anyway.
        let _ = member.inbox().submit(&mut vec![proposal], None);
    }
}

/// Makes a state of a received file, and saves the data of its message.
fn accept(member: &Member, file: &Path, snapshot: &Snapshot) -> Result<Prepared<'static>, String> {
    let body = File::open(file).map_err(|error| format!("{}: {error}", file.display()))?;
    member.metrics().snapshot_installs.inc();
    let prepared = snapshot::prepare(member.backend(), BufReader::new(body), snapshot, Target::Beside);
    member.metrics().snapshot_installs.dec();
    let prepared = prepared.map_err(|error| error.to_string())?;
    let dir = member.snapshots().dir();
    keep_members(dir, snapshot.meta.index, &snapshot.data).map_err(|error| error.to_string())?;
    Ok(prepared)
}

/// Fails if this member's data are in dispute.
fn check_source(member: &Member, to: NodeId) -> Result<(), String> {
    let checked = wait(async {
        tokio::select! {
            may_send = may_send_snapshot(member, to.0) => may_send.then_some(()).ok_or(
                "members have different data, and the leader's may be the damaged ones; see `cairn status`"
            ),
            () = member.stopping() => Err("the member is stopping"),
        }
    });
    Ok(checked.ok_or("cannot start a runtime to compare the data")??)
}

/// Takes the present state, and waits until raft knows that it is applied.
fn take_state(member: &Member) -> Result<(Snapshot, State), String> {
    let words = |error: &dyn std::fmt::Display| error.to_string();
    let backend = member.backend();
    let ahead = backend.clone();
    // What it has read by then is read faster below.
    let _ = std::thread::Builder::new().name("read-ahead".to_owned()).spawn(move || {
        give_way();
        ahead.read_ahead()
    });
    let taken = snapshot::take(backend).map_err(|error| words(&error))?;
    let layout = taken.measure().map_err(|error| words(&error))?;
    let data = taken.members().map_err(|error| words(&error))?.into();
    let meta = taken.meta().clone();
    while member.inbox().applied_index() < meta.index {
        if *member.is_stopping().borrow() {
            return Err("the member is stopping".to_owned());
        }
        std::thread::sleep(LOOK);
    }
    Ok((Snapshot { meta, data }, State { taken, layout }))
}

/// Reads a state as a database, at the pace of its receiver.
fn read(state: State, channel: &mpsc::Sender<Result<Bytes, String>>) -> Result<(), String> {
    let words = |error: &dyn std::fmt::Display| error.to_string();
    let State { taken, layout } = state;
    let pieces = Pieces::new(channel, PIECE, REST, Ok).map_err(|error| words(&error))?;
    let pieces = taken.stream(&layout, pieces).map_err(|error| words(&error))?;
    pieces.end().map(drop).map_err(|error| words(&error))
}
