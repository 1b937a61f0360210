//! Recovery of a member that lacks entries which the leader believes it has.
//!
//! This happens when a disk is rolled back, or when a copy of the member has acknowledged entries in its
//! name. A vote of such a member could elect a leader that lacks committed entries. The member recovers in
//! two steps:
//!
//! 1. It ignores all messages, and sends the leader a `MsgReadIndex` with a special context. The leader
//!    forgets what the member has acknowledged, and responds once a quorum *without* the member has confirmed
//!    the leadership. So the member follows no deposed leader, even if it has also forgotten a later term,
//!    and the read index covers every entry that was committed with its lost acknowledgements.
//! 2. It follows the leader, and acknowledges what is on its disk. It neither votes nor campaigns until the
//!    log is committed and durable here up to the read index.
//!
//! To etcd the request is an ordinary read. It responds, but does not send the entries again.
//!
//! If so many members recover that the rest are no quorum, no leader can be confirmed. So a member also sends
//! a *log end query* to the other voters, each of which reports the end of its log while it has no leader.
//! Once all have reported, the newest of these logs has every committed entry that any disk still has. The
//! member then votes as if that log were its own, until it has caught up with it.
//!
//! If a member that has lost entries votes before it learns of its loss, a leader can be elected that lacks
//! committed entries. A member with the disk of another cluster can have the same effect. A conflict with
//! committed entries does not show which side is wrong, so the majority decides. A member whose committed
//! entries conflict with a leader's log *disputes* that leader: it does not follow it or vote for it,
//! continues with the other members, and sends it the request of step 1. Only a leader whose log a quorum
//! shares can respond. If the leader responds, the member cannot recover, because it may have applied its own
//! conflicting entries: see [`Recovery::Diverged`].

use std::collections::BTreeMap;

use crate::codec::{HeartbeatContext, ReadContext};
use crate::history::History;
use crate::message::{Body, Context, Message};
use crate::planted;
use crate::raft::Raft;
use crate::refusal::{Refusal, TERM_LEAP};
use crate::role::{Leader, Role};
use crate::state::State;
use crate::types::{ConfState, Entry, Index, NodeId, Term};

/// After this many recovery requests that the leader has confirmed without sending the entries again, the
/// leader is assumed to be an etcd member.
const MAX_ATTEMPTS: u32 = 10;

/// For how many election timeouts after its last heartbeat a disputed leader gets no vote. The refusal ends
/// because that leader's disk may have been replaced by then.
const DISPUTE_TIMEOUTS: u64 = 10;

/// The state of a member that has lost entries: see [`Raft::recovery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Recovery {
    /// The member waits for a leader that a quorum of the other members confirms, or for the reports of all
    /// voters, or is catching up.
    InProgress,
    /// The leader does not send the entries again: it is an etcd member. Stop this member,
    /// and either replace it, or start it again once another member leads.
    Unsupported,
    /// The log of a leader that a quorum confirms conflicts with entries that are committed here. This member
    /// follows no leader any more, and ignores all messages. Stop it and replace it. Its disk may have the
    /// only copy of those entries.
    Diverged,
}

#[derive(Debug)]
pub(crate) struct Recovering {
    step: Step,
    /// How many recovery requests a leader has confirmed: see [`MAX_ATTEMPTS`].
    attempts: u32,
    /// The responses to the log end query, by voter: its term, and the end of its log.
    reports: BTreeMap<NodeId, (Term, End)>,
}

impl Recovering {
    fn new(step: Step, attempts: u32) -> Recovering {
        Recovering { step, attempts, reports: BTreeMap::new() }
    }
}

/// The term and the index of a log's last entry. A newer log has a greater `End`.
type End = (Term, Index);

#[derive(Debug)]
enum Step {
    /// The member waits for the response to the request with this number.
    Confirm(u64),
    /// The member needs the log up to this index.
    CatchUp(Index),
    /// All voters have reported. The member needs a log that is as new as this, and votes only for such a
    /// log.
    Reach(End),
    /// No recovery is possible.
    Diverged,
}

/// A leader whose log conflicts with entries that are committed here.
#[derive(Debug)]
pub(crate) struct Dispute {
    /// The disputed leader's term. In a later term its log is compared again.
    term: Term,
    /// The number of the request to which the leader can respond only if a quorum follows it.
    request: u64,
    /// The ticks for which the leader still gets no vote.
    ticks_left: u64,
    /// True if the leader has sent a heartbeat since the last tick. The next tick then repeats the request.
    still_leads: bool,
}

