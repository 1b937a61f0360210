//! [`Ready`], the output of a Raft. The caller need not wait for its write before handling the rest. Any
//! output that depends on a write comes in a later `Ready`, after [`crate::Raft::persisted`] was called for
//! that write.

use crate::membership::ConfChangeV2;
use crate::message::Message;
use crate::refusal::Refusal;
use crate::types::{Entry, EntryKind, HardState, Index, NodeId, PersistId, ReadId, Snapshot, Term};
use std::sync::Arc;

/// Everything to be done since the last call of [`crate::Raft::ready`].
///
/// Messages may leave before `persist` is written. Votes and acknowledgements promise that a write is
/// durable, so Raft holds them back. They are among the `messages` of a later `Ready`, after
/// [`crate::Raft::persisted`].
#[derive(Debug, Default)]
pub struct Ready {
    /// To be written, in the order of ids. Several writes may be under way at the same time.
    pub persist: Option<Persist>,
    /// To be sent to other members. They may be lost and may overtake each other.
    pub messages: Vec<Message>,
    /// A snapshot that replaces the state machine's state before `committed` is applied. It is on this
    /// member's disk. Call [`crate::Raft::applied`] with its index when it is installed.
    pub install: Option<Snapshot>,
    /// To be applied, in order, with [`crate::Raft::apply`]. Each entry comes exactly once.
    pub committed: Vec<Entry>,
    /// The results of [`crate::Raft::read_index`].
    pub reads: Vec<ReadOutcome>,
    /// Proposals that were neither appended here nor forwarded to the leader, so they certainly have no
    /// effect.
    ///
    /// A proposal that is lost later is not reported: on its way to the leader, or with a leader that crashed
    /// or was replaced. So stop waiting for a proposal after a while, and report to the client that the
    /// outcome is unknown.
    pub dropped: Vec<(u64, DropReason)>,
    /// Reads of the log on disk, for members that need entries which are no longer in memory: respond to each
    /// with [`crate::Raft::provide_log`]. A Raft that was created with [`crate::Raft::start`] never requests
    /// such reads, and sends those members a snapshot instead.
    pub log_reads: Vec<LogRead>,
    /// Members that need a snapshot: respond to each with [`crate::Raft::provide_snapshot`].
    pub snapshots_wanted: Vec<NodeId>,
    /// Messages that were dropped, by sender. [`Refusal`] explains for each reason whether there is something
    /// to do.
    pub refused: Vec<(NodeId, Refusal)>,
    /// The leader, role and term, if one of them changed since the last `Ready` that had them.
    pub soft_state: Option<SoftState>,
}

/// One write to the log on disk. [`Persist::encode`] gives its bytes, and [`crate::Stored::decode`] reads
/// them again. So one file to which all writes are appended is all the storage that a Raft needs.
///
/// Call [`crate::Raft::persisted`] for every write, in order; one call may stand for several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persist {
    /// The number of this write, larger than those of all before it.
    pub id: PersistId,
    /// The hard state, if it changed.
    pub hard_state: Option<HardState>,
    /// New entries. If the log has an entry at the index of the first one, that entry and all after it are
    /// replaced.
    pub entries: Vec<Entry>,
    /// A snapshot that replaces the whole log, including the entries after the snapshot's index. It is
    /// written before `entries`.
    pub snapshot: Option<Snapshot>,
    /// Whether this write must be synced before [`crate::Raft::persisted`] is called. If not, it has only a
    /// newer commit index, which may be lost in a crash.
    pub must_sync: bool,
}

/// A part of the log on disk that another member needs.
///
/// All entries in it are committed and durable here, so they never change, and a late response is still
/// right. Entries beyond `upto` may change: the response must not contain them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRead {
    /// The member that needs the entries. Each member has at most one such read at a time.
    pub to: NodeId,
    /// The response needs the term of the entry at this index, and the entries after it.
    pub after: Index,
    /// The last entry that may be in the response.
    pub upto: Index,
    /// The most bytes in the response, as counted by [`Entry::size`]. It has at least one entry in any case.
    pub bytes: usize,
}

/// A command to be appended to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The caller's ID for the proposal, which [`Ready::dropped`] returns.
    pub id: u64,
    /// What `data` means.
    pub kind: EntryKind,
    /// The payload.
    pub data: Arc<[u8]>,
    /// If set, only this member may append the proposal, and only as the leader of this term. Such a proposal
    /// is never forwarded, because another leader may have newer information than the proposal was based on.
    pub only_in: Option<Term>,
}

impl Proposal {
    /// A command for the state machine. An empty one does nothing: [`crate::Raft::apply`] skips it.
    pub fn command(id: u64, data: impl AsRef<[u8]>) -> Proposal {
        Proposal { id, kind: EntryKind::Normal, data: data.as_ref().into(), only_in: None }
    }

    /// A change of the cluster's members, such as [`crate::Change::add_learner`]. It is in force when it is
    /// applied.
    pub fn change(id: u64, change: impl Into<ConfChangeV2>) -> Proposal {
        let data = change.into().encode().into();
        Proposal { id, kind: EntryKind::ConfChangeV2, data, only_in: None }
    }
}

/// The reason why a proposal certainly has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DropReason {
    /// This member knows no leader.
    NoLeader,
    /// The leader is transferring its leadership.
    Transferring,
    /// More than [`crate::Limits::uncommitted_bytes`] wait to be committed.
    Backlog,
    /// The leader is no longer a member.
    NotMember,
    /// Another configuration change has not been applied yet.
    ConfChangePending,
    /// The change does not fit the present configuration.
    ConfChangeInvalid,
    /// The configuration would have more than [`crate::Limits::learners`].
    TooManyLearners,
    /// This member is not the leader of the term in [`Proposal::only_in`]. This is also the reason if the
    /// member is not the leader and forwarding is turned off ([`crate::Raft::forward_proposals`]).
    OtherTerm,
}

/// The result of one read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOutcome {
    /// Reads are linearizable once this index is applied.
    Ready {
        /// The ID that was given to [`crate::Raft::read_index`].
        id: ReadId,
        /// The index up to which the log must be applied.
        index: Index,
    },
    /// No leader has responded: retry the read.
    Dropped {
        /// The ID that was given to [`crate::Raft::read_index`].
        id: ReadId,
    },
}

/// The role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RoleKind {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks for pre-votes.
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Leads the term.
    Leader,
}

/// The part of the state that is not on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoftState {
    /// The leader of `term`, if known.
    pub leader: Option<NodeId>,
    /// The role of this member.
    pub role: RoleKind,
    /// The newest term seen.
    pub term: Term,
}
