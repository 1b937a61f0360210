//! The checks that a message must pass before it changes anything.
//!
//! Any process that reaches the peer port can send any message, and a member that was removed keeps sending
//! for a while. So each message is compared with what this member knows by itself, and refused if no correct
//! member can have sent it. After these checks, the invariants of [`crate::Raft`] depend only on this
//! member's own decisions.

use crate::codec::HeartbeatContext;
use crate::message::{Body, Message};
use crate::role::{Follower, Role};
use crate::state::State;
use crate::types::{Entry, Index, NUMBER_LIMIT, NodeId, Snapshot, Term};
use std::fmt;

/// The most by which one message may raise a member's term. Terms grow by one with each election, so the
/// terms of correct members are never this far apart, and no message can use up all terms.
pub(crate) const TERM_LEAP: u64 = 1 << 32;

/// The reason why a message was dropped, and what to do about it. A single refusal may be harmless: log them
/// all, and investigate those that repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// The sender is not a member. Its message is a response, a request for votes, or a claim to lead while
    /// another leader is active. Harmless. A member that was just removed or added may cause it. If it
    /// persists, a member was removed while it was down, and does not know that: stop its process.
    UnknownSender,
    /// An index or a term that is not below [`crate::NUMBER_LIMIT`]. Harmless, but no member sends it: find
    /// out who does.
    Number,
    /// A term that is more than 2³² ahead. The member raises its own by 2³² only. Handle it like
    /// [`Refusal::Number`].
    DistantTerm,
    /// Entries that do not follow each other. Handle it like [`Refusal::Number`].
    Entries,
    /// The sender claims to lead the term of another leader, or its log conflicts with committed entries.
    /// Either the sender belongs to another cluster, or a disk was lost and its member voted twice. Stop one
    /// of the two leaders. [`crate::cluster_id`] keeps clusters apart.
    SecondLeader,
    /// The sender acknowledges what this leader has not sent. Handle it like [`Refusal::SecondLeader`].
    NeverSent,
    /// A leader commits entries that this member has acknowledged and does not have. Either the disk of this
    /// member was lost or rolled back, or a copy of this member has sent the acknowledgements. This member
    /// stops voting and begins a [`crate::Raft::recovery`].
    LostEntries,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::UnknownSender => "the sender is not a member of the cluster",
            Refusal::Number => "the message has an index or term that is out of range",
            Refusal::DistantTerm => "the message's term is implausibly far ahead of this member's",
            Refusal::Entries => "the message's entries are not consecutive",
            Refusal::SecondLeader => {
                "the sender claims to be the leader, but another member leads this term, or different \
                 entries are already committed"
            }
            Refusal::NeverSent => "the message acknowledges something that this member never sent",
            Refusal::LostEntries => {
                "the sender has committed entries that this member acknowledged but no longer has: the disk \
                 of this member was lost or rolled back, or a copy of this member has run; it does not vote \
                 until it has caught up"
            }
        })
    }
}

impl Role {
    /// The reason to drop this message, if there is one.
    pub(crate) fn refusal(&self, state: &State, message: &Message) -> Option<Refusal> {
        let Message { from, term, body, .. } = message;
        if numbers(body).chain([term.0]).any(|number| number >= NUMBER_LIMIT) {
            return Some(Refusal::Number);
        }
        if body.is_response() && !state.membership.contains(*from) {
            return Some(Refusal::UnknownSender);
        }
        if let Body::Append { prev_index, prev_term, entries, .. } = body
            && !are_consecutive(*prev_index, *prev_term, entries, *term)
        {
            return Some(Refusal::Entries);
        }
        if *term < state.term {
            return None;
        }
        let speaks_for_leader = body.is_from_leader() || *body == Body::TimeoutNow;
        if speaks_for_leader && *term == state.term && self.follows_another(*from) {
            return Some(Refusal::SecondLeader);
        }
        // An unknown sender that claims to lead a later term is refused, but only while a known leader is
        // active. The sender may be a new member whose addition this member has not applied yet. So it is
        // followed once the known leader has been silent for an election timeout.
        if speaks_for_leader
            && *term > state.term
            && self.is_led_by_member(state)
            && !state.membership.contains(*from)
        {
            return Some(Refusal::UnknownSender);
        }
        match body {
            Body::Heartbeat { commit, .. } if *commit > state.log.last() => Some(Refusal::LostEntries),
            Body::AppendResponse { index, reject: None } if *term == state.term => {
                let is_ahead = matches!(self, Role::Leader(_)) && *index > state.log.last();
                is_ahead.then_some(Refusal::NeverSent)
            }
            // A response must not echo a read round that this leader has not started.
            Body::HeartbeatResponse { context } if *term == state.term => {
                let Role::Leader(leader) = self else { return None };
                let HeartbeatContext::Round { number, .. } = HeartbeatContext::decode(context) else {
                    return None;
                };
                (number > leader.reads.newest()).then_some(Refusal::NeverSent)
            }
            _ => None,
        }
    }

    /// True if a member other than `id` is known to lead the present term.
    fn follows_another(&self, id: NodeId) -> bool {
        match self {
            Role::Leader(_) => true,
            Role::Follower(Follower { leader, .. }) => leader.is_some_and(|leader| leader != id),
            Role::Candidate(_) => false,
        }
    }
}

/// All indexes and terms in a message, except for the message's term and the indexes and terms of its
/// entries. The entries are checked against `prev_index` and the message's term instead.
fn numbers(body: &Body) -> impl Iterator<Item = u64> {
    let (indexes, terms) = match body {
        Body::Append { prev_index, prev_term, commit, .. } => ([*prev_index, *commit], *prev_term),
        Body::AppendResponse { index, reject: None } => ([*index, Index(0)], Term(0)),
        Body::AppendResponse { index, reject: Some(reject) } => ([*index, reject.hint], reject.hint_term),
        Body::Vote(request) | Body::PreVote(request) => ([request.last_index, Index(0)], request.last_term),
        Body::VoteResponse(reply) | Body::PreVoteResponse(reply) => {
            ([reply.commit, Index(0)], reply.commit_term)
        }
        Body::Snapshot(Snapshot { meta, .. }) => ([meta.index, Index(0)], meta.term),
        Body::Heartbeat { commit, .. } => ([*commit, Index(0)], Term(0)),
        Body::ReadIndexResponse { index, .. } => ([*index, Index(0)], Term(0)),
        Body::Propose { .. }
        | Body::HeartbeatResponse { .. }
        | Body::TransferLeader
        | Body::TimeoutNow
        | Body::ReadIndex { .. } => ([Index(0); 2], Term(0)),
    };
    indexes.into_iter().map(|index| index.0).chain([terms.0])
}

/// True if the entries have no gaps, and their terms neither fall nor exceed the leader's.
fn are_consecutive(prev_index: Index, prev_term: Term, entries: &[Entry], term: Term) -> bool {
    let mut before = (prev_index, prev_term);
    let ordered = entries.iter().all(|entry| {
        let follows = entry.index == before.0.next() && entry.term >= before.1;
        before = (entry.index, entry.term);
        follows
    });
    ordered && before.1 <= term
}
