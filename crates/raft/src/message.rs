//! The messages between members.
//!
//! Every [`Body`] is one `raftpb.MessageType`, and its fields have raftpb's meaning. The types that etcd's
//! Raft uses for itself (`MsgHup`, `MsgBeat`, `MsgCheckQuorum`, `MsgUnreachable`, `MsgSnapStatus`,
//! `MsgForgetLeader`, `MsgStorage*`) are never sent; they are method calls here.

use crate::types::{Entry, Index, NodeId, Snapshot, Term};
use std::sync::Arc;

/// Bytes in a request that the receiver echoes unchanged in its response.
pub type Context = Arc<[u8]>;

/// One message between two members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The receiver.
    pub to: NodeId,
    /// The sender. For [`Body::TransferLeader`], the member that is to lead.
    pub from: NodeId,
    /// The sender's term. For a pre-vote and its grant, the term of the proposed election. Zero for
    /// [`Body::Propose`] and [`Body::ReadIndex`], which are valid in any term.
    pub term: Term,
    /// The type of the message, and its content.
    pub body: Body,
}

/// The type of a message, and its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// `MsgProp`: a follower forwards proposals to the leader. `term` and `index` of the entries mean
    /// nothing.
    Propose {
        /// What to append.
        entries: Vec<Entry>,
    },
    /// `MsgApp`: the entries after `prev_index`, which has `prev_term` in the leader's log.
    Append {
        /// raftpb `index`.
        prev_index: Index,
        /// raftpb `logTerm`.
        prev_term: Term,
        /// The entries; none if only `commit` is new.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
    },
    /// `MsgAppResp`: the follower acknowledges an append, or rejects it.
    AppendResponse {
        /// The follower's log equals the leader's up to this index. In a rejection, the `prev_index` that did
        /// not match.
        index: Index,
        /// raftpb `reject`, with `rejectHint` and `logTerm`.
        reject: Option<Rejection>,
    },
    /// `MsgVote`: a candidate asks for a vote in `term`.
    Vote(VoteRequest),
    /// `MsgVoteResp`.
    VoteResponse(VoteReply),
    /// `MsgPreVote`: the sender asks whether it would get a vote in `term`.
    PreVote(VoteRequest),
    /// `MsgPreVoteResp`.
    PreVoteResponse(VoteReply),
    /// `MsgSnap`: the leader replaces the state of a follower that needs entries which the leader's log no
    /// longer has.
    Snapshot(Snapshot),
    /// `MsgHeartbeat`: the leader shows that it is there.
    Heartbeat {
        /// The commit index, as far as the receiver is known to have the entries.
        commit: Index,
        /// The number of a read round, the index up to which the leader has synced its log
        /// ([`Body::announced`]), or empty.
        context: Context,
    },
    /// `MsgHeartbeatResp`: the receiver still follows the leader in this term.
    HeartbeatResponse {
        /// The context of the heartbeat.
        context: Context,
    },
    /// `MsgTransferLeader`: asks the leader to transfer its leadership to the message's `from`.
    TransferLeader,
    /// `MsgTimeoutNow`: the leader instructs its successor to campaign at once.
    TimeoutNow,
    /// `MsgReadIndex`: a follower asks the leader for a read index.
    ReadIndex {
        /// raftpb `entries[0].data`.
        context: Context,
    },
    /// `MsgReadIndexResp`.
    ReadIndexResponse {
        /// The read index.
        index: Index,
        /// raftpb `entries[0].data`, echoed.
        context: Context,
    },
}

/// Why an append was rejected. The leader uses it to skip whole terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The last index at which both logs may be equal, as far as the follower knows.
    pub hint: Index,
    /// The follower's term at that index; zero if it has none.
    pub hint_term: Term,
}

/// The content of a (pre-)vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteRequest {
    /// raftpb `index`.
    pub last_index: Index,
    /// raftpb `logTerm`.
    pub last_term: Term,
    /// raftpb `context` = `CampaignTransfer`: the leader has requested this election, so members vote
    /// although they have heard from that leader lately.
    pub transfer: bool,
}

/// The content of a (pre-)vote response.
///
/// A refusal contains the commit index, which etcd neither sends nor reads. Without it, two members could
/// wait for each other forever during a membership change: one believes that it may campaign, but its log is
/// too short; the other has the full log, but knows that it must not lead any more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VoteReply {
    /// Whether the vote is, or would be, refused.
    pub reject: bool,
    /// raftpb `index`: the refuser's commit index; zero if unknown.
    pub commit: Index,
    /// raftpb `logTerm`: the term of the entry at `commit`.
    pub commit_term: Term,
}

impl Body {
    /// The name of the raftpb message type.
    pub fn name(&self) -> &'static str {
        match self {
            Body::Propose { .. } => "MsgProp",
            Body::Append { .. } => "MsgApp",
            Body::AppendResponse { .. } => "MsgAppResp",
            Body::Vote(_) => "MsgVote",
            Body::VoteResponse(_) => "MsgVoteResp",
            Body::PreVote(_) => "MsgPreVote",
            Body::PreVoteResponse(_) => "MsgPreVoteResp",
            Body::Snapshot(_) => "MsgSnap",
            Body::Heartbeat { .. } => "MsgHeartbeat",
            Body::HeartbeatResponse { .. } => "MsgHeartbeatResp",
            Body::TransferLeader => "MsgTransferLeader",
            Body::TimeoutNow => "MsgTimeoutNow",
            Body::ReadIndex { .. } => "MsgReadIndex",
            Body::ReadIndexResponse { .. } => "MsgReadIndexResp",
        }
    }

    /// True for responses, which a member sends only to members that have sent it a request.
    pub(crate) fn is_response(&self) -> bool {
        matches!(
            self,
            Body::AppendResponse { .. }
                | Body::HeartbeatResponse { .. }
                | Body::VoteResponse(_)
                | Body::PreVoteResponse(_)
        )
    }

    /// True for messages that only the leader of the message's term sends.
    pub(crate) fn is_from_leader(&self) -> bool {
        matches!(self, Body::Append { .. } | Body::Heartbeat { .. } | Body::Snapshot(_))
    }
}
