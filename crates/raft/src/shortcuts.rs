//! Two shortcuts for a follower that forms a quorum with its leader. "One round trip" in [`crate::guide`] shows why they are safe.
//!
//! Both use contexts, which etcd and earlier versions return unread. So those members take the ordinary path, and no version
//! is negotiated.

use crate::message::{Body, Context};
use crate::planted;
use crate::progress::Flow;
use crate::quorum::{Verdict, verdict_jointly};
use crate::raft::Raft;
use crate::role::{Follower, Leader, Role};
use crate::state::State;
use crate::types::{Index, NodeId, Term};

/// Begins the context of a heartbeat that is an announcement. The index follows.
const SYNCED: &[u8] = b"synced";

/// Begins the confirmation at the end of a read's context. The asker and its term follow.
const CONFIRMS: &[u8] = b"confirms";

impl Raft {
    /// Lets a follower that forms a quorum with the leader read and commit in one round trip. It is off at first, and takes
    /// effect between members that have both switched it on. The caller must then allow for two things:
    ///
    /// - A follower may apply an entry before the leader knows that it is committed.
    /// - A follower's read index may never be committed if the leader changes. Ask again after such a change.
    pub fn use_quorum_shortcuts(&mut self, on: bool) {
        self.state.shortcuts = on;
    }

    /// True if this member follows, and counts itself towards a quorum with its leader.
    pub fn completes_quorum(&self) -> bool {
        let Role::Follower(Follower { leader: Some(leader), .. }) = self.role else { return false };
        self.state.counts_itself() && self.state.is_quorum_with(leader)
    }
}

impl Body {
    /// The index up to which the leader has synced its log, if this message announces that: see
    /// [`Raft::use_quorum_shortcuts`]. A later announcement replaces it, and so does a commit index that is as high.
    pub fn announced(&self) -> Option<Index> {
        let Body::Heartbeat { context, .. } = self else { return None };
        announced(context)
    }
}

/// The index in the context of an announcement.
pub(crate) fn announced(context: &[u8]) -> Option<Index> {
    Some(Index(u64::from_be_bytes(context.strip_prefix(SYNCED)?.try_into().ok()?)))
}

/// It names the asker and the term, because the message itself has no term and may be forwarded.
fn confirmation(asker: NodeId, term: Term) -> Vec<u8> {
    [CONFIRMS, &asker.0.to_be_bytes(), &term.0.to_be_bytes()].concat()
}

impl State {
    /// True if this member and `other` are a quorum.
    fn is_quorum_with(&self, other: NodeId) -> bool {
        let is_one_of_both = |id| Some(id == self.config.id || id == other);
        // Planted: any-pair-is-quorum.
        verdict_jointly(self.membership.sides(), is_one_of_both) == Verdict::Won
            || planted::is("any-pair-is-quorum")
    }

    /// True if this follower counts itself. One that has lost entries may also have forgotten a later term.
    pub(crate) fn counts_itself(&self) -> bool {
        self.shortcuts && self.recovering.is_none()
    }
}

impl Leader {
    /// True once the first entry of this term and every configuration change are applied. Until then the commit index or the
    /// quorum is uncertain.
    fn allows_shortcuts(&self, state: &State) -> bool {
        state.shortcuts && self.pending_conf <= state.log.applied()
    }

    /// The index that covers all that any member may have committed in this term.
    pub(crate) fn read_index(&self, state: &State) -> Index {
        // Planted: read-below-announced.
        let announced = if planted::is("read-below-announced") { Index(0) } else { self.announced };
        state.log.commit().max(announced)
    }

    /// True if the read itself completes a quorum for this term, so that it needs no heartbeats.
    pub(crate) fn is_confirmed_by(&self, state: &State, asker: NodeId, context: &[u8]) -> bool {
        self.allows_shortcuts(state)
            && state.is_quorum_with(asker)
            && context.ends_with(&confirmation(asker, state.term))
    }

    /// Tells each follower whose acknowledgement would commit new entries how far this log is synced.
    pub(crate) fn announce(&mut self, state: &mut State) {
        // Planted: announce-unsynced.
        let synced = if planted::is("announce-unsynced") { state.log.last() } else { state.log.stable() };
        if synced <= self.announced.max(state.log.commit()) || !self.allows_shortcuts(state) {
            return;
        }
        let context = Context::from([SYNCED, &synced.0.to_be_bytes()].concat());
        for (id, progress) in &mut self.progress {
            if let Some(announced) = &mut progress.announced
                && matches!(progress.flow, Flow::Replicate { .. })
                && progress.next.prev() > state.log.commit()
                && state.is_quorum_with(*id)
            {
                (*announced, self.announced) = (synced, synced);
                state.send(*id, Body::Heartbeat { commit: Index(0), context: Context::clone(&context) });
            }
        }
    }
}

impl Follower {
    /// What this member appends to the context of a read. It stands for the response to a heartbeat, so one must have passed
    /// the checks for lost entries and conflicting logs.
    pub(crate) fn confirmation(&self, state: &State) -> Vec<u8> {
        match state.counts_itself() && self.has_echoed {
            true => confirmation(state.config.id, state.term),
            false => Vec::new(),
        }
    }

    /// Commits the entries of this term that both the leader and this member have synced.
    pub(crate) fn commit_announced(&self, state: &mut State) {
        let index = self.announced.min(state.log.stable());
        if state.log.matches(index, state.term) {
            state.log.commit_to(index);
        }
    }
}
