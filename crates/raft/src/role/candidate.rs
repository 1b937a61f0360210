//! The candidate: two rounds of requests.
//!
//! The first round, the pre-vote, changes no state anywhere: it asks whether this member would be elected in
//! the next term. Only a member that would win goes on to the second round, the real election, which raises
//! the term of all members. Otherwise both rounds are alike.

use super::Role;
use crate::message::{Body, Message, VoteRequest};
use crate::quorum::{Verdict, verdict_jointly};
use crate::state::{Deferred, State};
use crate::types::{NodeId, Term};
use std::collections::BTreeMap;

#[derive(Debug)]
pub(crate) struct Candidate {
    pub(crate) round: Round,
    pub(crate) votes: BTreeMap<NodeId, bool>,
    /// During a pre-vote: the votes of this member's timed-out election in the current term, which it can
    /// still win.
    earlier_votes: BTreeMap<NodeId, bool>,
}

/// Ticks between the campaigns of two voters after a leader's process has ended.
const CAMPAIGN_GAP_TICKS: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Round {
    Pre,
    Real {
        /// The leader has requested the election, so members vote although they have had contact to it
        /// lately.
        transfer: bool,
    },
}

impl Round {
    pub(crate) fn real() -> Round {
        Round::Real { transfer: false }
    }
}

impl Role {
    /// Advances the election timer of a follower or candidate by one tick, and campaigns if the timer
    /// expires.
    pub(crate) fn tick_election(&mut self, state: &mut State) {
        if let Role::Follower(follower) = self {
            follower.age_forwarded_reads(state);
        }
        let is_writing = state.is_writing_vote() && self.leader(state).is_none();
        // The election timer pauses while the term or vote is being written. The write's duration extends
        // later timeouts.
        state.vote_delay.tick(is_writing);
        if is_writing {
            return;
        }
        state.election_elapsed += 1;
        if state.election_elapsed < self.extended_election_timeout(state) {
            return;
        }
        if state.may_campaign() && !state.log.has_unapplied_conf_change() {
            let round = state.first_round();
            self.start_campaign(state, round);
        } else if self.leader(state).is_some() {
            // This member cannot campaign, so another one has to. It only stops treating the silent leader as
            // current.
            self.forget_leader(state);
        }
    }

    fn extended_election_timeout(&self, state: &State) -> u64 {
        let election_ticks = state.config.election_ticks;
        let timeout = match self {
            // Pre-votes wait for no disk.
            Role::Candidate(Candidate { round: Round::Pre, .. }) => state.election_timeout,
            _ => state.vote_delay.extend(state.election_timeout, election_ticks),
        };
        // A member that declines the leadership lets the others campaign first.
        timeout + if state.declines { 2 * election_ticks } else { 0 }
    }

    /// Schedules this member's campaign after the process of the leader `gone` has ended. The voters campaign
    /// one after the other: preferred leaders first, and then in the order of their IDs. The gap of
    /// `CAMPAIGN_GAP_TICKS` is enough for one candidate's requests to arrive before the next candidate
    /// starts.
    pub(crate) fn schedule_campaign(&mut self, state: &mut State, gone: NodeId) {
        let me = state.config.id;
        let order = |id: NodeId| (state.preference(id), id);
        let before = |id: &NodeId| order(*id) < order(me) && *id != gone && state.membership.is_voter(*id);
        let members = state.membership.members();
        let rank = members.iter().filter(|id| before(id)).count() as u64;
        (state.election_elapsed, state.election_timeout) = (0, CAMPAIGN_GAP_TICKS * rank);
        // Pre-votes are retried at this interval, in which every member has had its turn. The interval must
        // be nonzero even if no members are known yet, because only then does the next contact with a leader
        // restore the normal election timeout.
        state.prevote_retry = CAMPAIGN_GAP_TICKS * members.len().max(1) as u64;
        if rank == 0 && state.may_campaign() && !state.declines {
            let round = state.first_round();
            self.try_campaign(state, round, state.config.election_ticks);
        }
    }

    /// Campaigns if this member may. While committed configuration changes are not yet applied, the campaign
    /// waits for them, since a quorum of the older configuration might not be a quorum of the present one. A
    /// waiting campaign is abandoned after `ticks`.
    pub(crate) fn try_campaign(&mut self, state: &mut State, round: Round, ticks: u64) {
        if matches!(self, Role::Leader(_)) {
            return;
        }
        if state.log.has_unapplied_conf_change() {
            state.deferred = Some(Deferred { round, ticks });
        } else if state.may_campaign() {
            self.start_campaign(state, round);
        }
    }

