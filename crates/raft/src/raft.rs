//! The state of a member, and the rules that hold in every role.

use crate::config::Config;
use crate::error::{Error, check_config, check_log};
use crate::log::{CatchUp, Log};
use crate::membership::MembershipError;
use crate::message::{Body, Message, VoteReply, VoteRequest};
use crate::planted;
use crate::quorum::{Verdict, verdict_jointly};
use crate::ready::{DropReason, Proposal, ReadOutcome, Ready, SoftState};
use crate::recovery::{Dispute, Recovering};
use crate::refusal::{Refusal, TERM_LEAP};
use crate::rng::Rng;
use crate::role::{Follower, Role, Round};
use crate::testing::Witness;
use crate::timing::{Offers, VoteDelay};
use crate::types::{ConfState, Entry, HardState, Index, NodeId, PersistId, ReadId, Restored, Snapshot, Term};
use std::collections::{BTreeMap, VecDeque};

/// A member of the cluster. The crate's description shows how to drive it.
#[derive(Debug)]
pub struct Raft {
    pub(crate) config: Config,
    pub(crate) rng: Rng,
    pub(crate) term: Term,
    pub(crate) vote: Option<NodeId>,
    pub(crate) log: Log,
    pub(crate) membership: ConfState,
    pub(crate) role: Role,
    /// Ticks since a leader was heard, a vote was granted, or a campaign began.
    pub(crate) election_elapsed: u64,
    /// Ticks after which a campaign begins; drawn anew for each.
    pub(crate) election_timeout: u64,
    /// Extends the election timeout on slow disks.
    pub(crate) vote_delay: VoteDelay,
    /// Ticks between two pre-votes after the leader's process has ended, until all members may know that; else zero.
    pub(crate) prevote_retry: u64,
    /// Set while this member lacks entries that it has acknowledged.
    pub(crate) recovering: Option<Recovering>,
    /// Leaders whose logs conflict with entries that are committed here.
    pub(crate) disputes: BTreeMap<NodeId, Dispute>,
    /// A campaign that waits until a configuration change is applied.
    pub(crate) deferred: Option<Deferred>,
    /// Tells the reads that this process has forwarded from those of an earlier one.
    pub(crate) incarnation: u64,
    /// True if [`Raft::start`] made it, which is stricter than [`Raft::new`].
    pub(crate) started: bool,
    /// Configuration changes that were given to [`Raft::apply_conf_change`] and whose entries are not applied yet.
    pub(crate) changes_given: usize,
    /// Members that should lead, best first.
    pub(crate) preferred: Vec<NodeId>,
    /// True while this member avoids the leadership: see [`Raft::decline_leadership`].
    pub(crate) declines: bool,
    pub(crate) offers: Offers,
    /// False if a follower drops proposals instead of forwarding them.
    pub(crate) forwards: bool,
    /// The last numbers given to a forwarded read and to a read round.
    pub(crate) last_forwarded: u64,
    pub(crate) last_round: u64,
    /// The part of the next `ready` that is known so far.
    pub(crate) out: Ready,
    /// Votes and acknowledgements that are true once all writes so far are durable.
    promises: Vec<Message>,
    /// Those that wait for the disk, oldest first, each with the write that it depends on.
    held: VecDeque<(PersistId, Message)>,
    /// Set while [`crate::testing`] runs this member.
    pub(crate) witness: Option<Box<Witness>>,
    soft_state: SoftState,
    /// True if `ready` may have something to return.
    pub(crate) dirty: bool,
    /// True if the next `ready` writes the commit index even if nothing else is to be written.
    write_commit: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Deferred {
    pub(crate) round: Round,
    /// Ticks until it is given up.
    pub(crate) ticks: u64,
}

impl Raft {
    /// A member with the state that it had when it stopped. It starts as a follower that knows no leader.
    ///
    /// This is for state machines that know by themselves what they have applied: see [`crate::Stored::restore_at`]. For all
    /// others [`Raft::start`] is simpler.
    ///
    /// All of `restored` must be on the disk already, also the first entries of a new cluster, which [`crate::bootstrap`] returns:
    /// no [`Persist`](crate::Persist) will have them.
    ///
    /// # Errors
    /// If `config` or `restored` contradicts itself.
    pub fn new(config: Config, restored: Restored) -> Result<Raft, Error> {
        check_config(&config)?;
        let Restored { hard_state: durable, snapshot, entries, applied } = restored;
        let mut hard_state = durable;
        let (last, last_term) = check_log(&entries, snapshot.index, snapshot.term)?;
        if applied < snapshot.index {
            return Err(Error::Missing { begin: snapshot.index, applied });
        }
        if applied == Index(0) && !config.static_bootstrap && snapshot.conf_state != ConfState::default() {
            return Err(Error::VotersAtZero);
        }
        // Such a member would never take part in an election. The first entries of a log name the first voters.
        if applied > Index(0) && !config.static_bootstrap && snapshot.conf_state.voters.is_empty() {
            return Err(Error::Membership(MembershipError::NoVoters));
        }
        // Entries that are applied were committed, whether or not that was written down in time.
        hard_state.commit = hard_state.commit.max(applied);
        if hard_state.commit > last {
            return Err(Error::LogTooShort { last, needed: hard_state.commit });
        }
        // A write contains its entries before its hard state, so a torn write may leave entries of a term that is not
        // written down. This member has promised nothing in that term: the term is written before the first promise
        // leaves.
        if hard_state.term < last_term {
            hard_state = HardState { term: last_term, vote: None, ..hard_state };
        }
        let membership = snapshot.conf_state.normalized()?;
        let mut rng = Rng::new(config.seed ^ config.id.0.rotate_left(32));
        // A process with the seed of the one before it has at least written something since.
        let place = [hard_state.term.0, hard_state.commit.0, last.0, last_term.0, applied.0];
        let incarnation = place.iter().fold(rng.next(), |sum, number| Rng::new(sum ^ number).next());
        let keep = CatchUp { entries: config.limits.catch_up_entries, bytes: config.limits.catch_up_bytes };
        let term = hard_state.term;
        let begin = (snapshot.index, snapshot.term);
        let log = Log::new(begin, entries, durable, hard_state.commit, applied, keep);
        let mut raft = Raft {
            rng,
            term,
            // Planted: forget-vote.
            vote: hard_state.vote.filter(|_| !planted::is("forget-vote")),
            log,
            membership,
            role: Role::Follower(Follower::default()),
            election_elapsed: 0,
            election_timeout: 0,
            vote_delay: VoteDelay::default(),
            prevote_retry: 0,
            recovering: None,
            disputes: BTreeMap::new(),
            deferred: None,
            incarnation,
            started: false,
            changes_given: 0,
            preferred: Vec::new(),
            declines: false,
            offers: Offers::default(),
            forwards: true,
            last_forwarded: 0,
            last_round: 0,
            out: Ready::default(),
            promises: Vec::new(),
            held: VecDeque::new(),
            witness: None,
            soft_state: SoftState { leader: None, role: crate::RoleKind::Follower, term },
            dirty: true,
            write_commit: false,
            config,
        };
        raft.draw_election_timeout();
        Ok(raft)
    }

