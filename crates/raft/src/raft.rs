//! A member, and the calls by which a program drives it.

use crate::config::Config;
use crate::error::{Error, check_config, check_log};
use crate::log::{CatchUp, Log};
use crate::membership::MembershipError;
use crate::message::{Body, Message};
use crate::planted;
use crate::quorum::{Verdict, verdict_jointly};
use crate::ready::{DropReason, Proposal, ReadOutcome, Ready, SoftState};
use crate::refusal::Refusal;
use crate::rng::Rng;
use crate::role::{Follower, Role};
use crate::state::State;
use crate::timing::{Offers, VoteDelay};
use crate::types::{ConfState, Entry, HardState, Index, NodeId, PersistId, ReadId, Restored, Snapshot, Term};
use std::collections::{BTreeMap, VecDeque};

/// A member of the cluster. The crate's description shows how to drive it.
#[derive(Debug)]
pub struct Raft {
    pub(crate) role: Role,
    pub(crate) state: State,
}

impl Raft {
    /// A member with the state that it had when it stopped. It starts as a follower that knows no leader.
    ///
    /// This is for state machines that know by themselves what they have applied: see
    /// [`crate::Stored::restore_at`]. For all others [`Raft::start`] is simpler.
    ///
    /// All of `restored` must be on the disk already, also the first entries of a new cluster, which
    /// [`crate::bootstrap`] returns: no [`Persist`](crate::Persist) will have them.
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
        // A member that has applied entries and knows no voters would never take part in an election. The
        // first entries of every log name voters, so this configuration is wrong.
        if applied > Index(0) && !config.static_bootstrap && snapshot.conf_state.voters.is_empty() {
            return Err(Error::Membership(MembershipError::NoVoters));
        }
        // Entries that are applied were committed, whether or not that was written down in time.
        hard_state.commit = hard_state.commit.max(applied);
        if hard_state.commit > last {
            return Err(Error::LogTooShort { last, needed: hard_state.commit });
        }
        // A write contains its entries before its hard state, so a torn write may leave entries of a term
        // that is not written down. This member has promised nothing in that term: the term is written before
        // the first promise leaves.
        if hard_state.term < last_term {
            hard_state = HardState { term: last_term, vote: None, ..hard_state };
        }
        let membership = snapshot.conf_state.normalized()?;
        let mut rng = Rng::new(config.seed ^ config.id.0.rotate_left(32));
        // The incarnation is a random number that distinguishes this process's forwarded reads from those of
        // the previous process. The state on disk is mixed in, so that it usually differs even if the seed is
        // the same.
        let stored_numbers = [hard_state.term.0, hard_state.commit.0, last.0, last_term.0, applied.0];
        let incarnation = stored_numbers.iter().fold(rng.next(), |sum, number| Rng::new(sum ^ number).next());
        // How much of the log stays in memory for followers that are behind.
        let keep = CatchUp { entries: config.limits.catch_up_entries, bytes: config.limits.catch_up_bytes };
        let term = hard_state.term;
        let begin = (snapshot.index, snapshot.term);
        let log = Log::new(begin, entries, durable, hard_state.commit, applied, keep);
        let mut state = State {
            rng,
            term,
            // Planted: forget-vote.
            vote: hard_state.vote.filter(|_| !planted::is("forget-vote")),
            log,
            membership,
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
            shortcuts: false,
            read_ticks: config.election_ticks,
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
        state.draw_election_timeout();
        Ok(Raft { role: Role::Follower(Follower::default()), state })
    }

