//! What sources and replicas need from the process that runs them.

use std::time::Duration;

use api::cairnpb::Replica;
use apply::{Lineage, Succession};
use clock::Clock;
use raft::{Entry, Term};

use crate::wire::{Call, NextPiece, Piece, Position, Reason, Refusal, Request, Response};
use crate::{Feed, Upstream};

/// Why a request to a source has failed. The text continues a sentence that begins with the URL of the
/// source.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The source has responded with a refusal.
    #[error("{}", .0.text)]
    Refused(Refusal),
    /// The request was not sent.
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    /// The connection broke, or the response is invalid.
    #[error("cannot be used: {0}")]
    Failed(String),
    /// There was no response in time.
    #[error("does not respond")]
    TimedOut,
    /// This machine cannot store what the source has sent.
    #[error("has sent a snapshot that cannot be stored here: {0}")]
    Disk(String),
}

impl Error {
    /// The reason, if the source has refused.
    pub fn reason(&self) -> Option<Reason> {
        if let Error::Refused(refusal) = self { Some(refusal.reason()) } else { None }
    }
}

/// Sends requests to peer URLs.
pub trait Link: Clock {
    /// A random number.
    fn random(&self) -> u64;

    /// Sends a request, and fails if nothing arrives for `limit`. The response may hold a refusal.
    fn send(
        &self,
        url: &str,
        request: Request,
        limit: Duration,
    ) -> impl Future<Output = Result<Response, Error>>;
}

/// A member or a replica, as a source.
pub trait Host: Link {
    /// The ID of the cluster, and that of this process.
    fn ids(&self) -> (u64, u64);

    /// The lineage, as it is applied here.
    fn lineage(&self) -> Lineage;

    /// The applied index.
    fn applied(&self) -> u64;

    /// The term and its leader. The leader is 0 if there is none, or if this process does not keep up with
    /// it.
    fn leadership(&self) -> (u64, u64);

    /// The election timeout, and the time for which a client's request waits.
    fn timeouts(&self) -> (Duration, Duration);

    /// If this process must not serve as a source at present, the refusal that every request of a replica
    /// gets.
    fn obstacle(&self) -> Option<Refusal>;

    /// The recent entries and the known replicas.
    fn feed(&self) -> &Feed;

    /// The connection to this replica's own source, or None for a member.
    fn upstream(&self) -> Option<&Upstream>;

    /// The term of the entry `after` and the committed entries that follow it on disk: as many as fit into
    /// `bytes`, and at least one if there is one. None if the log no longer reaches back to `after`.
    fn read_log(
        &self,
        after: u64,
        bytes: usize,
    ) -> impl Future<Output = Result<Option<(Term, Vec<Entry>)>, Refusal>>;

    /// The next piece of a snapshot. Before the first piece, the cluster gets an incarnation if it has none.
    fn read_snapshot(&self, next: NextPiece) -> impl Future<Output = Result<Piece, Refusal>>;

    /// Only for a member: serves a call that needs Raft or the leader.
    fn serve_as_member(&self, call: Call) -> impl Future<Output = Result<Response, Refusal>>;
}

/// A replica. Only the future [`crate::run`] calls these methods, so they never run in parallel.
pub trait ReplicaHost: Host {
    /// Makes entries durable, and then queues them to be applied. Each applied entry must reach
    /// [`Feed::push`].
    fn append(&self, entries: Vec<Entry>) -> impl Future<Output = ()>;

    /// Replaces the state by a snapshot that it fetches with [`crate::download`], and calls
    /// [`Feed::skip_to`].
    fn install(&self, url: &str, request: Request) -> impl Future<Output = Result<Position, Error>>;

    /// After the planned promotion of another replica, durably turns this replica's data into the first state
    /// of the new cluster, as `succession` describes it. This needs no snapshot, and calls [`Feed::skip_to`].
    fn succeed(&self, succession: Succession) -> impl Future<Output = Result<(), Error>>;

    /// The memory for entries that are requested and not yet stored.
    fn window_bytes(&self) -> usize;

    /// The peer URLs of this replica.
    fn peer_urls(&self) -> Vec<String>;

    /// The peer URLs of the members, as they are applied here.
    fn member_urls(&self) -> Vec<String>;

    /// Sets the term and the leader that this replica reports to clients. `leader` is 0 while the replica is
    /// not current.
    fn publish(&self, term: u64, leader: u64);

    /// The name, the client URLs and the number of watchers of this replica.
    fn details(&self) -> Replica;
}