    /// Tells that a tick of time has passed.
    pub fn tick(&mut self) {
        if self.log.durable().commit < self.log.commit() {
            self.write_commit = true;
            self.dirty = true;
        }
        if let Some(deferred) = &mut self.deferred {
            deferred.ticks = deferred.ticks.saturating_sub(1);
            if deferred.ticks == 0 {
                self.deferred = None;
            }
        }
        self.tick_recovery();
        self.offers.tick(self.config.election_ticks);
        match self.role {
            Role::Leader(_) => self.tick_leader(),
            _ => self.tick_election(),
        }
    }

    /// Takes a message of another member. Messages that have no meaning here are ignored. Messages that no correct
    /// member sends are dropped, and named in [`Ready::refused`].
    ///
    /// Messages may be lost and delayed, and overtake each other. They may also arrive twice, with one exception: a
    /// proposal that a follower forwards ([`Body::Propose`]) is appended as often as it arrives. So do not send a message
    /// again, or forward none ([`Raft::forward_proposals`]), or give each command a number by which the state machine
    /// recognises it.
    ///
    /// If a leader contradicts what is committed here, it belongs to another cluster, or its voters have lost entries.
    /// This member does not follow it ([`Raft::disputed_leader`]). If a quorum does, this member takes no further part, and
    /// [`Raft::recovery`] returns [`crate::Recovery::Diverged`].
    pub fn step(&mut self, message: Message) {
        if message.to != self.config.id || message.from == NodeId(0) {
            return;
        }
        if let Body::Propose { entries } = message.body {
            return self.step_proposals(message.from, entries);
        }
        if let Body::ReadIndex { context } = message.body {
            return self.step_read_index(message.from, context);
        }
        let to_lead = message.body == Body::TransferLeader;
        if message.term == Term(0) || message.from == self.config.id && !to_lead {
            return;
        }
        self.dirty = true;
        if self.step_disputed(&message) {
            return;
        }
        if let Some(refusal) = self.refusal(&message) {
            self.out.refused.push((message.from, refusal));
            if refusal == Refusal::LostEntries {
                self.begin_recovery();
                self.step_recovering(&message);
            }
            return;
        }
        if self.conflicts_with_committed(&message) {
            // Only a member can make this one give up.
            match self.membership.contains(message.from) {
                true => self.dispute(message.from, message.term),
                false => self.out.refused.push((message.from, Refusal::UnknownSender)),
            }
            return;
        }
        if self.step_recovering(&message) {
            return;
        }
        if let Body::VoteResponse(answer) | Body::PreVoteResponse(answer) = &message.body
            && !matches!(self.role, Role::Leader(_))
            && self.log.matches(answer.commit, answer.commit_term)
        {
            // This holds in any term, and may be what this member needs to win. A leader learns only by counting what
            // is committed.
            self.log.commit_to(answer.commit);
        }
        if message.term > self.term && !self.enter_term(&message) {
            return;
        }
        if message.term < self.term {
            return self.answer_older_term(&message);
        }
        match (message.body, &self.role) {
            (Body::Vote(request), _) => self.step_vote(message.from, message.term, request, false),
            (Body::PreVote(request), _) => self.step_vote(message.from, message.term, request, true),
            // A follower forwards the requests of its own caller, and not those of other members: two members that take
            // each other for the leader would forward them for ever.
            (Body::TransferLeader, _) => self.start_transfer(message.from),
            (Body::PreVoteResponse(answer), Role::Candidate(_)) => {
                self.step_vote_response(message.from, message.term, answer.reject, true);
            }
            (body, Role::Candidate(_)) => self.step_candidate(message.from, message.term, body),
            (body, Role::Follower(_)) => self.step_follower(message.from, body),
            (body, Role::Leader(_)) => self.step_leader(message.from, body),
        }
    }