/// The sorted voters that a log end query names. A member that lacks a membership change would query the
/// wrong voters, so only members with the same voters report.
fn queried_voters(membership: &ConfState) -> [Vec<NodeId>; 2] {
    let mut sides = [membership.voters.clone(), membership.voters_outgoing.clone()];
    sides.iter_mut().for_each(|side| side.sort_unstable());
    sides
}

impl Raft {
    /// `Some` from the time at which this member learns that it has lost entries
    /// ([`crate::Refusal::LostEntries`]) until it has received them again. Meanwhile it counts for no quorum
    /// that decides about its recovery, and votes only for the newest log of all voters. Record this on disk,
    /// and call [`Raft::begin_recovery`] after a restart.
    pub fn recovery(&self) -> Option<Recovery> {
        let state = |recovering: &Recovering| match recovering.attempts > MAX_ATTEMPTS {
            _ if matches!(recovering.step, Step::Diverged) => Recovery::Diverged,
            true => Recovery::Unsupported,
            false => Recovery::InProgress,
        };
        self.state.recovering.as_ref().map(state)
    }

    /// Declares that this member may have lost entries: an earlier process did not finish its
    /// [`Raft::recovery`], or the disk was restored from an image. It needs a quorum of the other members to
    /// recover, or else all voters.
    pub fn begin_recovery(&mut self) {
        // Planted: vote-after-loss.
        if matches!(self.state.recovering, Some(Recovering { step: Step::Confirm(_) | Step::Diverged, .. }))
            || planted::is("vote-after-loss")
        {
            return;
        }
        self.state.dirty = true;
        self.role.step_down(&mut self.state);
        let attempts = self.state.recovering.as_ref().map_or(0, |recovering| recovering.attempts);
        self.state.recovering =
            Some(Recovering::new(Step::Confirm(self.state.new_recovery_request()), attempts));
    }

    /// Makes this member compare its log with each leader's by more than indexes and terms, which detects
    /// that a term had two leaders. That can follow from a disk that was rolled back, and ends in
    /// [`Recovery::Diverged`].
    ///
    /// Call it before the first message, on all members. `history` must cover the entries on disk, including
    /// applied ones, because a term's entries are compared only if the entry before that term is known.
    /// Commands must be unique, for example by a request ID.
    pub fn compare_logs(&mut self, history: History) {
        self.state.log.keep_history(history);
    }

    /// A member that has lately claimed to lead, and whose log conflicts with entries that are committed
    /// here. This member neither follows it nor votes for it. If a quorum follows it, the result is
    /// [`Recovery::Diverged`].
    pub fn disputed_leader(&self) -> Option<NodeId> {
        self.state.disputes.iter().find(|(_, dispute)| dispute.ticks_left > 0).map(|(id, _)| *id)
    }
}

impl Role {
    /// Stops following `leader` in `term`, and asks it to prove that a quorum does.
    pub(crate) fn dispute(&mut self, state: &mut State, leader: NodeId, term: Term) {
        if self.leader(state) == Some(leader) {
            self.forget_leader(state);
        }
        let request = state.new_recovery_request();
        state.send_recovery_request(leader, &ReadContext::Recovery(request));
        state.out.refused.push((leader, Refusal::SecondLeader));
        let ticks_left = DISPUTE_TIMEOUTS * state.config.election_ticks;
        state.disputes.insert(leader, Dispute { term, request, ticks_left, still_leads: false });
    }

    /// Handles a message of a disputed leader, and any message after this member has diverged. Returns false
    /// if it is to be processed as usual.
    pub(crate) fn step_disputed(&mut self, state: &mut State, message: &Message) -> bool {
        if matches!(state.recovering, Some(Recovering { step: Step::Diverged, .. })) {
            return true;
        }
        let Some(dispute) = state.disputes.get_mut(&message.from) else { return false };
        match &message.body {
            Body::Vote(_) | Body::PreVote(_) => dispute.ticks_left > 0,
            // A later term is compared anew. A message of an earlier term gets the usual response, which
            // makes its sender step down.
            _ if message.term > dispute.term || message.term < state.term => false,
            Body::ReadIndexResponse { context, .. }
                if ReadContext::decode(context) == ReadContext::Recovery(dispute.request) =>
            {
                self.step_down(state);
                state.recovering = Some(Recovering::new(Step::Diverged, 0));
                true
            }
            Body::Heartbeat { .. } => {
                dispute.ticks_left = DISPUTE_TIMEOUTS * state.config.election_ticks;
                dispute.still_leads = true;
                true
            }
            body => body.is_from_leader() || *body == Body::TimeoutNow,
        }
    }

