//! The three roles. The state of a role exists only while a member has it.
//!
//! The methods of [`Role`] may change the role. The methods of [`Leader`] and [`Follower`] cannot, and
//! instead return a value from which their caller learns that the role must change.

mod candidate;
mod follower;
mod leader;
mod replicate;
mod transfer;

pub(crate) use candidate::{Candidate, Round};
pub(crate) use follower::Follower;
pub(crate) use leader::Leader;

use crate::message::{Body, Message, VoteReply, VoteRequest};
use crate::planted;
use crate::ready::RoleKind;
use crate::refusal::{Refusal, TERM_LEAP};
use crate::state::State;
use crate::types::{Index, NodeId, Term};

#[derive(Debug)]
pub(crate) enum Role {
    Follower(Follower),
    Candidate(Candidate),
    Leader(Leader),
}

impl Role {
    pub(crate) fn kind(&self) -> RoleKind {
        match self {
            Role::Follower(_) => RoleKind::Follower,
            Role::Candidate(Candidate { round: Round::Pre, .. }) => RoleKind::PreCandidate,
            Role::Candidate(_) => RoleKind::Candidate,
            Role::Leader(_) => RoleKind::Leader,
        }
    }

    /// The leader of this term, if known.
    pub(crate) fn leader(&self, state: &State) -> Option<NodeId> {
        match self {
            Role::Leader(_) => Some(state.config.id),
            Role::Follower(follower) => follower.leader,
            Role::Candidate(_) => None,
        }
    }

    /// Handles a message with a later term, which this member usually adopts. Returns false if the message is
    /// to be ignored.
    pub(crate) fn enter_term(&mut self, state: &mut State, message: &Message) -> bool {
        match &message.body {
            // The sender was removed from the cluster and does not know that. Even a request that claims a
            // leadership transfer is refused, since leaders transfer only to members.
            Body::Vote(_) | Body::PreVote(_)
                if self.is_led_by_member(state) && !state.membership.contains(message.from) =>
            {
                state.out.refused.push((message.from, Refusal::UnknownSender));
                false
            }
            // A member that has contact to a leader does not vote against it, unless the leader itself has
            // requested the election.
            Body::Vote(VoteRequest { transfer: false, .. }) | Body::PreVote(_) if self.in_lease(state) => {
                false
            }
            // A pre-vote request and a granted pre-vote carry the term of a future election, which no member
            // has entered yet. So they are handled without adopting that term.
            Body::PreVote(_) | Body::PreVoteResponse(VoteReply { reject: false, .. }) => true,
            // One message raises the term by at most `TERM_LEAP`, so that no message can exhaust the terms.
            // Each further message raises it again, so correct members still reach the same term.
            _ if message.term.0 - state.term.0 > TERM_LEAP => {
                state.out.refused.push((message.from, Refusal::DistantTerm));
                self.become_follower(state, Term(state.term.0 + TERM_LEAP), None);
                false
            }
            body => {
                let leader = body.is_from_leader().then_some(message.from);
                self.become_follower(state, message.term, leader);
                true
            }
        }
    }

    /// True if this member leads, or has had contact to a leader within the minimum election timeout. Always
    /// false without CheckQuorum. This "lease" only makes a member ignore vote requests, and is not used for
    /// reads.
    fn in_lease(&self, state: &State) -> bool {
        let heard = match self {
            Role::Leader(_) => true,
            Role::Follower(follower) => {
                follower.leader.is_some() && state.election_elapsed < state.config.election_ticks
            }
            Role::Candidate(_) => false,
        };
        state.config.check_quorum && heard
    }

    /// Like [`Role::in_lease`], but only for a leader that is known to be a member. A member that joins the
    /// cluster may follow a leader that its own membership does not list yet, so that membership cannot show
    /// that a sender was removed.
    pub(crate) fn is_led_by_member(&self, state: &State) -> bool {
        self.in_lease(state) && self.leader(state).is_some_and(|leader| state.membership.contains(leader))
    }

    /// Responds to a message of an earlier term. Most such messages are only late. But a leader or a
    /// candidate that is still in that term must learn of the present term. Otherwise this member could
    /// neither follow that leader, whose term is lower, nor replace it, because with CheckQuorum the leader's
    /// followers ignore vote requests.
    pub(crate) fn respond_to_older_term(&mut self, state: &mut State, message: &Message) {
        let must_report_term = state.config.check_quorum || state.config.pre_vote;
        match &message.body {
            // Planted: silent-to-the-past.
            Body::Append { .. } | Body::Heartbeat { .. }
                if must_report_term && !planted::is("silent-to-the-past") =>
            {
                state.promise(message.from, Body::AppendResponse { index: Index(0), reject: None });
            }
            Body::PreVote(_) => state.send(message.from, Body::PreVoteResponse(state.vote_reply(false))),
            // The vote arrived after its election was abandoned, so later election timeouts are extended.
            Body::VoteResponse(_) if self.leader(state).is_none() => {
                state.vote_delay.back_off(message.term, state.config.election_ticks);
            }
            _ => {}
        }
    }

    /// Responds to a (pre-)vote request. Learners vote too: they may have been promoted and not know it yet
    /// (§5.2, §5.4.1).
    pub(crate) fn step_vote(
        &mut self,
        state: &mut State,
        from: NodeId,
        term: Term,
        request: VoteRequest,
        pre: bool,
    ) {
        // The vote is available if it was already given to this candidate, if there is neither a vote nor a
        // leader in this term, or for a pre-vote in a later term.
        let is_vote_available = state.vote == Some(from)
            || state.vote.is_none() && self.leader(state).is_none()
            || pre && term > state.term;
        // Planted: learner-refuses-vote.
        let is_planted_refusal =
            planted::is("learner-refuses-vote") && !state.membership.is_voter(state.config.id);
        // §5.4.1, planted: vote-for-shorter-log.
        let is_log_current = planted::is("vote-for-shorter-log")
            || state.log.is_up_to_date(request.last_index, request.last_term);
        let grant = is_vote_available && is_log_current && !is_planted_refusal;
        // A grant has the term of the request, which the sender of a pre-vote has not entered yet. A refusal
        // has this member's own term, so that the sender catches up.
        let term = if grant { term } else { state.term };
        if pre {
            // This member's vote is still being written to the disk, and may yet decide the current election.
            // Granting the pre-vote could start a new election, which would abort the current one.
            if grant && state.is_writing_vote() {
                return;
            }
            let body = Body::PreVoteResponse(state.vote_reply(grant));
            state.out.messages.push(Message { to: from, from: state.config.id, term, body });
            return;
        }
        if grant {
            state.vote = Some(from);
            state.election_elapsed = 0;
        }
        state.promise(from, Body::VoteResponse(state.vote_reply(grant)));
    }
}