    /// Takes in the later term of a message. False if the message is to be ignored.
    fn enter_term(&mut self, message: &Message) -> bool {
        match &message.body {
            // It was removed and does not know it. Leaders ask only members to take over.
            Body::Vote(_) | Body::PreVote(_)
                if self.hears_a_member_lead() && !self.membership.contains(message.from) =>
            {
                self.out.refused.push((message.from, Refusal::UnknownSender));
                false
            }
            // A member that hears a leader does not vote against it, unless the leader itself asked for the election.
            Body::Vote(VoteRequest { transfer: false, .. }) | Body::PreVote(_) if self.in_lease() => false,
            // A pre-vote does not change the term, and the grant of one names the term of the election in question.
            Body::PreVote(_) | Body::PreVoteResponse(VoteReply { reject: false, .. }) => true,
            // Each further message raises the term again, so that correct members meet in the end.
            _ if message.term.0 - self.term.0 > TERM_LEAP => {
                self.out.refused.push((message.from, Refusal::DistantTerm));
                self.become_follower(Term(self.term.0 + TERM_LEAP), None);
                false
            }
            body => {
                let leader = body.is_from_leader().then_some(message.from);
                self.become_follower(message.term, leader);
                true
            }
        }
    }

    /// True if a leader was heard within the minimum election timeout.
    fn in_lease(&self) -> bool {
        let heard = match &self.role {
            Role::Leader(_) => true,
            Role::Follower(follower) => {
                follower.leader.is_some() && self.election_elapsed < self.config.election_ticks
            }
            Role::Candidate(_) => false,
        };
        self.config.check_quorum && heard
    }

    /// The same, for a leader that is known to be a member. A member that joins the cluster follows leaders which it
    /// does not know yet.
    pub(crate) fn hears_a_member_lead(&self) -> bool {
        self.in_lease() && self.leader().is_some_and(|leader| self.membership.contains(leader))
    }

