//! Transfers of leadership: on request, to a preferred member, and away from a leader that cannot do its
//! work.

use super::{Leader, Role};
use crate::message::Body;
use crate::progress::Progress;
use crate::raft::Raft;
use crate::state::State;
use crate::timing::MAX_DISK_DELAY;
use crate::types::{Index, NodeId};
use std::cmp::Reverse;

/// A disk counts as faster if it needs at most a third of the time. A smaller factor would not do: the
/// measured times of equal disks differ by a factor of up to two, because a write may have to wait for the
/// previous sync.
const FASTER: u64 = 3;

#[derive(Debug)]
pub(crate) struct Transfer {
    pub(crate) to: NodeId,
    /// Ticks until the transfer is abandoned.
    pub(crate) ticks_left: u64,
    /// True if `TimeoutNow` was sent since the last heartbeat.
    pub(crate) sent_timeout_now: bool,
}

impl Raft {
    /// Call this on a leader whose disk does not respond. It transfers the leadership to a voter whose disk
    /// is known to be faster: the voter has more durable entries than this member, and made them durable in
    /// at most a third of the time. If all disks are slow, a transfer would gain nothing, so this member goes
    /// on leading. Returns true if a transfer was started.
    pub fn hand_over(&mut self) -> bool {
        let Role::Leader(leader) = &mut self.role else { return false };
        let is_faster = |_, progress: &Progress| {
            // `silent` counts the ticks since the member's last response.
            progress.matched > self.state.log.stable()
                && progress.silent < self.state.config.election_ticks
                && FASTER * progress.latency.ticks() <= leader.latency.ticks()
        };
        // `offers.allows` is false for a while after a voter was offered the leadership. Such a voter is
        // tried again only if there is no other faster one.
        let untried = leader.best_successor(&self.state, |id, progress| {
            is_faster(id, progress) && self.state.offers.allows(id)
        });
        let successor = untried.or_else(|| leader.best_successor(&self.state, is_faster));
        let Some(successor) = successor.filter(|_| leader.transfer.is_none()) else { return false };
        leader.offer(&mut self.state, successor);
        true
    }

    /// Instructs `to` to campaign at once, although it may lack entries. This is for a leader whose appends
    /// do not arrive, so that [`Raft::transfer_leader`] would never complete. As in any election, entries
    /// that are not committed may be lost.
    pub fn resign(&mut self, to: NodeId) {
        if matches!(&self.role, Role::Leader(leader) if leader.progress.contains_key(&to)) {
            self.state.dirty = true;
            self.state.send(to, Body::TimeoutNow);
        }
    }

    /// Names the members that should lead, best first; those that are not named come last. A leader transfers
    /// its leadership within two election timeouts to a better voter that has all committed entries and a
    /// responsive disk. Repeated attempts back off to one in 64 election timeouts, so that a member that
    /// cannot lead does little harm. Give all members the same list.
    pub fn prefer_leaders(&mut self, ids: &[NodeId]) {
        self.state.preferred = ids.to_vec();
    }

    /// Orders the possible successors of this leader, best first, until its term ends; those that are not
    /// named come last. Unlike [`Raft::prefer_leaders`], which takes precedence, this starts no transfer.
    pub fn rank_successors(&mut self, ids: &[NodeId]) {
        if let Role::Leader(leader) = &mut self.role {
            leader.ranking = ids.to_vec();
        }
    }

    /// The voter among `candidates` that should succeed this leader. In this order of importance, it has
    /// responded recently, has all committed entries, is preferred, is ranked, and has the most entries. A
    /// leader that transfers its leadership by itself uses the same order. `None` if this member does not
    /// lead.
    pub fn successor(&self, candidates: &[NodeId]) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        leader.best_successor(&self.state, |id, _| candidates.contains(&id))
    }

    /// Sets whether this member avoids the leadership, for example because its state machine is blocked. If
    /// so, it ignores transfers, campaigns two election timeouts later than the others, and as leader offers
    /// its place to each up-to-date voter in turn. It still votes, and it leads if no other member does.
    pub fn decline_leadership(&mut self, declines: bool) {
        self.state.declines = declines;
    }
}