    /// Reports that a tick of time has passed.
    pub fn tick(&mut self) {
        if self.state.log.writes.durable().commit < self.state.log.commit() {
            self.state.write_commit = true;
            self.state.dirty = true;
        }
        // A campaign that waits for a configuration change to be applied is abandoned after a while.
        if let Some(deferred) = &mut self.state.deferred {
            deferred.ticks = deferred.ticks.saturating_sub(1);
            if deferred.ticks == 0 {
                self.state.deferred = None;
            }
        }
        self.role.tick_recovery(&mut self.state);
        // Ages the backoff between this member's attempts to transfer its leadership.
        self.state.offers.tick(self.state.config.election_ticks);
        let Role::Leader(leader) = &mut self.role else { return self.role.tick_election(&mut self.state) };
        if !leader.tick(&mut self.state) {
            self.role.step_down(&mut self.state);
        }
    }

    /// Handles a message of another member. Messages that have no meaning here are ignored. Messages that no
    /// correct member sends are dropped, and named in [`Ready::refused`].
    ///
    /// Messages may be lost and delayed, and overtake each other. They may also arrive twice, with one
    /// exception: a proposal that a follower forwards ([`Body::Propose`]) is appended as often as it arrives.
    /// So do one of three things: never send a message twice, turn off the forwarding of proposals
    /// ([`Raft::forward_proposals`]), or give each command a number by which the state machine recognises a
    /// duplicate.
    ///
    /// If a leader contradicts what is committed here, it belongs to another cluster, or its voters have lost
    /// entries. This member does not follow it ([`Raft::disputed_leader`]). If a quorum follows that leader,
    /// this member takes no further part, and [`Raft::recovery`] returns [`crate::Recovery::Diverged`].
    pub fn step(&mut self, message: Message) {
        if message.to != self.state.config.id || message.from == NodeId(0) {
            return;
        }
        if let Body::Propose { entries } = message.body {
            return self.role.step_proposals(&mut self.state, message.from, entries);
        }
        if let Body::ReadIndex { context } = message.body {
            return self.role.step_read_index(&mut self.state, message.from, context);
        }
        // In a transfer request, `from` names the member that is to lead, which may be this one.
        let is_transfer_request = message.body == Body::TransferLeader;
        if message.term == Term(0) || message.from == self.state.config.id && !is_transfer_request {
            return;
        }
        self.state.dirty = true;
        // Messages of a leader whose log conflicts with committed entries are handled separately.
        if self.role.step_disputed(&mut self.state, &message) {
            return;
        }
        if let Some(refusal) = self.role.refusal(&self.state, &message) {
            self.state.out.refused.push((message.from, refusal));
            if refusal == Refusal::LostEntries {
                self.begin_recovery();
                self.role.step_recovering(&mut self.state, &message);
            }
            return;
        }
        if self.state.conflicts_with_committed(&message) {
            // Only a leader that is a member is disputed, since a dispute can stop this member for good.
            match self.state.membership.contains(message.from) {
                true => self.role.dispute(&mut self.state, message.from, message.term),
                false => self.state.out.refused.push((message.from, Refusal::UnknownSender)),
            }
            return;
        }
        if self.role.step_recovering(&mut self.state, &message) {
            return;
        }
        if let Body::VoteResponse(reply) | Body::PreVoteResponse(reply) = &message.body
            && !matches!(self.role, Role::Leader(_))
            && self.state.log.matches(reply.commit, reply.commit_term)
        {
            // A response that rejects a vote carries the voter's commit index. That index is valid in any
            // term, and this member may need it to win an election. A leader ignores the index, because a
            // leader commits only by counting acknowledgements.
            self.state.log.commit_to(reply.commit);
        }
        if message.term > self.state.term && !self.role.enter_term(&mut self.state, &message) {
            return;
        }
        if message.term < self.state.term {
            return self.role.respond_to_older_term(&mut self.state, &message);
        }
        match (message.body, &mut self.role) {
            (Body::Vote(request), _) => {
                self.role.step_vote(&mut self.state, message.from, message.term, request, false)
            }
            (Body::PreVote(request), _) => {
                self.role.step_vote(&mut self.state, message.from, message.term, request, true)
            }
            // A follower forwards the transfer requests of its own caller, and not those of other members:
            // two members that each believe the other to lead would forward them forever.
            (Body::TransferLeader, Role::Leader(leader)) => {
                leader.start_transfer(&mut self.state, message.from)
            }
            (Body::TransferLeader, _) => {}
            (Body::PreVoteResponse(reply), Role::Candidate(_)) => {
                self.role.step_vote_response(&mut self.state, message.from, message.term, reply.reject, true);
            }
            (body, Role::Candidate(_)) => {
                self.role.step_candidate(&mut self.state, message.from, message.term, body)
            }
            (body, Role::Follower(_)) => self.role.step_follower(&mut self.state, message.from, body),
            (body, Role::Leader(leader)) => leader.step(&mut self.state, message.from, body),
        }
    }

