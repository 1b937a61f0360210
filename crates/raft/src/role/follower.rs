//! The follower: accepts entries from the leader, and forwards proposals and reads to it.
//!
//! A follower that forms a quorum with its leader can use two *shortcuts* (`shortcuts.rs`). It commits
//! entries on the leader's announcement. And it adds a *confirmation* of the leader's term to a forwarded
//! read, so that the leader can respond without a round of heartbeats.

use super::Role;
use crate::codec::{HeartbeatContext, ReadContext};
use crate::message::{Body, Message, Rejection};
use crate::planted;
use crate::ready::{DropReason, Proposal, ReadOutcome};
use crate::role::Round;
use crate::state::State;
use crate::timing::VoteDelay;
use crate::types::{Entry, Index, NodeId, ReadId, Snapshot, Term};

#[derive(Debug, Default)]
pub(crate) struct Follower {
    pub(crate) leader: Option<NodeId>,
    /// Reads that wait for a read index that is known to be committed.
    pub(crate) forwarded: Vec<ForwardedRead>,
    /// An append of this leader has shown that both logs are equal up to here.
    matched: Index,
    /// The index up to which the leader has announced that its log is synced (`shortcuts.rs`). It is
    /// forgotten with the term: after an announcement, this follower adds its own stable index to the
    /// contexts of heartbeat responses, but the next leader may be etcd, which must get its contexts back
    /// unchanged (see `codec/context.rs`).
    pub(crate) announced: Option<(Term, Index)>,
    /// True once this member has responded to a heartbeat of this leader.
    pub(crate) has_echoed: bool,
}

#[derive(Debug)]
pub(crate) struct ForwardedRead {
    id: ReadId,
    /// Identifies the read in the request to the leader and in the response.
    number: u64,
    /// The age of the read.
    ticks: u64,
    /// This member's commit index when the read began.
    commit: Index,
    /// The read index, if the leader returned it without a round of heartbeats because the request itself
    /// confirmed the leader's term. It may cover entries that only the leader has, so the read waits until it
    /// is committed.
    index: Option<Index>,
    /// Whether the request was sent a second time, without the confirmation.
    is_repeated: bool,
}

impl Role {
    /// Follows `leader` in `term`, or no leader yet. Reads that were forwarded to an earlier leader are
    /// dropped.
    pub(crate) fn become_follower(&mut self, state: &mut State, term: Term, leader: Option<NodeId>) {
        assert!(term >= state.term, "term {term} is below the present one, {}", state.term);
        self.drop_reads(state);
        if term > state.term {
            state.term = term;
            state.vote = None;
        }
        state.deferred = None;
        state.election_elapsed = 0;
        state.draw_election_timeout();
        *self = Role::Follower(Follower { leader, ..Follower::default() });
    }

    /// Becomes a follower without a leader, in the same term.
    pub(crate) fn step_down(&mut self, state: &mut State) {
        self.become_follower(state, state.term, None);
    }

    /// Forgets the leader without starting a campaign, and drops the reads that wait for it.
    pub(crate) fn forget_leader(&mut self, state: &mut State) {
        state.dirty = true;
        self.drop_reads(state);
        *self = Role::Follower(Follower::default());
    }

    pub(crate) fn step_follower(&mut self, state: &mut State, from: NodeId, body: Body) {
        let Role::Follower(follower) = self else { return };
        if body.is_from_leader() {
            follower.heard_leader(state, from);
        }
        match body {
            Body::Append { prev_index, prev_term, entries, commit } => {
                follower.step_append(state, from, (prev_index, prev_term), entries, commit);
            }
            Body::Heartbeat { commit, context } => match HeartbeatContext::decode(&context) {
                // The leader announces how far its log is synced. A follower that uses the shortcuts
                // (`counts_itself`) commits what both have synced, and sends no response.
                HeartbeatContext::Announcement(index) if state.counts_itself() => {
                    follower.announced = follower.announced.max(Some((state.term, index)));
                    follower.commit_announced(state);
                }
                beat => {
                    follower.step_heartbeat_commit(state, from, commit);
                    let context = follower.echo(state, beat);
                    state.send(from, Body::HeartbeatResponse { context });
                }
            },
            Body::Snapshot(snapshot) => state.step_snapshot(from, snapshot),
            // The leader transfers its leadership, which this member accepts unless it `declines` to lead.
            // The leader knows that this log is complete, so there is no pre-vote (thesis §3.10).
            Body::TimeoutNow if !state.declines => {
                self.try_campaign(state, Round::Real { transfer: true }, state.config.election_ticks);
            }
            Body::ReadIndexResponse { index, context } => {
                let is_consistent = follower.step_read_response(state, &ReadContext::decode(&context), index);
                if !is_consistent {
                    self.dispute(state, from, state.term);
                }
            }
            _ => {}
        }
    }