impl Leader {
    /// The best of the eligible voters: see [`Raft::successor`].
    pub(crate) fn best_successor(
        &self,
        state: &State,
        is_eligible: impl Fn(NodeId, &Progress) -> bool,
    ) -> Option<NodeId> {
        let voters = self.progress.iter().filter(|(id, _)| state.membership.voters.contains(id));
        let merit = |id: NodeId, progress: &Progress| {
            let is_heard = progress.silent < state.config.election_ticks;
            let is_current = progress.matched >= state.log.commit();
            let rank = self.ranking.iter().position(|ranked| *ranked == id).unwrap_or(usize::MAX);
            (is_heard, is_current, Reverse((state.preference(id), rank)), progress.matched, Reverse(id))
        };
        let eligible = voters.filter(|(id, progress)| is_eligible(**id, progress));
        eligible.max_by_key(|(id, progress)| merit(**id, progress)).map(|(id, _)| *id)
    }

    /// Starts a transfer if this member declines the leadership, or if a preferred member can take over.
    pub(crate) fn offer_leadership(&mut self, state: &mut State) {
        if self.transfer.is_some() {
            return;
        }
        let election_ticks = state.config.election_ticks;
        let successor = self.best_successor(state, |id, progress| {
            let is_current = progress.matched >= state.log.commit().max(Index(1));
            // A preferred member is better only if its disk syncs within half an election timeout.
            let is_better = state.preference(id) < state.preference(state.config.id)
                && 2 * progress.latency.ticks() <= election_ticks;
            is_current
                && progress.silent < election_ticks
                && state.offers.allows(id)
                && (state.declines || is_better)
        });
        if let Some(successor) = successor {
            self.offer(state, successor);
        }
    }

    /// Starts a transfer on this leader's own initiative, and records it so that further attempts with `to`
    /// back off.
    fn offer(&mut self, state: &mut State, to: NodeId) {
        state.offers.record(to, state.config.election_ticks);
        state.dirty = true;
        self.start_transfer(state, to);
    }

    /// Begins a transfer to `to`. Ignored unless that is a voter.
    pub(crate) fn start_transfer(&mut self, state: &mut State, to: NodeId) {
        let Some(progress) = self.progress.get(&to).filter(|_| state.membership.voters.contains(&to)) else {
            return;
        };
        if self.transfer.as_ref().is_some_and(|transfer| transfer.to == to) {
            return;
        }
        // The transfer's timeout allows for three syncs of the successor: its current write, the rest of the
        // log, and its vote. If this leader gave up and resumed appending earlier, the successor would depose
        // it, and then lose the election for lack of the new entries. `sync` is the estimated duration of one
        // sync, in ticks, and `MAX_DISK_DELAY` limits the extra time, in election timeouts.
        let election_ticks = state.config.election_ticks;
        let sync = progress.latency.ticks().min(self.latency.ticks()).saturating_sub(1);
        let ticks_left = election_ticks + (3 * sync).min(MAX_DISK_DELAY * election_ticks);
        self.transfer = Some(Transfer { to, ticks_left, sent_timeout_now: false });
        self.advance_transfer(state);
    }

    /// Sends `TimeoutNow` to the successor as soon as it has the whole log.
    pub(crate) fn advance_transfer(&mut self, state: &mut State) {
        let last = state.log.last();
        if let Some(transfer) = &mut self.transfer
            && !transfer.sent_timeout_now
            && self.progress.get(&transfer.to).is_some_and(|progress| progress.matched == last)
        {
            transfer.sent_timeout_now = true;
            let to = transfer.to;
            state.send(to, Body::TimeoutNow);
        }
    }
}

impl State {
    /// The position of a member among the preferred leaders; lower is better.
    pub(crate) fn preference(&self, id: NodeId) -> usize {
        self.preferred.iter().position(|preferred| *preferred == id).unwrap_or(usize::MAX)
    }
}
