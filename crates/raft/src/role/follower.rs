//! The follower: takes entries from the leader, and forwards proposals and reads to it.

use super::Role;
use crate::message::{Body, Context, Message, Rejection};
use crate::planted;
use crate::raft::Raft;
use crate::ready::{DropReason, Proposal, ReadOutcome};
use crate::role::Round;
use crate::timing::VoteDelay;
use crate::types::{Entry, Index, NodeId, ReadId, Snapshot, Term};

#[derive(Debug, Default)]
pub(crate) struct Follower {
    pub(crate) leader: Option<NodeId>,
    /// Reads that wait for the leader's answer.
    pub(crate) forwarded: Vec<ForwardedRead>,
    /// An append of this leader has shown that both logs are equal up to here.
    matched: Index,
}

#[derive(Debug)]
pub(crate) struct ForwardedRead {
    id: ReadId,
    number: u64,
    ticks: u64,
    /// This member's commit index when the read began.
    commit: Index,
}

impl Raft {
    /// Follows `leader`, or nobody yet, in `term`. Reads that an earlier leader was asked for are dropped.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        assert!(term >= self.term, "term {term} is below the present one, {}", self.term);
        self.drop_reads();
        if term > self.term {
            self.term = term;
            self.vote = None;
        }
        self.deferred = None;
        self.election_elapsed = 0;
        self.draw_election_timeout();
        self.role = Role::Follower(Follower { leader, ..Follower::default() });
    }

    /// Gives up a leader that was not heard for an election timeout, where this member cannot replace it.
    pub(crate) fn forget_leader(&mut self) {
        self.dirty = true;
        self.drop_reads();
        self.role = Role::Follower(Follower::default());
    }

    pub(crate) fn step_follower(&mut self, from: NodeId, body: Body) {
        if body.is_from_leader() {
            self.heard_leader(from);
        }
        match body {
            Body::Append { prev_index, prev_term, entries, commit } => {
                self.step_append(from, (prev_index, prev_term), entries, commit);
            }
            Body::Heartbeat { commit, context } => {
                self.step_heartbeat_commit(from, commit);
                self.send(from, Body::HeartbeatResponse { context });
            }
            Body::Snapshot(snapshot) => self.step_snapshot(from, snapshot),
            // The leader knows that this log is complete, so there is no pre-vote (thesis §3.10).
            Body::TimeoutNow if !self.declines => {
                self.try_campaign(Round::Real { transfer: true }, self.config.election_ticks);
            }
            Body::ReadIndexResponse { index, context } => self.answer_forwarded(from, &context, index),
            _ => {}
        }
    }

    fn heard_leader(&mut self, leader: NodeId) {
        self.election_elapsed = 0;
        self.vote_delay = VoteDelay::default();
        if self.prevote_retry > 0 {
            // There is a leader after all.
            self.prevote_retry = 0;
            self.draw_election_timeout();
        }
        let Role::Follower(follower) = &mut self.role else { return };
        follower.leader = Some(leader);
    }

    /// A heartbeat commits what the leader believes this member has. A disk that was rolled back may have other entries
    /// there, so the logs must be known to match: by an entry of the leader's term, or by an append to this process.
    fn step_heartbeat_commit(&mut self, leader: NodeId, commit: Index) {
        let Role::Follower(follower) = &self.role else { return };
        if self.log.last_term() == self.term || commit <= follower.matched.max(self.log.commit()) {
            self.log.commit_to(commit);
        } else {
            self.request_probe(leader);
        }
    }

    fn step_append(&mut self, from: NodeId, prev: (Index, Term), entries: Vec<Entry>, commit: Index) {
        // Committed entries match any leader's: the message is old.
        if prev.0 < self.log.commit() {
            let index = self.log.commit();
            return self.promise(from, Body::AppendResponse { index, reject: None });
        }
        if let Some(matched) = self.log.append(prev, entries) {
            if let Role::Follower(follower) = &mut self.role {
                follower.matched = follower.matched.max(matched);
            }
            // Entries after the last one of this message may differ from the leader's.
            self.log.commit_to(commit.min(matched));
            self.promise(from, Body::AppendResponse { index: matched, reject: None });
            return;
        }
        let (hint, term) = self.log.last_not_above(prev.0.min(self.log.last()), prev.1);
        let reject = Some(Rejection { hint, hint_term: term.unwrap_or_default() });
        self.promise(from, Body::AppendResponse { index: prev.0, reject });
    }

    fn step_snapshot(&mut self, from: NodeId, snapshot: Snapshot) {
        let (index, term) = (snapshot.meta.index, snapshot.meta.term);
        if self.takes(snapshot) {
            return self.promise(from, Body::AppendResponse { index, reject: None });
        }
        if index > self.log.commit() && self.log.matches(index, term) {
            self.log.commit_to(index);
        }
        let index = self.log.commit();
        self.promise(from, Body::AppendResponse { index, reject: None });
    }

    /// Takes a snapshot, unless its last entry is committed or present here, or the configuration in it lacks this
    /// member.
    fn takes(&mut self, snapshot: Snapshot) -> bool {
        let meta = &snapshot.meta;
        if meta.index <= self.log.commit()
            || meta.term > self.term
            || self.log.matches(meta.index, meta.term)
            || !meta.conf_state.contains(self.config.id)
        {
            return false;
        }
        let Ok(membership) = meta.conf_state.clone().normalized() else { return false };
        // Planted: snapshot-without-conf.
        if !planted::is("snapshot-without-conf") {
            self.membership = membership;
        }
        self.log.restore(snapshot);
        true
    }

    /// Sends proposals to the leader, in messages of limited size. They may be lost.
    pub(crate) fn send_to_leader(&mut self, leader: NodeId, proposals: Vec<Proposal>) {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for Proposal { kind, data, .. } in proposals {
            let entry = Entry { term: Term(0), index: Index(0), kind, data };
            if bytes + entry.size() > self.config.limits.append_bytes && !entries.is_empty() {
                self.forward(leader, Body::Propose { entries: std::mem::take(&mut entries) });
                bytes = 0;
            }
            bytes += entry.size();
            entries.push(entry);
        }
        if !entries.is_empty() {
            self.forward(leader, Body::Propose { entries });
        }
    }

    /// Sends a message that is valid in any term, and so has none.
    fn forward(&mut self, leader: NodeId, body: Body) {
        let message = Message { to: leader, from: self.config.id, term: Term(0), body };
        self.out.messages.push(message);
    }

    /// Takes proposals of another member. A follower forwards them unless they came from its leader; otherwise they are
    /// lost, as any message may be.
    pub(crate) fn step_proposals(&mut self, from: NodeId, entries: Vec<Entry>) {
        self.dirty = true;
        match &mut self.role {
            Role::Leader(leader) => {
                leader.last_proposer = from;
                for Entry { kind, data, .. } in entries {
                    let refused = self.append(kind, data);
                    // An empty entry takes the place of the refused change, as in etcd. It does not help the proposer,
                    // which waits for its own entry, but it keeps both logs alike.
                    if let Err(
                        DropReason::ConfChangePending
                        | DropReason::ConfChangeInvalid
                        | DropReason::TooManyLearners,
                    ) = refused
                    {
                        self.append_empty();
                    }
                }
            }
            Role::Follower(Follower { leader: Some(leader), .. }) if *leader != from && self.forwards => {
                let leader = *leader;
                self.forward(leader, Body::Propose { entries });
            }
            _ => {}
        }
    }

    /// Forwards a read to the leader. The leader returns the context, which identifies this process, so that an answer
    /// to an earlier process of this member is not taken for one to this one.
    pub(crate) fn forward_read(&mut self, id: ReadId) -> bool {
        let Role::Follower(Follower { leader: Some(leader), forwarded, .. }) = &mut self.role else {
            return false;
        };
        if forwarded.len() >= self.config.limits.reads {
            return false;
        }
        self.last_forwarded += 1;
        let leader = *leader;
        forwarded.push(ForwardedRead {
            id,
            number: self.last_forwarded,
            ticks: 0,
            commit: self.log.commit(),
        });
        let context = [self.incarnation.to_be_bytes(), self.last_forwarded.to_be_bytes()].concat();
        self.forward(leader, Body::ReadIndex { context: context.into() });
        true
    }

    fn answer_forwarded(&mut self, from: NodeId, context: &Context, index: Index) {
        // A read index names an entry of the leader's term. If an older entry is committed in its place, the logs conflict,
        // and the leader's next append shows that.
        let commit = self.log.commit();
        if index <= commit && self.log.term(commit).is_some_and(|term| term < self.term) {
            return;
        }
        let Role::Follower(Follower { forwarded, .. }) = &mut self.role else { return };
        let Some((incarnation, number)) = context.split_first_chunk::<8>() else { return };
        if *incarnation != self.incarnation.to_be_bytes() {
            return;
        }
        let asked = forwarded.iter().position(|read| read.number.to_be_bytes() == *number);
        if let Some(asked) = asked {
            // The read index covers all that was committed when the read began, unless the leader lacks some of it.
            if index < forwarded[asked].commit && self.log.history().is_some() {
                return self.dispute(from, self.term);
            }
            let id = forwarded.swap_remove(asked).id;
            self.out.reads.push(ReadOutcome::Ready { id, index });
        }
    }

    /// Drops reads that the leader has not answered within an election timeout: messages get lost.
    pub(crate) fn age_forwarded_reads(&mut self) {
        let limit = self.config.election_ticks;
        let Role::Follower(Follower { forwarded, .. }) = &mut self.role else { return };
        if forwarded.is_empty() {
            return;
        }
        self.dirty = true;
        let reads = &mut self.out.reads;
        forwarded.retain_mut(|read| {
            read.ticks += 1;
            if read.ticks >= limit {
                reads.push(ReadOutcome::Dropped { id: read.id });
            }
            read.ticks < limit
        });
    }

    /// Drops all reads that are not answered, in any role.
    pub(crate) fn drop_reads(&mut self) {
        let reads = &mut self.out.reads;
        match std::mem::replace(&mut self.role, Role::Follower(Follower::default())) {
            Role::Leader(leader) => {
                self.last_round = leader.reads.newest();
                let own = leader.reads.into_askers().filter_map(|asker| match asker {
                    crate::read::Asker::Own(id) => Some(ReadOutcome::Dropped { id }),
                    crate::read::Asker::Other(..) => None,
                });
                reads.extend(own);
            }
            Role::Follower(Follower { forwarded, .. }) => {
                reads.extend(forwarded.into_iter().map(|read| ReadOutcome::Dropped { id: read.id }));
            }
            Role::Candidate(_) => {}
        }
    }
}