    /// Handles a message during a recovery. Returns false if it is to be processed as usual.
    pub(crate) fn step_recovering(&mut self, state: &mut State, message: &Message) -> bool {
        if let Body::ReadIndexResponse { index, context } = &message.body
            && let ReadContext::LogEndQuery { voters, request, last_term } = ReadContext::decode(context)
        {
            // A leader that does not know log end queries responds as to a read, without a term.
            if let Some(term) = last_term.filter(|_| voters == queried_voters(&state.membership)) {
                state.record_report(message, request, (term.min(message.term), *index));
            }
            return true;
        }
        let Some(Recovering { step, attempts, .. }) = &mut state.recovering else { return false };
        // After step 1, messages are processed as usual, except that a vote request is ignored unless the
        // candidate's log is as new as all reported ones.
        let Step::Confirm(request) = *step else {
            let (Body::Vote(asked) | Body::PreVote(asked)) = &message.body else { return false };
            return !matches!(step, Step::Reach(end) if (asked.last_term, asked.last_index) >= *end);
        };
        match &message.body {
            _ if message.term < state.term => {}
            Body::Heartbeat { .. } => {
                state.send_recovery_request(message.from, &ReadContext::Recovery(request))
            }
            Body::ReadIndexResponse { index, context }
                if ReadContext::decode(context) == ReadContext::Recovery(request) =>
            {
                *step = Step::CatchUp(*index);
                *attempts = attempts.saturating_add(1);
                // No single message may raise the term by more than `TERM_LEAP`.
                self.become_follower(state, message.term.min(Term(state.term.0 + TERM_LEAP)), None);
            }
            _ => {}
        }
        true
    }

    /// Ages the disputes, and ends the recovery if this member has caught up.
    pub(crate) fn tick_recovery(&mut self, state: &mut State) {
        let mut requests = Vec::new();
        for (leader, dispute) in &mut state.disputes {
            dispute.ticks_left = dispute.ticks_left.saturating_sub(1);
            if std::mem::take(&mut dispute.still_leads) {
                requests.push((*leader, dispute.request));
            }
        }
        for (leader, request) in requests {
            state.dirty = true;
            state.send_recovery_request(leader, &ReadContext::Recovery(request));
        }
        let complete = state.log.commit().min(state.log.stable());
        let has_leader = self.leader(state).is_some();
        // The end of the durable log counts only once the current term is durable too.
        let own_end = state.durable_end().filter(|_| state.log.writes.durable().term == state.term);
        state.recovering.take_if(|recovering| match recovering.step {
            Step::CatchUp(index) => index <= complete && has_leader,
            Step::Reach(end) => own_end >= Some(end),
            Step::Confirm(_) | Step::Diverged => false,
        });
        self.query_log_ends(state);
    }

    /// Sends the log end query to the voters that have not reported yet. Once all have, this member may vote.
    fn query_log_ends(&mut self, state: &mut State) {
        let Some(Recovering { step, reports, .. }) = &mut state.recovering else { return };
        let Step::Confirm(request) = *step else { return };
        let ConfState { voters, voters_outgoing, .. } = &state.membership;
        // The voters must be known and settled. A member that has just joined knows none, and an unapplied
        // configuration change may replace them.
        if voters.is_empty() || state.log.conf_changes_to(state.log.last()) > 0 {
            return;
        }
        let query =
            ReadContext::LogEndQuery { voters: queried_voters(&state.membership), request, last_term: None };
        let mut missing: Vec<NodeId> = voters.iter().chain(voters_outgoing).copied().collect();
        missing.retain(|id| *id != state.config.id && !reports.contains_key(id));
        state.dirty = true;
        if !missing.is_empty() {
            return missing.into_iter().for_each(|id| state.send_recovery_request(id, &query));
        }
        *step = Step::Reach(reports.values().map(|(_, end)| *end).max().unwrap_or_default());
        // This member may have voted in any term that another member knows, so it moves on to a later one.
        let term = reports.values().map(|(term, _)| *term).fold(state.term, Term::max);
        self.become_follower(state, term.min(Term(state.term.0 + TERM_LEAP)).next(), None);
    }

