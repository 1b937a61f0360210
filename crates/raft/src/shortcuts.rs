//! Two shortcuts for a follower that forms a quorum with its leader, as in a cluster of three. "One round
//! trip" in [`crate::guide`] shows why they are safe.
//!
//! - The leader *announces* how far it has synced its log. The follower then commits the entries that both
//!   have synced.
//! - The follower adds a *confirmation* of the leader's term to a read. The leader then responds without
//!   heartbeats.
//!
//! Both travel in contexts that are opaque to etcd, so its members take the ordinary path.

use crate::codec::{HeartbeatContext, ReadContext};
use crate::message::{Body, Context};
use crate::planted;
use crate::progress::Flow;
use crate::quorum::{Verdict, verdict_jointly};
use crate::raft::Raft;
use crate::role::{Follower, Leader, Role};
use crate::state::State;
use crate::types::{Index, NodeId, Term};

impl Raft {
    /// Lets a follower that forms a quorum with the leader read and commit in one round trip. It is off by
    /// default, and takes effect between members that have both enabled it. A follower may then apply an
    /// entry before the leader knows that it is committed. A leader stops announcing to a follower that has
    /// it disabled or is recovering, and resumes when that follower next forwards a read with a confirmation.
    pub fn use_quorum_shortcuts(&mut self, on: bool) {
        self.state.shortcuts = on;
    }

    /// True if this member is a follower that uses the shortcuts, and it and its leader alone are a quorum.
    pub fn completes_quorum(&self) -> bool {
        let Role::Follower(Follower { leader: Some(leader), .. }) = self.role else { return false };
        self.state.counts_itself() && self.state.is_quorum_with(leader)
    }
}

impl Body {
    /// The index up to which the leader has synced its log, if this message announces that: see
    /// [`Raft::use_quorum_shortcuts`]. The message is obsolete after a later announcement, or after a message
    /// whose commit index is at least the announced index.
    pub fn announced(&self) -> Option<Index> {
        let Body::Heartbeat { context, .. } = self else { return None };
        let HeartbeatContext::Announcement(index) = HeartbeatContext::decode(context) else { return None };
        Some(index)
    }
}

/// What a leader knows of the commits that one follower makes by itself.
#[derive(Debug, Default)]
pub(crate) struct Announced {
    /// The index in the last announcement to this follower.
    pub(crate) index: Index,
    /// Whether the follower ignores announcements. It is set when the follower responds to one as to an
    /// ordinary heartbeat, and cleared when it sends a read with a confirmation. An ignoring follower does
    /// not report how far it has synced. So after each announcement to it, the leader would have to assume
    /// that the announced entries are committed, and read rounds would wait for them.
    pub(crate) is_ignored: bool,
    /// The number of a read round, and the stable index that the follower reported in its response to that
    /// round.
    pub(crate) synced: (u64, Index),
}

impl Announced {
    /// The highest index that the follower can have committed by itself before the read round `round` began.
    pub(crate) fn before(&self, round: u64) -> Index {
        // Planted: old-report-counts.
        match self.synced.0 >= round || planted::is("old-report-counts") {
            true => self.index.min(self.synced.1),
            false => self.index,
        }
    }
}

impl State {
    /// True if this member and `other` are a quorum.
    fn is_quorum_with(&self, other: NodeId) -> bool {
        let is_one_of_both = |id| Some(id == self.config.id || id == other);
        // Planted: any-pair-is-quorum.
        verdict_jointly(self.membership.sides(), is_one_of_both) == Verdict::Won
            || planted::is("any-pair-is-quorum")
    }

    /// True if this follower may count itself towards a quorum with its leader. A recovering one may not,
    /// since it may also have forgotten a later term.
    pub(crate) fn counts_itself(&self) -> bool {
        self.shortcuts && self.recovering.is_none()
    }
}

impl Leader {
    /// True once the first entry of this term and every configuration change are applied. Until then the
    /// commit index or the quorum is uncertain.
    fn allows_shortcuts(&self, state: &State) -> bool {
        state.shortcuts && self.pending_conf <= state.log.applied()
    }

    /// The index that covers all that any member may have committed in this term.
    pub(crate) fn read_index(&self, state: &State) -> Index {
        // Planted: read-below-announced.
        let followers = self.progress.values().filter(|_| !planted::is("read-below-announced"));
        let announced = followers.map(|progress| progress.announced.index).max().unwrap_or_default();
        let stable = state.log.stable();
        assert!(announced <= stable, "entry {announced} is announced, and the log is synced up to {stable}");
        announced.max(state.log.commit())
    }

    /// True if the read itself completes a quorum for this term, so that it needs no heartbeats.
    pub(crate) fn is_confirmed_by(&self, state: &State, requester: NodeId, read: &ReadContext) -> bool {
        let ReadContext::Forwarded { confirmation, .. } = read else { return false };
        self.allows_shortcuts(state)
            && state.is_quorum_with(requester)
            && *confirmation == Some((requester, state.term))
    }

    /// Announces how far this log is synced to each follower whose acknowledgement would commit new entries.
    pub(crate) fn announce(&mut self, state: &mut State) {
        // Planted: announce-unsynced.
        let synced = if planted::is("announce-unsynced") { state.log.last() } else { state.log.stable() };
        if synced <= state.log.commit() || !self.allows_shortcuts(state) {
            return;
        }
        for (id, progress) in &mut self.progress {
            if progress.announced.index < synced
                && !progress.announced.is_ignored
                && matches!(progress.flow, Flow::Replicate { .. })
                && progress.next.prev() > state.log.commit()
                && state.is_quorum_with(*id)
            {
                progress.announced.index = synced;
                let context = HeartbeatContext::Announcement(synced).encode();
                state.send(*id, Body::Heartbeat { commit: Index(0), context });
            }
        }
    }
}

impl Follower {
    /// The confirmation that this member adds to the context of a read. It takes the place of a response to a
    /// heartbeat. Only a real heartbeat makes a follower check for lost entries and conflicting logs, so
    /// there is no confirmation until this member has responded to one (`has_echoed`).
    pub(crate) fn confirmation(&self, state: &State) -> Option<(NodeId, Term)> {
        (state.counts_itself() && self.has_echoed).then_some((state.config.id, state.term))
    }

    /// The context of the response to a heartbeat. A leader that announces learns how far this log is synced,
    /// so that its reads need not wait for this member's disk.
    pub(crate) fn echo(&mut self, state: &State, mut beat: HeartbeatContext) -> Context {
        self.has_echoed = true;
        if let HeartbeatContext::Round { synced, .. } = &mut beat
            && state.counts_itself()
            && let Some((term, _)) = self.announced
        {
            assert_eq!(term, state.term, "only a leader that has announced can decode a report");
            *synced = Some(state.log.stable());
        }
        beat.encode()
    }

    /// Commits the entries of this term that both the leader and this member have synced.
    pub(crate) fn commit_announced(&self, state: &mut State) {
        let Some((_, announced)) = self.announced else { return };
        let index = announced.min(state.log.stable());
        if state.log.matches(index, state.term) {
            state.log.commit_to(index);
        }
    }
}
