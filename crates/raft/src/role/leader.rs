//! The leader: appends, commits, answers reads, changes the configuration, transfers its leadership.

use super::Role;
use super::transfer::Transfer;
use crate::membership::{ConfChangeV2, MembershipError};
use crate::message::{Body, Context};
use crate::planted;
use crate::progress::Progress;
use crate::quorum::{Verdict, majority, reached_jointly, verdict_jointly};
use crate::raft::Raft;
use crate::read::{Asker, ReadQueue};
use crate::ready::{DropReason, ReadOutcome};
use crate::recovery::is_recovery_request;
use crate::timing::{Latency, VoteDelay};
use crate::types::{ConfState, Entry, EntryKind, Index, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Leader {
    /// All other members that receive the log. The leader's own progress is in its log: only durable entries count.
    pub(crate) progress: BTreeMap<NodeId, Progress>,
    pub(crate) reads: ReadQueue,
    pub(crate) since_heartbeat: u64,
    since_check: u64,
    pub(crate) transfer: Option<Transfer>,
    /// No configuration change is appended before this index is applied. A new leader does not know whether its log
    /// contains one, so this is its own first entry at the beginning; once that is applied, an entry of this term is
    /// committed, too.
    pub(crate) pending_conf: Index,
    /// Bytes of payload after the commit index.
    uncommitted: usize,
    /// Set while a leader that has lost its vote still leads.
    retiring: Option<Retiring>,
    /// The member whose proposal was appended last.
    pub(crate) last_proposer: NodeId,
    /// The latency of this member's own disk.
    pub(crate) latency: Latency,
}

/// A leader that has committed its own removal. It stays until a quorum of the members that are left knows that the
/// change is committed: before that they might need the vote of a member that must not vote any more.
#[derive(Debug)]
struct Retiring {
    /// The change is committed at this index or before.
    index: Index,
    ticks: u64,
    /// The read round whose heartbeats carry the commit index.
    round: Option<u64>,
}

impl Leader {
    pub(crate) fn ask(&mut self, asker: Asker) -> Result<(), Asker> {
        self.reads.ask(asker)
    }
}

impl Raft {
    pub(crate) fn become_leader(&mut self) {
        let first = self.log.last().next();
        let others = self.membership.members().into_iter().filter(|id| *id != self.config.id);
        let leader = Leader {
            progress: others.map(|id| (id, Progress::new(first, false))).collect(),
            reads: ReadQueue::new(self.last_round, self.config.limits.reads),
            since_heartbeat: 0,
            since_check: 0,
            transfer: None,
            pending_conf: first,
            uncommitted: self.log.payload(self.log.commit(), self.log.last()),
            retiring: None,
            last_proposer: self.config.id,
            latency: Latency::default(),
        };
        self.role = Role::Leader(leader);
        self.vote_delay = VoteDelay::default();
        self.dirty = true;
        // Entries of earlier terms are committed only together with one of this term (§5.4.2), so the leader appends
        // one.
        self.append_empty();
    }

    pub(crate) fn tick_leader(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.since_heartbeat += 1;
        leader.since_check += 1;
        let is_idle = self.log.stable().min(self.log.commit()) == self.log.last();
        leader.latency.tick(self.log.stable(), self.log.last(), is_idle, self.config.election_ticks);
        for progress in leader.progress.values_mut() {
            progress.silent = progress.silent.saturating_add(1);
            if progress.silent > self.config.election_ticks {
                // The time for which a member is down says nothing about its disk.
                progress.latency = Latency::default();
            }
            progress.latency.tick(progress.matched, self.log.last(), is_idle, self.config.election_ticks);
        }
        if let Some(retiring) = &mut leader.retiring {
            retiring.ticks += 1;
            self.dirty = true;
        }
        if let Some(transfer) = &mut leader.transfer {
            transfer.ticks_left = transfer.ticks_left.saturating_sub(1);
            // The successor has not taken over in time, so this member goes on leading.
            if transfer.ticks_left == 0 && !planted::is("transfer-without-end") {
                leader.transfer = None;
                self.dirty = true;
                self.leave_joint();
            }
        }
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.since_check >= self.config.election_ticks {
            leader.since_check = 0;
            self.offer_leadership();
            // Planted: lead-without-quorum.
            let unheard = self.config.check_quorum && !self.quorum_is_active();
            if unheard && !planted::is("lead-without-quorum") {
                self.dirty = true;
                return self.become_follower(self.term, None);
            }
        }
        if self.declines {
            self.offer_leadership();
        }
        self.tick_snapshots();
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.since_heartbeat >= self.config.heartbeat_ticks {
            self.dirty |= !leader.progress.is_empty() || leader.reads.len() > 0;
            leader.since_heartbeat = 0;
            if let Some(transfer) = &mut leader.transfer {
                transfer.sent_timeout_now = false;
            }
            // If the responses to a round were lost, the reads after it must not wait for them.
            if self.log.matches(self.log.commit(), self.term) {
                leader.reads.start_round(self.log.commit());
            }
            self.broadcast_heartbeat();
        }
    }

    /// True if a quorum was heard since the last call.
    fn quorum_is_active(&mut self) -> bool {
        let Role::Leader(leader) = &mut self.role else { return false };
        let me = self.config.id;
        let progress = &leader.progress;
        let heard = |id| Some(id == me || progress.get(&id).is_some_and(|p| p.active));
        let verdict = verdict_jointly(self.membership.sides(), heard);
        for progress in leader.progress.values_mut() {
            progress.active = false;
        }
        verdict == Verdict::Won
    }

    /// Appends one entry, or says why not.
    pub(crate) fn append(&mut self, kind: EntryKind, data: Arc<[u8]>) -> Result<(), DropReason> {
        let Role::Leader(leader) = &mut self.role else { return Err(DropReason::NoLeader) };
        if !self.membership.is_voter(self.config.id) {
            return Err(DropReason::NotMember);
        }
        if leader.transfer.is_some() {
            return Err(DropReason::Transferring);
        }
        let index = self.log.last().next();
        if kind == EntryKind::Normal {
            // A proposal of any size is accepted if nothing else waits, and an empty one always.
            let full = leader.uncommitted + data.len() > self.config.limits.uncommitted_bytes;
            if full && leader.uncommitted > 0 && !data.is_empty() {
                return Err(DropReason::Backlog);
            }
        } else {
            // Planted: two-config-changes.
            if self.log.applied() < leader.pending_conf && !planted::is("two-config-changes") {
                return Err(DropReason::ConfChangePending);
            }
            if ConfChangeV2::is_mistaken(kind, &data) {
                return Err(DropReason::ConfChangeInvalid);
            }
            let change = ConfChangeV2::decode(kind, &data).map_err(|_| DropReason::ConfChangeInvalid)?;
            // No other change is pending, so this change will be applied to the present configuration.
            let next = self.membership.changed(&change).map_err(|error| match error {
                MembershipError::AlreadyJoint => DropReason::ConfChangePending,
                _ => DropReason::ConfChangeInvalid,
            })?;
            let learners =
                |configuration: &ConfState| configuration.learners.len() + configuration.learners_next.len();
            if learners(&next) > learners(&self.membership).max(self.config.limits.learners) {
                return Err(DropReason::TooManyLearners);
            }
            leader.pending_conf = index;
        }
        leader.uncommitted += data.len();
        self.log.push(Entry { term: self.term, index, kind, data });
        Ok(())
    }

    /// Appends an empty entry, which no limit refuses.
    pub(crate) fn append_empty(&mut self) {
        let (term, index) = (self.term, self.log.last().next());
        self.log.push(Entry { term, index, kind: EntryKind::Normal, data: Arc::new([]) });
    }

    /// Leaves a joint configuration with automatic leave, once the change that enters it is applied.
    pub(crate) fn leave_joint(&mut self) {
        // Planted: joint-forever.
        let leaves = self.membership.auto_leave && !planted::is("joint-forever");
        if leaves && matches!(self.role, Role::Leader(_)) {
            // During a transfer this fails. It is tried again with the next entry applied here, or by the next leader
            // when its first entry is applied.
            let _ = self.append(EntryKind::ConfChangeV2, Arc::new([]));
        }
    }

    /// Commits the entries that are durable on a quorum, if the last of them has this term. Entries of earlier terms
    /// are never committed by counting: a later leader might still overwrite them (§5.4.2).
    pub(crate) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        // Planted: count-unsynced-self.
        let own = if planted::is("count-unsynced-self") { self.log.last() } else { self.log.stable() };
        let me = self.config.id;
        let progress = &leader.progress;
        let matched = |id| match id == me {
            true => own.0,
            false => progress.get(&id).map_or(0, |p| p.matched.0),
        };
        let index = Index(reached_jointly(self.membership.sides(), matched));
        let before = self.log.commit();
        // Planted: commit-old-term.
        let own_term = self.log.matches(index, self.term) || planted::is("commit-old-term");
        if index > before && own_term {
            let freed = self.log.payload(before, index);
            assert!(
                freed <= leader.uncommitted,
                "{freed} bytes are committed, but only {} were waiting",
                leader.uncommitted
            );
            leader.uncommitted -= freed;
            self.log.commit_to(index);
        }
    }

    /// True if a quorum exists without `id`, so its append may be delayed. Needed are the last proposer, which waits
    /// for its entry, unless it is behind, and then the voters with most of the log, which have the least to write. If
    /// one of them becomes slow, others soon have more of the log.
    pub fn can_defer_append(&self, id: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let [voters, outgoing] = self.membership.sides();
        // Never in a joint configuration, whose quorums need more members, nor while this member's own disk is behind,
        // so that its copy does not count.
        let counts = voters.contains(&self.config.id) && self.log.stable() >= self.log.commit();
        if !outgoing.is_empty() || !counts {
            return false;
        }
        let merit = |id: NodeId| {
            let matched = leader.progress.get(&id).map_or(Index(0), |progress| progress.matched);
            let asks = leader.last_proposer == id && matched >= self.log.commit();
            (voters.contains(&id), asks, matched, std::cmp::Reverse(id))
        };
        let own = merit(id);
        let others = voters.iter().filter(|other| **other != self.config.id);
        others.filter(|other| merit(**other) > own).count() + 1 >= majority(voters.len())
    }

    /// Starts and ends read rounds, and sends each member what is new. Called once for each `ready`.
    pub(crate) fn lead(&mut self) {
        if matches!(self.role, Role::Leader(_)) {
            self.advance_reads();
            self.replicate();
            self.retire();
        }
    }

    fn advance_reads(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        // Planted: read-before-first-commit.
        let knows = self.log.matches(self.log.commit(), self.term) || planted::is("read-before-first-commit");
        if leader.reads.len() == 0 || !knows {
            return;
        }
        self.confirm_reads();
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.reads.wants_round() {
            leader.reads.start_round(self.log.commit());
            self.broadcast_heartbeat();
            // A lone voter needs no other member.
            self.confirm_reads();
        }
    }

    fn confirm_reads(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let (me, newest, progress) = (self.config.id, leader.reads.newest(), &leader.progress);
        let echoed = |id| match id == me {
            true => newest,
            // Planted: read-without-round.
            false if planted::is("read-without-round") => newest,
            false => progress.get(&id).map_or(0, |p| p.round),
        };
        let confirmed = reached_jointly(self.membership.sides(), echoed).min(newest);
        let (reads, messages) = (&mut self.out.reads, &mut self.out.messages);
        let term = self.term;
        leader.reads.confirm(confirmed, |asker, index| match asker {
            Asker::Own(id) => reads.push(ReadOutcome::Ready { id, index }),
            Asker::Other(to, context) => {
                let body = Body::ReadIndexResponse { index, context };
                messages.push(crate::Message { to, from: me, term, body });
            }
        });
    }

    /// Takes a read of another member. Only a leader answers; the follower drops the read after an election timeout.
    pub(crate) fn step_read_index(&mut self, from: NodeId, context: Context) {
        self.dirty = true;
        if is_recovery_request(&context) && self.step_recovery_request(from, &context) {
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        if from != self.config.id {
            let _ = leader.ask(Asker::Other(from, context));
        }
    }

    /// Puts another configuration in force.
    pub(crate) fn switch_to(&mut self, next: ConfState) {
        self.membership = next;
        let me = self.config.id;
        let first = self.log.last().next();
        match &mut self.role {
            Role::Follower(_) => {}
            Role::Candidate(_) => {
                if !self.membership.is_voter(me) {
                    self.become_follower(self.term, None);
                }
            }
            Role::Leader(leader) => {
                leader.progress.retain(|id, _| self.membership.contains(*id));
                for id in self.membership.members().into_iter().filter(|id| *id != me) {
                    // It counts as heard, so that it has an election timeout to respond.
                    leader.progress.entry(id).or_insert_with(|| Progress::new(first, true));
                }
                let voters = &self.membership.voters;
                leader.transfer.take_if(|transfer| !voters.contains(&transfer.to));
                // A smaller quorum may already have entries that the larger one had not.
                self.advance_commit();
                let Role::Leader(leader) = &mut self.role else { return };
                leader.retiring = match self.membership.is_voter(me) {
                    true => None,
                    // Planted: removed-leader-stays.
                    false if planted::is("removed-leader-stays") => None,
                    false => Some(Retiring { index: self.log.applied().next(), ticks: 0, round: None }),
                };
            }
        }
    }

    /// Ends the leadership of a removed leader, and names a successor, once a quorum knows that its removal is
    /// committed.
    fn retire(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(Retiring { index, ticks, round }) = &mut leader.retiring else { return };
        let progress = &leader.progress;
        let sides = self.membership.sides();
        match *round {
            // Heartbeats commit no more than the receiver is known to have.
            None => {
                let matched = |id| progress.get(&id).map_or(0, |p| p.matched.0);
                let known = self.log.matches(self.log.commit(), self.term);
                if known && reached_jointly(sides, matched) >= index.0 {
                    *round = Some(leader.reads.start_bare_round(self.log.commit()));
                    self.broadcast_heartbeat();
                }
            }
            Some(sent) => {
                let echoed = |id| progress.get(&id).map_or(0, |p| p.round);
                if reached_jointly(sides, echoed) >= sent {
                    *ticks = self.config.election_ticks;
                }
            }
        }
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.retiring.as_ref().is_some_and(|r| r.ticks >= self.config.election_ticks) {
            if let Some(successor) = self.best_successor(|_, _| true) {
                self.send(successor, Body::TimeoutNow);
            }
            self.become_follower(self.term, None);
        }
    }
}
