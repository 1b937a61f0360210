//! The leader: appends, commits, confirms reads, changes the configuration, transfers its leadership.

use super::Role;
use super::transfer::Transfer;
use crate::codec::ReadContext;
use crate::membership::{ConfChangeV2, MembershipError};
use crate::message::{Body, Context};
use crate::planted;
use crate::progress::Progress;
use crate::quorum::{Verdict, majority, reached_jointly, verdict_jointly};
use crate::raft::Raft;
use crate::read::{ReadQueue, Requester};
use crate::ready::{DropReason, ReadOutcome};
use crate::state::State;
use crate::timing::{Latency, VoteDelay};
use crate::types::{ConfState, Entry, EntryKind, Index, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Leader {
    /// All other members that receive the log. The leader's own progress is in its log: only durable entries
    /// count.
    pub(crate) progress: BTreeMap<NodeId, Progress>,
    pub(crate) reads: ReadQueue,
    pub(crate) since_heartbeat: u64,
    /// Ticks since the last check that a quorum is active.
    since_check: u64,
    pub(crate) transfer: Option<Transfer>,
    /// No configuration change is appended before this index is applied. A new leader does not know whether
    /// its log contains a pending change, so this starts as the index of its own first entry. Once that is
    /// applied, an entry of this term is committed, too.
    pub(crate) pending_conf: Index,
    /// Bytes of payload after the commit index.
    uncommitted: usize,
    /// Set while this member still leads although it is no longer a voter.
    retiring: Option<Retiring>,
    /// The member whose proposal was appended last.
    pub(crate) last_proposer: NodeId,
    /// The latency of this member's own disk.
    pub(crate) latency: Latency,
    /// The possible successors, best first: see [`Raft::rank_successors`].
    pub(crate) ranking: Vec<NodeId>,
}

/// A leader that has committed its own removal. It stays until a quorum of the members that are left knows
/// that the change is committed: before that they might need the vote of a member that must not vote any
/// more.
#[derive(Debug)]
struct Retiring {
    /// The change is committed at this index or before.
    index: Index,
    ticks: u64,
    /// The read round whose heartbeats carry the commit index.
    round: Option<u64>,
}

impl Raft {
    /// True if a quorum exists without `id`, so that the append to `id` may be delayed. The leader picks the
    /// members that it needs for a quorum: first the last proposer, which waits for its entry (unless that
    /// member lacks committed entries); then the voters with most of the log, which have the least to write.
    /// If one of them becomes slow, others soon have more of the log and replace it.
    pub fn can_defer_append(&self, id: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let [voters, outgoing] = self.state.membership.sides();
        // No append is delayed in a joint configuration, whose quorums need more members. Nor is one delayed
        // while the leader's own disk is behind, because the leader's copy then does not count towards the
        // quorum.
        let own_copy_counts =
            voters.contains(&self.state.config.id) && self.state.log.stable() >= self.state.log.commit();
        if !outgoing.is_empty() || !own_copy_counts {
            return false;
        }
        let merit = |id: NodeId| {
            let matched = leader.progress.get(&id).map_or(Index(0), |progress| progress.matched);
            let is_last_proposer = leader.last_proposer == id && matched >= self.state.log.commit();
            (voters.contains(&id), is_last_proposer, matched, std::cmp::Reverse(id))
        };
        let own = merit(id);
        let others = voters.iter().filter(|other| **other != self.state.config.id);
        others.filter(|other| merit(**other) > own).count() + 1 >= majority(voters.len())
    }
}

impl Role {
    pub(crate) fn become_leader(&mut self, state: &mut State) {
        let first = state.log.last().next();
        let others = state.membership.members().into_iter().filter(|id| *id != state.config.id);
        let leader = Leader {
            progress: others.map(|id| (id, Progress::new(first, false))).collect(),
            reads: ReadQueue::new(state.last_round, state.config.limits.reads),
            since_heartbeat: 0,
            since_check: 0,
            transfer: None,
            pending_conf: first,
            uncommitted: state.log.payload(state.log.commit(), state.log.last()),
            retiring: None,
            last_proposer: state.config.id,
            latency: Latency::default(),
            ranking: Vec::new(),
        };
        *self = Role::Leader(leader);
        state.vote_delay = VoteDelay::default();
        state.dirty = true;
        // Entries of earlier terms are committed only together with one of this term (§5.4.2), so the leader
        // appends one.
        state.append_empty();
    }

    /// Starts and ends read rounds, and sends each member what is new. Called once for each `ready`.
    pub(crate) fn lead(&mut self, state: &mut State) {
        let Role::Leader(leader) = self else { return };
        leader.advance_reads(state);
        leader.replicate(state);
        leader.announce(state);
        if leader.retire(state) {
            self.step_down(state);
        }
    }

    /// Handles a read of another member. Only a leader responds; otherwise the sender drops the read after
    /// its timeout.
    pub(crate) fn step_read_index(&mut self, state: &mut State, from: NodeId, context: Context) {
        state.dirty = true;
        let read = ReadContext::decode(&context);
        if let ReadContext::LogEndQuery { voters, request, .. } = read {
            return self.step_log_end_query(state, from, voters, request);
        }
        let Role::Leader(leader) = self else { return };
        if matches!(read, ReadContext::Recovery(_)) && leader.step_recovery_request(state, from, &context) {
            return;
        }
        if from == state.config.id {
            return;
        }
        if leader.is_confirmed_by(state, from, &read) {
            // The request carries the follower's confirmation of this term, which completes a quorum. It also
            // shows that the follower uses announcements now, even if it has ignored them before an upgrade
            // or during a recovery.
            leader.progress.entry(from).and_modify(|progress| progress.announced.is_ignored = false);
            state.send(from, Body::ReadIndexResponse { index: leader.read_index(state), context });
        } else {
            let _ = leader.reads.add(Requester::Other(from, context));
        }
    }

    /// Puts another configuration in force.
    pub(crate) fn switch_to(&mut self, state: &mut State, next: ConfState) {
        state.membership = next;
        let me = state.config.id;
        let first = state.log.last().next();
        match self {
            Role::Follower(_) => {}
            Role::Candidate(_) => {
                if !state.membership.is_voter(me) {
                    self.step_down(state);
                }
            }
            Role::Leader(leader) => {
                leader.progress.retain(|id, _| state.membership.contains(*id));
                for id in state.membership.members().into_iter().filter(|id| *id != me) {
                    // A new member starts as active, so that it has an election timeout to respond.
                    leader.progress.entry(id).or_insert_with(|| Progress::new(first, true));
                }
                let voters = &state.membership.voters;
                leader.transfer.take_if(|transfer| !voters.contains(&transfer.to));
                // A smaller quorum may already have entries that the larger one had not.
                leader.advance_commit(state);
                leader.retiring = match state.membership.is_voter(me) {
                    true => None,
                    // Planted: removed-leader-stays.
                    false if planted::is("removed-leader-stays") => None,
                    false => Some(Retiring { index: state.log.applied().next(), ticks: 0, round: None }),
                };
            }
        }
    }
}

impl Leader {
    /// Counts a tick. Returns false if no quorum has responded, so that this member must step down.
    pub(crate) fn tick(&mut self, state: &mut State) -> bool {
        self.since_heartbeat += 1;
        self.since_check += 1;
        let is_idle = state.log.stable().min(state.log.commit()) == state.log.last();
        self.latency.tick(state.log.stable(), state.log.last(), is_idle, state.config.election_ticks);
        for progress in self.progress.values_mut() {
            progress.silent = progress.silent.saturating_add(1);
            if progress.silent > state.config.election_ticks {
                // The time for which a member is down says nothing about its disk.
                progress.latency = Latency::default();
            }
            progress.latency.tick(progress.matched, state.log.last(), is_idle, state.config.election_ticks);
        }
        if let Some(retiring) = &mut self.retiring {
            retiring.ticks += 1;
            state.dirty = true;
        }
        if let Some(transfer) = &mut self.transfer {
            transfer.ticks_left = transfer.ticks_left.saturating_sub(1);
            // The successor has not taken over in time, so this member goes on leading.
            if transfer.ticks_left == 0 && !planted::is("transfer-without-end") {
                self.transfer = None;
                state.dirty = true;
                self.leave_joint(state);
            }
        }
        if self.since_check >= state.config.election_ticks {
            self.since_check = 0;
            // Transfers the leadership if a preferred member can take over.
            self.offer_leadership(state);
            // Planted: lead-without-quorum.
            let has_lost_quorum = state.config.check_quorum && !self.quorum_is_active(state);
            if has_lost_quorum && !planted::is("lead-without-quorum") {
                state.dirty = true;
                return false;
            }
        }
        // A member that declines the leadership tries to pass it on at every tick.
        if state.declines {
            self.offer_leadership(state);
        }
        self.tick_snapshots(state);
        if self.since_heartbeat >= state.config.heartbeat_ticks {
            state.dirty |= !self.progress.is_empty() || self.reads.len() > 0;
            self.since_heartbeat = 0;
            // Each follower may again be checked once for lost appends in the new heartbeat interval.
            self.progress.values_mut().for_each(|progress| progress.suspected = false);
            if let Some(transfer) = &mut self.transfer {
                transfer.sent_timeout_now = false;
            }
            self.broadcast_heartbeat(state);
        }
        true
    }

    /// True if a quorum has responded since the last call.
    fn quorum_is_active(&mut self, state: &State) -> bool {
        let me = state.config.id;
        let progress = &self.progress;
        let heard = |id| Some(id == me || progress.get(&id).is_some_and(|p| p.active));
        let verdict = match planted::is("one-follower-confirms") && progress.values().any(|p| p.active) {
            true => Verdict::Won,
            false => verdict_jointly(state.membership.sides(), heard),
        };
        for progress in self.progress.values_mut() {
            progress.active = false;
        }
        verdict == Verdict::Won
    }

    /// Appends one entry, or returns the reason why it cannot.
    pub(crate) fn append(
        &mut self,
        state: &mut State,
        kind: EntryKind,
        data: Arc<[u8]>,
    ) -> Result<(), DropReason> {
        if !state.membership.is_voter(state.config.id) {
            return Err(DropReason::NotMember);
        }
        if self.transfer.is_some() {
            return Err(DropReason::Transferring);
        }
        let index = state.log.last().next();
        if kind == EntryKind::Normal {
            // A proposal of any size is accepted if nothing else waits, and an empty one always.
            let exceeds_limit = self.uncommitted + data.len() > state.config.limits.uncommitted_bytes;
            if exceeds_limit && self.uncommitted > 0 && !data.is_empty() {
                return Err(DropReason::Backlog);
            }
        } else {
            // Planted: two-config-changes.
            if state.log.applied() < self.pending_conf && !planted::is("two-config-changes") {
                return Err(DropReason::ConfChangePending);
            }
            if ConfChangeV2::is_mistaken(kind, &data) {
                return Err(DropReason::ConfChangeInvalid);
            }
            let change = ConfChangeV2::decode(kind, &data).map_err(|_| DropReason::ConfChangeInvalid)?;
            // No other change is pending, so this change will be applied to the present configuration.
            let next = state.membership.changed(&change).map_err(|error| match error {
                MembershipError::AlreadyJoint => DropReason::ConfChangePending,
                _ => DropReason::ConfChangeInvalid,
            })?;
            let learners =
                |configuration: &ConfState| configuration.learners.len() + configuration.learners_next.len();
            if learners(&next) > learners(&state.membership).max(state.config.limits.learners) {
                return Err(DropReason::TooManyLearners);
            }
            self.pending_conf = index;
        }
        self.uncommitted += data.len();
        state.log.push(Entry { term: state.term, index, kind, data });
        Ok(())
    }

    /// Leaves a joint configuration with automatic leave, once the change that enters it is applied.
    pub(crate) fn leave_joint(&mut self, state: &mut State) {
        // Planted: joint-forever.
        let leaves = state.membership.auto_leave && !planted::is("joint-forever");
        if leaves {
            // During a transfer this fails. It is tried again with the next entry applied here, or by the
            // next leader when its first entry is applied.
            let _ = self.append(state, EntryKind::ConfChangeV2, Arc::new([]));
        }
    }

    /// Commits the entries that are durable on a quorum, if the last of them has this term. Entries of
    /// earlier terms are never committed by counting: a later leader might still overwrite them (§5.4.2).
    pub(crate) fn advance_commit(&mut self, state: &mut State) {
        // Planted: count-unsynced-self.
        let own = if planted::is("count-unsynced-self") { state.log.last() } else { state.log.stable() };
        let me = state.config.id;
        let progress = &self.progress;
        let matched = |id| match id == me {
            true => own.0,
            false => progress.get(&id).map_or(0, |p| p.matched.0),
        };
        let index = Index(reached_jointly(state.membership.sides(), matched));
        let before = state.log.commit();
        // Planted: commit-old-term.
        let own_term = state.log.matches(index, state.term) || planted::is("commit-old-term");
        if index > before && own_term {
            let freed = state.log.payload(before, index);
            assert!(
                freed <= self.uncommitted,
                "{freed} bytes are committed, but only {} were waiting",
                self.uncommitted
            );
            self.uncommitted -= freed;
            state.log.commit_to(index);
        }
    }

    fn advance_reads(&mut self, state: &mut State) {
        // Planted: read-before-first-commit.
        let has_committed_in_term =
            state.log.matches(state.log.commit(), state.term) || planted::is("read-before-first-commit");
        if self.reads.len() == 0 || !has_committed_in_term {
            return;
        }
        if self.reads.wants_round() {
            let index = self.read_index(state);
            // The assertion lets the planted bug `read-below-announced` pass, since
            // `cairn check linearizability` must find it by its stale reads.
            let covers = self.progress.values().all(|one| one.announced.index <= index)
                || planted::is("read-below-announced");
            assert!(covers, "the read index {index} is below what a follower may have committed");
            self.reads.start_round(index);
            self.broadcast_heartbeat(state);
        }
        self.confirm_reads(state);
    }

    fn confirm_reads(&mut self, state: &mut State) {
        let me = state.config.id;
        let newest = self.reads.newest();
        let progress = &self.progress;
        let echoed = |id| match id == me {
            true => newest,
            // Planted: read-without-round.
            false if planted::is("read-without-round") => newest,
            // Planted: one-follower-confirms. The bug shows only with more than three voters.
            false if planted::is("one-follower-confirms") => {
                progress.values().map(|p| p.round).max().unwrap_or(0)
            }
            false => progress.get(&id).map_or(0, |p| p.round),
        };
        let confirmed = reached_jointly(state.membership.sides(), echoed).min(newest);
        // The assertion is skipped for the planted bug `one-follower-confirms`, since
        // `cairn check linearizability` must find that bug by its stale reads.
        if self.reads.is_waiting_for(confirmed) && !planted::is("one-follower-confirms") {
            let has_echoed =
                |id| Some(id == me || progress.get(&id).is_some_and(|one| one.round >= confirmed));
            let verdict = verdict_jointly(state.membership.sides(), has_echoed);
            assert!(verdict == Verdict::Won, "no quorum has responded to the confirmed round {confirmed}");
        }
        let reads = &mut state.out.reads;
        let messages = &mut state.out.messages;
        let term = state.term;
        let commit = state.log.commit();
        assert!(
            state.log.matches(commit, term),
            "reads are confirmed at entry {commit}, from before term {term}"
        );
        // True if no follower can have committed beyond `commit` by itself when the round began.
        let none_was_ahead = |round| progress.values().all(|one| one.announced.before(round) <= commit);
        self.reads.confirm(confirmed, commit, none_was_ahead, |requester, index| match requester {
            Requester::Own(id) => reads.push(ReadOutcome::Ready { id, index }),
            Requester::Other(to, context) => {
                let body = Body::ReadIndexResponse { index, context };
                messages.push(crate::Message { to, from: me, term, body });
            }
        });
    }

    /// Makes a removed leader tell its successor to campaign, once a quorum knows that the removal is
    /// committed or an election timeout has passed. Returns true if this member must then step down.
    fn retire(&mut self, state: &mut State) -> bool {
        let read_index = self.read_index(state);
        let Some(Retiring { index, ticks, round }) = &mut self.retiring else { return false };
        let progress = &self.progress;
        let sides = state.membership.sides();
        match *round {
            // A heartbeat carries the commit index only as far as the receiver has the log. So the round
            // starts once a quorum has the removal.
            None => {
                let matched = |id| progress.get(&id).map_or(0, |p| p.matched.0);
                let has_committed_in_term = state.log.matches(state.log.commit(), state.term);
                if has_committed_in_term && reached_jointly(sides, matched) >= index.0 {
                    *round = Some(self.reads.start_round(read_index));
                    self.broadcast_heartbeat(state);
                }
            }
            Some(sent) => {
                let echoed = |id| progress.get(&id).map_or(0, |p| p.round);
                if reached_jointly(sides, echoed) >= sent {
                    // A quorum knows of the commit, so the wait ends now.
                    *ticks = state.config.election_ticks;
                }
            }
        }
        let is_over = self.retiring.as_ref().is_some_and(|r| r.ticks >= state.config.election_ticks);
        if is_over && let Some(successor) = self.best_successor(state, |_, _| true) {
            state.send(successor, Body::TimeoutNow);
        }
        is_over
    }
}

impl State {
    /// Appends an empty entry, which no limit refuses.
    pub(crate) fn append_empty(&mut self) {
        let term = self.term;
        let index = self.log.last().next();
        self.log.push(Entry { term, index, kind: EntryKind::Normal, data: Arc::new([]) });
    }
}