    fn start_campaign(&mut self, state: &mut State, round: Round) {
        state.dirty = true;
        // A candidate that returns to the pre-vote keeps the votes of its timed-out election, which late
        // votes may still win.
        let earlier_votes = match (&mut *self, round) {
            (Role::Candidate(Candidate { round: Round::Pre, earlier_votes: votes, .. }), Round::Pre)
            | (Role::Candidate(Candidate { votes, .. }), Round::Pre) => std::mem::take(votes),
            _ => BTreeMap::new(),
        };
        self.drop_reads(state);
        state.deferred = None;
        state.election_elapsed = 0;
        state.draw_election_timeout();
        if round == Round::Pre && state.prevote_retry > 0 {
            // Members that still follow the old leader do not respond now, but may do so soon.
            state.election_timeout = state.prevote_retry;
        } else {
            state.prevote_retry = 0;
        }
        *self = Role::Candidate(Candidate { round, votes: BTreeMap::new(), earlier_votes });
        if round != Round::Pre {
            state.term = state.term.next();
            state.vote = Some(state.config.id);
        }
        state.request_votes(round);
        if round == Round::Pre {
            self.count_vote(state, state.config.id, true);
        }
        // In the second round this member's own vote counts once it is durable: see `count_own_vote`.
    }

    /// Counts this member's own vote once it is durable.
    pub(crate) fn count_own_vote(&mut self, state: &mut State) {
        let durable = state.log.writes.durable();
        if durable.term == state.term && durable.vote == Some(state.config.id) {
            self.count_vote(state, state.config.id, true);
        }
    }

    pub(crate) fn step_candidate(&mut self, state: &mut State, from: NodeId, term: Term, body: Body) {
        match body {
            Body::VoteResponse(reply) => {
                self.step_vote_response(state, from, term, reply.reject, false);
            }
            // Another candidate has won this term.
            body if body.is_from_leader() => {
                self.become_follower(state, state.term, Some(from));
                self.step_follower(state, from, body);
            }
            _ => {}
        }
    }

    pub(crate) fn step_vote_response(
        &mut self,
        state: &mut State,
        from: NodeId,
        term: Term,
        reject: bool,
        pre: bool,
    ) {
        let Role::Candidate(candidate) = self else { return };
        // During a pre-vote, a late vote can still win the timed-out election of this term. That requires
        // this member's own vote to be durable, and only then is that vote in `earlier_votes`.
        if !pre && term == state.term && candidate.earlier_votes.contains_key(&state.config.id) {
            return self.count_late_vote(state, from, !reject);
        }
        // Any other response counts only if it belongs to the current round and term. A granted pre-vote
        // carries the next term, and all other responses carry the current one.
        let round_fits = pre == (candidate.round == Round::Pre);
        let term_fits = term == if pre && !reject { state.term.next() } else { state.term };
        if round_fits && term_fits {
            self.count_vote(state, from, !reject);
        }
    }

    fn count_late_vote(&mut self, state: &mut State, from: NodeId, grant: bool) {
        let Role::Candidate(Candidate { earlier_votes, .. }) = self else { return };
        earlier_votes.entry(from).or_insert(grant);
        if verdict_jointly(state.membership.sides(), |id| earlier_votes.get(&id).copied()) == Verdict::Won {
            self.become_leader(state);
        }
    }

    fn count_vote(&mut self, state: &mut State, from: NodeId, grant: bool) {
        let Role::Candidate(Candidate { round, votes, .. }) = self else { return };
        votes.entry(from).or_insert(grant);
        let round = *round;
        match verdict_jointly(state.membership.sides(), |id| votes.get(&id).copied()) {
            Verdict::Won if round == Round::Pre => self.start_campaign(state, Round::real()),
            Verdict::Won => self.become_leader(state),
            Verdict::Lost => self.step_down(state),
            Verdict::Pending => {}
        }
    }
}

impl State {
    /// The round with which a campaign begins.
    pub(crate) fn first_round(&self) -> Round {
        if self.config.pre_vote { Round::Pre } else { Round::real() }
    }

    /// True if this member is a voter, as far as it knows, and is neither installing a snapshot nor
    /// recovering.
    fn may_campaign(&self) -> bool {
        self.membership.is_voter(self.config.id) && !self.log.is_installing() && self.recovering.is_none()
    }

    fn request_votes(&mut self, round: Round) {
        let mut request = VoteRequest {
            last_index: self.log.last(),
            last_term: self.log.last_term(),
            transfer: round == Round::Real { transfer: true },
        };
        let me = self.config.id;
        for to in self.membership.members() {
            if to == me || !self.membership.is_voter(to) {
                continue;
            }
            if round == Round::Pre {
                request.transfer = false;
                let term = self.term.next();
                self.out.messages.push(Message { to, from: me, term, body: Body::PreVote(request) });
            } else {
                // A vote request is sent only when term, vote and log are durable. Otherwise this member
                // could crash, restart with a shorter log, campaign in the same term again, and be elected by
                // the votes that its longer log had got.
                self.promise(to, Body::Vote(request));
            }
        }
    }
}
