//! The callbacks through which the peer thread passes messages and events to the member.

use std::path::PathBuf;
use std::time::Duration;

use raft::Message;
use tokio::sync::oneshot;

use crate::identity::{Directories, Greeting, Refusal};
use crate::snapshot::Arriving;

/// Why a message that arrived by POST may be forged, and must not reach Raft.
#[derive(Debug, thiserror::Error)]
pub enum SuspectMessage {
    /// The sender's ID is that of the receiver.
    #[error("the message claims to come from the member that received it")]
    FromReceiver,
    /// The real sender would have used its streams.
    #[error(
        "the message came by HTTP POST although its claimed sender has open streams, so it may be forged"
    )]
    SenderHasStreams,
    /// The message would depose a working leader.
    #[error(
        "the message claims a later term while this member has a leader, and came by HTTP POST \
         instead of a peer stream"
    )]
    LaterTerm,
    /// The sender of a proposal is not in the member list.
    #[error("the message is a proposal from a sender that is not a cluster member")]
    UnknownProposer,
    /// An entry would stop this member once it is committed. The field is the cause.
    #[error("the message came by HTTP POST and has an entry that this member cannot apply: {0}")]
    UnreadableEntry(Box<dyn std::error::Error + Send + Sync>),
    /// The named sender of a snapshot was queried, and is not sending one.
    #[error("refused a snapshot, because the member named as its sender denies sending it")]
    SnapshotDenied,
}

/// Why the transfer of a database has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TransferError {
    /// The receiver is not in the list of peers.
    #[error("the receiver is not a known peer")]
    UnknownPeer,
    /// The Raft message that accompanies the database is not a snapshot message.
    #[error("the Raft message is not a snapshot message")]
    NotASnapshot,
    /// The receiver has no address.
    #[error("the peer has no valid peer URL")]
    NoPeerUrl,
    /// The receiver has responded that the sender was removed.
    #[error("this member has been removed from the cluster")]
    SenderRemoved,
    /// The receiver has not stored the database. The text is from its response. The sender and the receiver
    /// both report this error.
    #[error("{0}")]
    Declined(String),
    /// The request has failed before the receiver's response was read.
    #[error("{0}")]
    Request(String),
}

/// Reports to the sender of a snapshot whether this member has accepted it. Dropping it unused reports a
/// failure.
#[derive(Debug)]
pub struct Receipt(oneshot::Sender<Result<(), String>>);

impl Receipt {
    pub(crate) fn new() -> (Self, oneshot::Receiver<Result<(), String>>) {
        let (sender, receiver) = oneshot::channel();
        (Self(sender), receiver)
    }

    /// Reports that raft has the snapshot.
    pub fn taken(self) {
        // The sender may have given up.
        let _ = self.0.send(Ok(()));
    }

    /// Reports that the database was refused, and why.
    pub fn refused(self, why: impl Into<String>) {
        let _ = self.0.send(Err(why.into()));
    }
}

/// The member, as its peers see it. All methods are called on the thread "peers" and must not block, since no
/// peer is read from or written to meanwhile.
pub trait Events: Send + Sync + 'static {
    /// Receives all messages that had arrived on a connection, in order. Messages that are left in the vector
    /// are dropped. There is never a [`raft::Body::Snapshot`] among them.
    fn receive(&self, messages: &mut Vec<Message>);

    /// Receives a [`raft::Body::Snapshot`], whose complete database is durable at `file`, that is
    /// `snapshot_dir/{index:016x}.snap.db`. The callee owns the file. The sender waits for the receipt, and
    /// then continues with appends. So the receipt must not be given before Raft has the message, or the next
    /// append would be rejected and another snapshot sent.
    fn receive_snapshot(&self, message: Message, file: PathBuf, receipt: Receipt);

    /// As [`Events::receive_snapshot`], for a database in Cairn's own format. It is not saved to a file, but
    /// read from `body` as it arrives. One signature covers both the message and the database, and is
    /// verified at the end of `body`. So the message must not be used before `body` was read completely.
    fn receive_pairs(&self, _message: Message, _body: Arriving, receipt: Receipt) {
        receipt.refused("this snapshot format is not supported");
    }

    /// Reports the end of a database's transfer, on the sending side and on the receiving side. `to` is the
    /// receiver's ID.
    fn transfer_ended(&self, _to: u64, _result: Result<(), TransferError>) {}

    /// Checks a message that arrived by POST, which any client that knows the cluster ID can send. Messages
    /// on a stream need no check, since this member has dialled their sender's address.
    ///
    /// # Errors
    /// Why the message must not reach raft.
    fn check_posted(&self, message: &Message) -> Result<(), SuspectMessage> {
        let _ = message;
        Ok(())
    }

    /// Whether a peer's log has the same origin as this member's. `restored_state` is the origin that the
    /// peer presents ([`Settings::restored_state`](crate::Settings)).
    fn accepts(&self, _id: u64, _restored_state: Option<&str>) -> bool {
        true
    }

    /// The random ID of this member's data directory, and the ID that this member remembers for the peer's
    /// directory. Requests to the peer present both, so that an emptied directory is noticed.
    fn directories(&self, _to: u64) -> Directories {
        Directories::default()
    }

    /// Admits or refuses a request that carries this cluster's ID. The sender is not necessarily in the
    /// member list. `urls` are the peer URLs that the sender advertises.
    ///
    /// # Errors
    /// The reason why the request is refused.
    fn admit(&self, _greeting: Greeting<'_>, _urls: Vec<String>) -> Result<(), Refusal> {
        Ok(())
    }

    /// True if the member `id` was removed from the cluster.
    fn is_removed(&self, id: u64) -> bool;

    /// Reports that messages to the member `id` were lost.
    fn unreachable(&self, id: u64);

    /// Reports that the process of the member `id` has exited: its streams are closed, and its port refuses
    /// connections. The call is repeated for as long as that lasts. It is not made for a member that is
    /// merely silent.
    fn gone(&self, id: u64);

    /// Reports whether the database given to [`crate::Peers::send_snapshot`] has arrived.
    fn snapshot_sent(&self, to: u64, arrived: bool);

    /// Reports that a peer has refused the local member as removed from the cluster.
    fn removed_here(&self);

    /// Reports that the thread "peers" has panicked, most likely in one of these methods. The member should
    /// stop.
    fn failed(&self, cause: &str) {
        tracing::error!(cause, "the peers thread failed");
    }

    /// Reports a measurement for the peer `id`.
    fn measured(&self, id: u64, what: Measured) {
        let _ = (id, what);
    }
}

/// Measurements of single events. All others are in [`crate::PeerStatus`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measured {
    /// The smoothed round-trip time, every few seconds.
    RoundTrip(Duration),
    /// A database was sent in this time.
    SnapshotSent(Duration),
    /// A database was received and saved.
    SnapshotReceived {
        /// The time from the first byte until the file was durable under its name.
        took: Duration,
        /// The part of that time that was spent in syncs, or waiting for the receiver to convert the data.
        syncing: Duration,
    },
}