    /// Answers a message of an earlier term. Most of them are only late. But a leader or a candidate that is still in
    /// that term must learn of the present one: with CheckQuorum, a member of a higher term could otherwise neither
    /// follow that leader nor replace it.
    fn answer_older_term(&mut self, message: &Message) {
        let leases = self.config.check_quorum || self.config.pre_vote;
        match &message.body {
            // Planted: silent-to-the-past.
            Body::Append { .. } | Body::Heartbeat { .. } if leases && !planted::is("silent-to-the-past") => {
                self.promise(message.from, Body::AppendResponse { index: Index(0), reject: None });
            }
            Body::PreVote(_) => self.send(message.from, Body::PreVoteResponse(self.answer(false))),
            Body::VoteResponse(_) if self.leader().is_none() => {
                self.vote_delay.back_off(message.term, self.config.election_ticks);
            }
            _ => {}
        }
    }

    fn answer(&self, grant: bool) -> VoteReply {
        if grant {
            return VoteReply::default();
        }
        let commit = self.log.commit();
        let commit_term = self.log.term(commit).unwrap_or_default();
        VoteReply { reject: true, commit, commit_term }
    }

    /// Answers a (pre-)vote request. Learners vote too: they may have been promoted and not know it yet (§5.2, §5.4.1).
    fn step_vote(&mut self, from: NodeId, term: Term, request: VoteRequest, pre: bool) {
        let free = self.vote == Some(from)
            || self.vote.is_none() && self.leader().is_none()
            || pre && term > self.term;
        // Planted: learner-refuses-vote.
        let mute = planted::is("learner-refuses-vote") && !self.membership.is_voter(self.config.id);
        // §5.4.1, planted: vote-for-shorter-log.
        let complete = planted::is("vote-for-shorter-log")
            || self.log.is_up_to_date(request.last_index, request.last_term);
        let grant = free && complete && !mute;
        // A grant has the term of the request, which the sender of a pre-vote has not entered yet. A refusal has this
        // member's own term, so that the sender catches up.
        let term = if grant { term } else { self.term };
        if pre {
            // The vote that is being written may still decide the current election, which a new one would abort.
            if grant && self.is_writing_vote() {
                return;
            }
            let body = Body::PreVoteResponse(self.answer(grant));
            self.out.messages.push(Message { to: from, from: self.config.id, term, body });
            return;
        }
        if grant {
            self.vote = Some(from);
            self.election_elapsed = 0;
        }
        self.promise(from, Body::VoteResponse(self.answer(grant)));
    }

    /// True while this member's term or vote is not durable.
    pub(crate) fn is_writing_vote(&self) -> bool {
        let durable = self.log.durable();
        // Planted: hasty-elections.
        (durable.term, durable.vote) != (self.term, self.vote) && !planted::is("hasty-elections")
    }

    /// Appends proposals to the log, or forwards them to the leader. [`Ready::dropped`] names those for which neither
    /// is possible. A proposal has taken effect when it is applied, and not before.
    pub fn propose(&mut self, proposals: Vec<Proposal>) {
        self.dirty = true;
        match &mut self.role {
            Role::Leader(leader) => {
                leader.last_proposer = self.config.id;
                for Proposal { id, kind, data, only_in } in proposals {
                    let result = match only_in.is_none_or(|term| term == self.term) {
                        true => self.append(kind, data),
                        false => Err(DropReason::OtherTerm),
                    };
                    if let Err(reason) = result {
                        self.out.dropped.push((id, reason));
                    }
                }
            }
            Role::Follower(Follower { leader: Some(leader), .. }) => {
                let leader = *leader;
                let (free, bound) = proposals.into_iter().partition(|p| p.only_in.is_none() && self.forwards);
                self.send_to_leader(leader, free);
                self.drop_proposals(bound, DropReason::OtherTerm);
            }
            _ => self.drop_proposals(proposals, DropReason::NoLeader),
        }
    }

    /// Tells whether this member forwards proposals to the leader, which it does at first. If not, it drops them with
    /// [`DropReason::OtherTerm`] while it follows, and the caller may send them to the member that [`Raft::leader`] names.
    pub fn forward_proposals(&mut self, forward: bool) {
        self.forwards = forward;
    }

    fn drop_proposals(&mut self, proposals: Vec<Proposal>, reason: DropReason) {
        self.out.dropped.extend(proposals.into_iter().map(|proposal| (proposal.id, reason)));
    }