    /// Responds to a log end query with the end of this member's durable log.
    pub(crate) fn step_log_end_query(
        &self,
        state: &mut State,
        from: NodeId,
        voters: [Vec<NodeId>; 2],
        request: u64,
    ) {
        // This member reports only while it has no leader, so that its log cannot grow, and only if both
        // agree on the voters.
        if self.leader(state).is_none()
            && from != state.config.id
            && voters == queried_voters(&state.membership)
            && state.log.conf_changes_to(state.log.last()) == 0
            && let Some((term, index)) = state.durable_end()
        {
            let context = ReadContext::LogEndQuery { voters, request, last_term: Some(term) }.encode();
            state.send(from, Body::ReadIndexResponse { index, context });
        }
    }
}

impl Leader {
    /// Forgets what `from` has acknowledged to this leader. Returns true if the request needs no read round.
    pub(crate) fn step_recovery_request(
        &mut self,
        state: &mut State,
        from: NodeId,
        context: &Context,
    ) -> bool {
        let Some(progress) = self.progress.get_mut(&from) else { return true };
        progress.forget_matched();
        // With two voters, the leader alone is no quorum, so no read round could succeed without the
        // recovering member. None is needed: another leader could have been elected only with this leader's
        // vote.
        let voters = &state.membership.voters;
        let is_pair = voters.len() == 2 && voters.contains(&state.config.id) && !state.membership.is_joint();
        if is_pair {
            let index = state.log.last();
            let context = Context::clone(context);
            state.send(from, Body::ReadIndexResponse { index, context });
        }
        is_pair
    }
}

impl State {
    /// True if the sender claims to lead this term or a later one, and its log conflicts with this member's.
    /// The logs conflict if the sender lacks an entry that is committed here, or if they have different
    /// entries of the same term.
    pub(crate) fn conflicts_with_committed(&self, message: &Message) -> bool {
        if message.term < self.term || message.term.0 - self.term.0 > TERM_LEAP {
            return false;
        }
        let commit = self.log.commit();
        let Some(commit_term) = self.log.term(commit) else { return false };
        // Terms never fall along a log. So an entry after the commit index conflicts if its term is below
        // `commit_term`. A committed entry that is no longer in memory conflicts if the sender's term for it
        // is above `commit_term`.
        let conflicts = |index: Index, term: Term| match self.log.term(index) {
            _ if term == Term(0) || commit_term == Term(0) => false,
            _ if index > commit => term < commit_term,
            Some(own) => own != term,
            None => term > commit_term,
        };
        let history = self.log.history();
        // Entries of term 1 are not compared. Each of the first members may have written them itself, so
        // their data can differ.
        let differs =
            |entry: &Entry| history.is_some() && entry.term > Term(1) && self.log.has_other_data(entry);
        match &message.body {
            Body::Append { prev_index, prev_term, entries, .. } => {
                conflicts(*prev_index, *prev_term)
                    || entries.iter().any(|entry| conflicts(entry.index, entry.term) || differs(entry))
            }
            Body::Heartbeat { context, .. } => match (history, HeartbeatContext::decode(context)) {
                (Some(own), HeartbeatContext::Round { terms: Some(terms), .. }) => {
                    own.contradicts(&terms, commit)
                }
                _ => false,
            },
            Body::Snapshot(snapshot) => conflicts(snapshot.meta.index, snapshot.meta.term),
            _ => false,
        }
    }

    /// Makes the leader find out again where this member's log matches its own, by sending it a recovery
    /// request. This member does not begin a recovery, and does not wait for the response.
    pub(crate) fn request_probe(&mut self, leader: NodeId) {
        let request = self.new_recovery_request();
        self.send_recovery_request(leader, &ReadContext::Recovery(request));
    }

    fn durable_end(&self) -> Option<End> {
        let index = self.log.stable();
        Some((self.log.term(index).filter(|_| !self.log.is_installing())?, index))
    }

    fn record_report(&mut self, message: &Message, request: u64, end: End) {
        if let Some(Recovering { step: Step::Confirm(asked), reports, .. }) = &mut self.recovering
            && *asked == request
            && self.membership.is_voter(message.from)
        {
            reports.insert(message.from, (message.term, end));
        }
    }

    /// A request number that no earlier process of this member is likely to have used.
    fn new_recovery_request(&mut self) -> u64 {
        // The counter is shared with forwarded reads. `incarnation` is a random number of this process.
        self.last_forwarded += 1;
        self.incarnation.wrapping_add(self.last_forwarded)
    }

    fn send_recovery_request(&mut self, to: NodeId, request: &ReadContext) {
        let body = Body::ReadIndex { context: request.encode() };
        self.out.messages.push(Message { to, from: self.config.id, term: Term(0), body });
    }
}