    /// Appends proposals to the log, or forwards them to the leader. [`Ready::dropped`] names those for which
    /// neither is possible. A proposal has taken effect when it is applied, and not before.
    pub fn propose(&mut self, proposals: Vec<Proposal>) {
        self.state.dirty = true;
        match &mut self.role {
            Role::Leader(leader) => {
                leader.last_proposer = self.state.config.id;
                for Proposal { id, kind, data, only_in } in proposals {
                    let result = match only_in.is_none_or(|term| term == self.state.term) {
                        true => leader.append(&mut self.state, kind, data),
                        false => Err(DropReason::OtherTerm),
                    };
                    if let Err(reason) = result {
                        self.state.out.dropped.push((id, reason));
                    }
                }
            }
            Role::Follower(Follower { leader: Some(leader), .. }) => {
                let leader = *leader;
                // A proposal that is bound to a term is never forwarded, and none is if forwarding is off.
                let (forwardable, local_only) =
                    proposals.into_iter().partition(|p| p.only_in.is_none() && self.state.forwards);
                self.state.send_to_leader(leader, forwardable);
                self.state.drop_proposals(local_only, DropReason::OtherTerm);
            }
            _ => self.state.drop_proposals(proposals, DropReason::NoLeader),
        }
    }

    /// Sets whether this member forwards proposals to the leader, which is the default. If not, it drops them
    /// with [`DropReason::OtherTerm`] while it follows, and the caller may send them to the member that
    /// [`Raft::leader`] names.
    pub fn forward_proposals(&mut self, forward: bool) {
        self.state.forwards = forward;
    }