    /// True if a proposal made now would enter a log: this member's, or, as far as it knows, the leader's.
    pub fn takes_proposals(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => leader.transfer.is_none() && self.membership.is_voter(self.config.id),
            Role::Follower(follower) => follower.leader.is_some(),
            Role::Candidate(_) => false,
        }
    }

    /// True if a configuration change would enter the log too. A leader accepts none while another one is not applied.
    pub fn takes_conf_changes(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => leader.pending_conf <= self.log.applied(),
            _ => true,
        }
    }

    /// Asks for a read index: once the state machine has applied the log up to there, reads are linearizable.
    pub fn read_index(&mut self, id: ReadId) {
        self.dirty = true;
        let taken = match &mut self.role {
            Role::Leader(leader) => leader.ask(crate::read::Asker::Own(id)).is_ok(),
            Role::Follower(Follower { leader: Some(_), .. }) => self.forward_read(id),
            _ => false,
        };
        if !taken {
            self.out.reads.push(ReadOutcome::Dropped { id });
        }
    }

    /// Campaigns without waiting for an election timeout: at once, or as soon as all committed configuration changes
    /// are applied.
    pub fn campaign(&mut self) {
        let round = if self.config.pre_vote { Round::Pre } else { Round::real() };
        self.try_campaign(round, u64::MAX);
    }

    /// Transfers the leadership to `to`. A follower asks the leader to do so.
    pub fn transfer_leader(&mut self, to: NodeId) {
        self.dirty = true;
        match &self.role {
            Role::Leader(_) => self.start_transfer(to),
            Role::Follower(Follower { leader: Some(leader), .. }) => {
                // In raftpb the sender of this message is the member that is to lead.
                let (leader, term) = (*leader, self.term);
                let message = Message { to: leader, from: to, term, body: Body::TransferLeader };
                self.out.messages.push(message);
            }
            _ => {}
        }
    }

    /// Tells that all writes up to and including `id` are durable: votes and acknowledgements that depend on them are
    /// in the next [`Ready::messages`].
    ///
    /// # Panics
    /// If there was no such write.
    pub fn persisted(&mut self, id: PersistId) {
        if !self.log.written(id) {
            return;
        }
        self.dirty = true;
        if let Some(witness) = &mut self.witness {
            witness.persisted(id, &self.log);
        }
        while self.held.front().is_some_and(|(write, _)| *write <= id) {
            self.out.messages.extend(self.held.pop_front().map(|(_, message)| message));
        }
        match self.role {
            Role::Leader(_) => self.advance_commit(),
            Role::Candidate(_) => self.count_own_vote(),
            Role::Follower(_) => {}
        }
    }

    /// Tells that messages to `id` seem to be lost.
    pub fn report_unreachable(&mut self, id: NodeId) {
        self.dirty = true;
        self.peer_unreachable(id);
    }

    /// Tells that the process of member `id` has ended. If that member leads, the voters that are left campaign without
    /// waiting for an election timeout, preferred leaders first, then by id, two ticks apart, so that votes do not split. This
    /// is a hint: if it is wrong, the leader's next message is accepted as always, and members that still hear the
    /// leader do not vote.
    pub fn leader_gone(&mut self, id: NodeId) {
        let Role::Follower(Follower { leader: Some(leader), .. }) = &self.role else { return };
        if *leader != id {
            return;
        }
        self.forget_leader();
        self.schedule_campaign(id);
    }

    /// Takes the entries that [`Ready::log_reads`] asked for: those after `after`, whose term is `after_term`. None if
    /// the log on disk no longer has them: then the member gets a snapshot.
    ///
    /// # Panics
    /// If the entries do not follow `after` one by one.
    pub fn provide_log(&mut self, to: NodeId, after: Index, after_term: Term, entries: Vec<Entry>) {
        self.dirty = true;
        self.send_log(to, (after, after_term), entries);
    }

    /// Takes the snapshot for `to` that [`Ready::snapshots_wanted`] asked for. It must be one of this member's state
    /// machine, as [`Raft::snapshot`] makes it.
    ///
    /// # Panics
    /// If its index is not committed, or has another term in this member's log.
    pub fn provide_snapshot(&mut self, to: NodeId, snapshot: Snapshot) {
        self.dirty = true;
        self.send_snapshot(to, snapshot);
    }

    /// Tells whether the snapshot for `id` arrived, or could not be made or sent.
    pub fn report_snapshot(&mut self, id: NodeId, arrived: bool) {
        self.dirty = true;
        self.peer_snapshot(id, arrived);
    }

    /// Tells that this process has not run for an election timeout or more. Its knowledge of the leader is out of date,
    /// and the ticks that it missed mean nothing.
    pub fn stalled(&mut self) {
        self.dirty = true;
        self.election_elapsed = 0;
        let own_vote = |id| Some(id == self.config.id);
        let alone = verdict_jointly(self.membership.sides(), own_vote) == Verdict::Won;
        if matches!(self.role, Role::Leader(_)) && !alone {
            self.become_follower(self.term, None);
        }
    }

    /// Returns what is to be done now. Call it until it returns nothing; that costs little.
    pub fn ready(&mut self) -> Option<Ready> {
        if !self.dirty {
            return None;
        }
        self.dirty = false;
        self.lead();
        let must_write_commit = std::mem::take(&mut self.write_commit);
        self.out.persist = self.log.write(self.hard_state(), must_write_commit);
        self.out.install = self.log.take_install();
        let limits = &self.config.limits;
        self.out.committed = self.log.take_committed(limits.apply_bytes, limits.applying_bytes);
        self.dirty = self.log.has_committed(limits.applying_bytes);
        let soft_state = SoftState { leader: self.leader(), role: self.role.kind(), term: self.term };
        if soft_state != self.soft_state {
            self.soft_state = soft_state;
            self.out.soft_state = Some(soft_state);
        }
        self.hold_promises();
        self.check();
        let ready = std::mem::take(&mut self.out);
        if let Some(witness) = &mut self.witness {
            witness.sent(ready.messages.len());
        }
        (!ready.is_empty()).then_some(ready)
    }

    /// The leader of this term, if known.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Leader(_) => Some(self.config.id),
            Role::Follower(follower) => follower.leader,
            Role::Candidate(_) => None,
        }
    }

    /// Term, vote and commit index, durable or not.
    pub fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.log.commit() }
    }

    /// The configuration in force here.
    pub fn conf_state(&self) -> &ConfState {
        &self.membership
    }

    pub(crate) fn message(&self, to: NodeId, body: Body) -> Message {
        debug_assert_ne!(to, self.config.id, "{}", body.name());
        Message { to, from: self.config.id, term: self.term, body }
    }

    /// Sends a message that may leave at once.
    pub(crate) fn send(&mut self, to: NodeId, body: Body) {
        let message = self.message(to, body);
        self.out.messages.push(message);
    }

    /// Sends a message that leaves once all writes so far are durable.
    pub(crate) fn promise(&mut self, to: NodeId, body: Body) {
        let message = self.message(to, body);
        self.promises.push(message);
    }

    /// Keeps new promises until the writes under way are durable. No message waits for a write that needs no sync, since
    /// that may not be durable for long.
    fn hold_promises(&mut self) {
        let promises = std::mem::take(&mut self.promises);
        // Planted: ack-before-durable, vote-request-before-durable.
        let leaves_early = |message: &Message| {
            planted::is("ack-before-durable")
                || planted::is("vote-request-before-durable") && matches!(message.body, Body::Vote(_))
        };
        for message in promises {
            match self.log.last_synced_write().filter(|_| !leaves_early(&message)) {
                Some(write) => self.held.push_back((write, message)),
                None => self.out.messages.push(message),
            }
        }
    }

    pub(crate) fn draw_election_timeout(&mut self) {
        self.election_timeout = self.config.election_ticks + self.rng.below(self.config.election_ticks);
    }

    /// Checks the invariants of all roles.
    fn check(&self) {
        self.log.check();
        assert!(
            self.term >= self.log.last_term(),
            "term {} is below the log's {}",
            self.term,
            self.log.last_term()
        );
        if let Role::Leader(leader) = &self.role {
            assert_eq!(self.vote, Some(self.config.id), "a leader has voted for itself");
            for (id, progress) in &leader.progress {
                progress.check(*id, self.log.last());
            }
        }
    }
}

impl Ready {
    fn is_empty(&self) -> bool {
        self.persist.is_none()
            && self.messages.is_empty()
            && self.install.is_none()
            && self.committed.is_empty()
            && self.reads.is_empty()
            && self.dropped.is_empty()
            && self.log_reads.is_empty()
            && self.snapshots_wanted.is_empty()
            && self.refused.is_empty()
            && self.soft_state.is_none()
    }
}