    /// Handles proposals of another member. A leader appends them. A follower forwards them to its leader,
    /// unless they came from that leader or forwarding is off. In all other cases they are lost, as any
    /// message may be.
    pub(crate) fn step_proposals(&mut self, state: &mut State, from: NodeId, entries: Vec<Entry>) {
        state.dirty = true;
        match self {
            Role::Leader(leader) => {
                leader.last_proposer = from;
                for Entry { kind, data, .. } in entries {
                    let refused = leader.append(state, kind, data);
                    // An empty entry takes the place of the refused change, as in etcd. It does not help the
                    // proposer, which waits for its own entry, but the log is then the same as an etcd
                    // leader's would be.
                    if let Err(
                        DropReason::ConfChangePending
                        | DropReason::ConfChangeInvalid
                        | DropReason::TooManyLearners,
                    ) = refused
                    {
                        state.append_empty();
                    }
                }
            }
            Role::Follower(Follower { leader: Some(leader), .. }) if *leader != from && state.forwards => {
                let leader = *leader;
                state.forward(leader, Body::Propose { entries });
            }
            _ => {}
        }
    }

    /// Drops all reads that have no result yet, in any role.
    pub(crate) fn drop_reads(&mut self, state: &mut State) {
        let reads = &mut state.out.reads;
        match std::mem::replace(self, Role::Follower(Follower::default())) {
            Role::Leader(leader) => {
                state.last_round = leader.reads.newest();
                let own = leader.reads.into_requesters().filter_map(|requester| match requester {
                    crate::read::Requester::Own(id) => Some(ReadOutcome::Dropped { id }),
                    crate::read::Requester::Other(..) => None,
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

impl Follower {
    fn heard_leader(&mut self, state: &mut State, leader: NodeId) {
        state.election_elapsed = 0;
        state.vote_delay = VoteDelay::default();
        if state.prevote_retry > 0 {
            // This member was retrying pre-votes quickly because it believed the leader gone. The normal
            // timeout applies again.
            state.prevote_retry = 0;
            state.draw_election_timeout();
        }
        self.leader = Some(leader);
    }

    /// Handles the commit index of a heartbeat, which covers the entries that the leader believes this member
    /// has. A disk that was rolled back may have other entries there. So they are committed only if the logs
    /// are known to match: this log ends with an entry of the leader's term, or this process has accepted an
    /// append up to there.
    fn step_heartbeat_commit(&mut self, state: &mut State, leader: NodeId, commit: Index) {
        if state.log.last_term() == state.term || commit <= self.matched.max(state.log.commit()) {
            state.log.commit_to(commit);
        } else {
            // Asks the leader for an append, which shows whether the logs match.
            state.request_probe(leader);
        }
    }

    fn step_append(
        &mut self,
        state: &mut State,
        from: NodeId,
        prev: (Index, Term),
        entries: Vec<Entry>,
        commit: Index,
    ) {
        // An append that begins below the commit index is old. Committed entries match those of any leader,
        // so the commit index is acknowledged.
        if prev.0 < state.log.commit() {
            let index = state.log.commit();
            return state.promise(from, Body::AppendResponse { index, reject: None });
        }
        if let Some(matched) = state.log.append(prev, entries) {
            self.matched = self.matched.max(matched);
            // Entries after the last one of this message may differ from the leader's.
            state.log.commit_to(commit.min(matched));
            state.promise(from, Body::AppendResponse { index: matched, reject: None });
            return;
        }
        let (hint, term) = state.log.last_not_above(prev.0.min(state.log.last()), prev.1);
        let reject = Some(Rejection { hint, hint_term: term.unwrap_or_default() });
        state.promise(from, Body::AppendResponse { index: prev.0, reject });
    }

    /// Forwards a read to the leader. Returns false if there is no leader, or if too many reads wait. The
    /// request has a context that identifies this process (`incarnation`), and the leader's response repeats
    /// it, so that a response to an earlier process of this member is not mistaken for the response to this
    /// read.
    pub(crate) fn forward_read(&mut self, state: &mut State, id: ReadId) -> bool {
        let Follower { leader: Some(leader), forwarded, .. } = self else { return false };
        if forwarded.len() >= state.config.limits.reads {
            return false;
        }
        state.last_forwarded += 1;
        let leader = *leader;
        forwarded.push(ForwardedRead {
            id,
            number: state.last_forwarded,
            ticks: 0,
            commit: state.log.commit(),
            index: None,
            is_repeated: false,
        });
        state.request_read_index(leader, state.last_forwarded, self.confirmation(state));
        true
    }

    /// Handles the response to a forwarded read. Returns false if it shows that the leader lacks committed
    /// entries.
    fn step_read_response(&mut self, state: &mut State, read: &ReadContext, index: Index) -> bool {
        // A read index names an entry of the leader's term. If an entry of an older term is committed here at
        // that index, the logs conflict. The response is then ignored, and the leader's next append reveals
        // the conflict.
        let commit = state.log.commit();
        if index <= commit && state.log.term(commit).is_some_and(|term| term < state.term) {
            return true;
        }
        let forwarded = &mut self.forwarded;
        let ReadContext::Forwarded { incarnation, number, confirmation } = *read else { return true };
        if incarnation != state.incarnation {
            return true;
        }
        let asked = forwarded.iter().position(|read| read.number == number);
        if let Some(asked) = asked {
            // A read index covers all that was committed when the read began. A lower one shows that the
            // leader lacks committed entries, which is reported only if logs are compared
            // (`Raft::compare_logs`).
            if index < forwarded[asked].commit && state.log.history().is_some() {
                return false;
            }
            let index = forwarded[asked].index.map_or(index, |first| first.min(index));
            if confirmation.is_some() && index > commit {
                forwarded[asked].index = Some(index);
            } else {
                state.out.reads.push(ReadOutcome::Ready { id: forwarded.swap_remove(asked).id, index });
            }
        }
        true
    }

    /// Completes the reads whose index this member has committed since the response.
    pub(crate) fn release_reads(&mut self, state: &mut State) {
        self.forwarded.retain(|read| {
            let index = read.index.filter(|index| *index <= state.log.commit());
            state.out.reads.extend(index.map(|index| ReadOutcome::Ready { id: read.id, index }));
            index.is_none()
        });
    }

    /// Drops reads that have not ended in time, since their messages may be lost. A read that waits for the
    /// commit of its index is sent once more, without the confirmation. The leader then runs a round of
    /// heartbeats, and may return a lower index.
    pub(crate) fn age_forwarded_reads(&mut self, state: &mut State) {
        let limit = state.read_ticks;
        let Follower { leader: Some(leader), forwarded, .. } = self else { return };
        if forwarded.is_empty() {
            return;
        }
        state.dirty = true;
        forwarded.retain_mut(|read| {
            read.ticks += 1;
            if read.ticks >= limit {
                state.out.reads.push(ReadOutcome::Dropped { id: read.id });
            } else if read.index.is_some() && !read.is_repeated {
                read.is_repeated = true;
                state.request_read_index(*leader, read.number, None);
            }
            read.ticks < limit
        });
    }
}

impl State {
    fn step_snapshot(&mut self, from: NodeId, snapshot: Snapshot) {
        let index = snapshot.meta.index;
        let term = snapshot.meta.term;
        if self.accept_snapshot(snapshot) {
            return self.promise(from, Body::AppendResponse { index, reject: None });
        }
        if index > self.log.commit() && self.log.matches(index, term) {
            self.log.commit_to(index);
        }
        let index = self.log.commit();
        self.promise(from, Body::AppendResponse { index, reject: None });
    }

    /// Accepts a snapshot, unless its last entry is committed or present here, or the configuration in it
    /// lacks this member. Returns whether it was accepted.
    fn accept_snapshot(&mut self, snapshot: Snapshot) -> bool {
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

    fn request_read_index(&mut self, leader: NodeId, number: u64, confirmation: Option<(NodeId, Term)>) {
        let context = ReadContext::Forwarded { incarnation: self.incarnation, number, confirmation }.encode();
        self.forward(leader, Body::ReadIndex { context });
    }

    /// Sends a message that is valid in any term, and so has none.
    fn forward(&mut self, leader: NodeId, body: Body) {
        let message = Message { to: leader, from: self.config.id, term: Term(0), body };
        self.out.messages.push(message);
    }
}