    /// True if a proposal made now would enter a log: this member's, or, as far as it knows, the leader's.
    pub fn takes_proposals(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => {
                leader.transfer.is_none() && self.state.membership.is_voter(self.state.config.id)
            }
            Role::Follower(follower) => follower.leader.is_some(),
            Role::Candidate(_) => false,
        }
    }

    /// True if a configuration change would enter the log too. A leader accepts no configuration change until
    /// it has applied the previous one.
    pub fn takes_conf_changes(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => leader.pending_conf <= self.state.log.applied(),
            _ => true,
        }
    }

    /// Asks for a read index: once the state machine has applied the log up to there, reads are linearizable.
    pub fn read_index(&mut self, id: ReadId) {
        self.state.dirty = true;
        let taken = match &mut self.role {
            Role::Leader(leader) => leader.reads.add(crate::read::Requester::Own(id)).is_ok(),
            Role::Follower(follower) => follower.forward_read(&mut self.state, id),
            _ => false,
        };
        if !taken {
            self.state.out.reads.push(ReadOutcome::Dropped { id });
        }
    }

    /// Sets for how many ticks a follower waits for the leader's response to a read. The default is an
    /// election timeout. A caller that retries reads by itself should pass its clients' timeout, so that a
    /// slow response still counts.
    pub fn set_read_timeout(&mut self, ticks: u64) {
        self.state.read_ticks = ticks;
    }

    /// Campaigns without waiting for an election timeout: at once, or as soon as all committed configuration
    /// changes are applied.
    pub fn campaign(&mut self) {
        let round = self.state.first_round();
        self.role.try_campaign(&mut self.state, round, u64::MAX);
    }

    /// Transfers the leadership to `to`. A follower asks the leader to do so.
    pub fn transfer_leader(&mut self, to: NodeId) {
        self.state.dirty = true;
        match &mut self.role {
            Role::Leader(leader) => leader.start_transfer(&mut self.state, to),
            Role::Follower(Follower { leader: Some(leader), .. }) => {
                // In raftpb the sender of this message is the member that is to lead.
                let leader = *leader;
                let term = self.state.term;
                let message = Message { to: leader, from: to, term, body: Body::TransferLeader };
                self.state.out.messages.push(message);
            }
            _ => {}
        }
    }

    /// Reports that all writes up to and including `id` are durable: votes and acknowledgements that depend
    /// on them are in the next [`Ready::messages`].
    ///
    /// # Panics
    /// If there was no such write.
    pub fn persisted(&mut self, id: PersistId) {
        if !self.state.log.written(id) {
            return;
        }
        self.state.dirty = true;
        // The witness is the observer of the simulator in `crate::testing`.
        if let Some(witness) = &mut self.state.witness {
            witness.persisted(id, &self.state.log);
        }
        // Releases the votes and acknowledgements that have waited for these writes.
        while self.state.held.front().is_some_and(|(write, _)| *write <= id) {
            self.state.out.messages.extend(self.state.held.pop_front().map(|(_, message)| message));
        }
        match &mut self.role {
            Role::Leader(leader) => leader.advance_commit(&mut self.state),
            Role::Candidate(_) => self.role.count_own_vote(&mut self.state),
            Role::Follower(follower) => follower.commit_announced(&mut self.state),
        }
    }

    /// Reports that messages to `id` seem to be lost.
    pub fn report_unreachable(&mut self, id: NodeId) {
        self.state.dirty = true;
        if let Role::Leader(leader) = &mut self.role {
            leader.peer_unreachable(id);
        }
    }

    /// Reports that the process of member `id` has exited. If that member leads, the remaining voters
    /// campaign without waiting for an election timeout: preferred leaders first, then by ID, two ticks
    /// apart, so that votes do not split. This is a hint: if it is wrong, the leader's next message is
    /// accepted as always, and members that still have contact to the leader do not vote.
    pub fn leader_gone(&mut self, id: NodeId) {
        let Role::Follower(Follower { leader: Some(leader), .. }) = &self.role else { return };
        if *leader != id {
            return;
        }
        self.role.forget_leader(&mut self.state);
        self.role.schedule_campaign(&mut self.state, id);
    }

    /// Provides the entries that [`Ready::log_reads`] requested: those after `after`, whose term is
    /// `after_term`. Pass no entries if the log on disk no longer has them: then the member gets a snapshot.
    ///
    /// # Panics
    /// If the entries do not follow `after` one by one.
    pub fn provide_log(&mut self, to: NodeId, after: Index, after_term: Term, entries: Vec<Entry>) {
        self.state.dirty = true;
        if let Role::Leader(leader) = &mut self.role {
            leader.send_log(&mut self.state, to, (after, after_term), entries);
        }
    }

    /// Provides the snapshot for `to` that [`Ready::snapshots_wanted`] requested. It must be one of this
    /// member's state machine, as [`Raft::snapshot`] makes it.
    ///
    /// # Panics
    /// If its index is not committed, or has another term in this member's log.
    pub fn provide_snapshot(&mut self, to: NodeId, snapshot: Snapshot) {
        self.state.dirty = true;
        let index = snapshot.meta.index;
        let commit = self.state.log.commit();
        // The state machine may be ahead of the applied index that it has reported, but not of the commit
        // index.
        assert!(index <= commit, "a snapshot at {index}, but only {commit} is committed");
        if let Role::Leader(leader) = &mut self.role {
            leader.send_snapshot(&mut self.state, to, snapshot);
        }
    }

    /// Reports whether the snapshot for `id` arrived, or could not be made or sent.
    pub fn report_snapshot(&mut self, id: NodeId, arrived: bool) {
        self.state.dirty = true;
        if let Role::Leader(leader) = &mut self.role {
            leader.peer_snapshot(id, arrived);
        }
    }

    /// Reports that this process has not run for an election timeout or more. Its knowledge of the leader is
    /// out of date, and the ticks that it missed mean nothing.
    pub fn stalled(&mut self) {
        self.state.dirty = true;
        self.state.election_elapsed = 0;
        let own_vote = |id| Some(id == self.state.config.id);
        let alone = verdict_jointly(self.state.membership.sides(), own_vote) == Verdict::Won;
        if matches!(self.role, Role::Leader(_)) && !alone {
            self.role.step_down(&mut self.state);
        }
    }

    /// Returns what is to be done now. Call it until it returns nothing; that costs little.
    pub fn ready(&mut self) -> Option<Ready> {
        if !self.state.dirty {
            return None;
        }
        self.state.dirty = false;
        // If this member leads, `lead` starts and ends read rounds, and sends each member what is new.
        self.role.lead(&mut self.state);
        if let Role::Follower(follower) = &mut self.role {
            follower.release_reads(&mut self.state);
        }
        let hard_state = self.hard_state();
        let must_write_commit = std::mem::take(&mut self.state.write_commit);
        self.state.out.persist = self.state.log.write(hard_state, must_write_commit);
        self.state.out.install = self.state.log.take_install();
        let limits = &self.state.config.limits;
        self.state.out.committed = self.state.log.take_committed(limits.apply_bytes, limits.applying_bytes);
        self.state.dirty = self.state.log.has_committed(limits.applying_bytes);
        let soft_state = SoftState { leader: self.leader(), role: self.role.kind(), term: self.state.term };
        if soft_state != self.state.soft_state {
            self.state.soft_state = soft_state;
            self.state.out.soft_state = Some(soft_state);
        }
        self.state.hold_promises();
        self.check();
        let ready = std::mem::take(&mut self.state.out);
        if let Some(witness) = &mut self.state.witness {
            witness.sent(ready.messages.len());
        }
        (!ready.is_empty()).then_some(ready)
    }

    /// The leader of this term, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.role.leader(&self.state)
    }

    /// Term, vote and commit index, durable or not.
    pub fn hard_state(&self) -> HardState {
        HardState { term: self.state.term, vote: self.state.vote, commit: self.state.log.commit() }
    }

    /// The index that [`Raft::read_index`] would return at once, because this member leads as the only voter.
    /// A caller that has applied the log up to that index can read without a read round. Call this again
    /// before handling each [`Ready`], since a `Ready` may reveal a later commit.
    pub fn local_read_index(&self) -> Option<Index> {
        let State { membership, config, log, term, .. } = &self.state;
        let leads_alone = matches!(self.role, Role::Leader(_))
            && membership.voters == [config.id]
            && !membership.is_joint();
        (leads_alone && log.matches(log.commit(), *term)).then(|| log.commit())
    }

    /// The configuration in force here.
    pub fn conf_state(&self) -> &ConfState {
        &self.state.membership
    }

    /// Checks the invariants of all roles.
    fn check(&self) {
        self.state.log.check();
        assert!(
            self.state.term >= self.state.log.last_term(),
            "term {} is below the log's {}",
            self.state.term,
            self.state.log.last_term()
        );
        if let Role::Leader(leader) = &self.role {
            assert_eq!(self.state.vote, Some(self.state.config.id), "a leader has voted for itself");
            assert!(
                !self.state.log.has_overlapping_conf_changes(self.state.term),
                "a configuration change was appended before the previous one was applied"
            );
            for (id, progress) in &leader.progress {
                progress.check(*id, self.state.log.last());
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
