//! The term, leader and indexes of a member, for readers on any thread.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::stall::Waits;

/// The leader of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The newest term.
    pub term: u64,
    /// The leader of that term, 0 if it is not known.
    pub leader: u64,
    /// True if this member leads.
    pub leads: bool,
}

/// Raft's term, leader and indexes, as last published by the threads that run Raft and apply entries. Each
/// number is exact, but two of them may be from different times.
#[derive(Default)]
pub struct RaftStatus {
    term: AtomicU64,
    leader: AtomicU64,
    committed: AtomicU64,
    applied: AtomicU64,
    leading: AtomicBool,
    alone: AtomicBool,
    /// The index at which the only voter may serve linearizable reads without a read round; 0 if it may not.
    local_read_index: AtomicU64,
    recovering: AtomicBool,
    completes_quorum: AtomicBool,
    /// The ID that [`RaftStatus::disputed_leader`] returns, or 0.
    disputed: AtomicU64,
    leader_changes: AtomicU64,
    pending: AtomicU64,
    /// The ticks for which committed entries have waited while none was applied.
    apply_stall: AtomicU64,
    pub(crate) waits: Mutex<Waits>,
}

impl RaftStatus {
    /// The current term.
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Acquire)
    }

    /// The leader's id, 0 if it is not known.
    pub fn leader(&self) -> u64 {
        self.leader.load(Ordering::Acquire)
    }

    /// True if this member leads.
    pub fn is_leader(&self) -> bool {
        self.leading.load(Ordering::Acquire)
    }

    /// The index up to which the log is committed.
    pub fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// The index up to which the log is applied.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// The changes of leader since the process started.
    pub fn leader_changes(&self) -> u64 {
        self.leader_changes.load(Ordering::Relaxed)
    }

    /// The number of proposals that wait for their result.
    pub fn pending(&self) -> u64 {
        self.pending.load(Ordering::Relaxed)
    }

    /// The ticks for which the member has been blocked on its disks, threads and peers. The field `apply` is
    /// current, and the other fields are from the last tick.
    pub fn waits(&self) -> Waits {
        Waits { apply: self.apply_stall.load(Ordering::Relaxed), ..*self.waits.lock() }
    }

    pub(crate) fn set_apply_stall(&self, ticks: u64) {
        self.apply_stall.store(ticks, Ordering::Relaxed);
    }

    pub(crate) fn leadership(&self) -> Leadership {
        Leadership { term: self.term(), leader: self.leader(), leads: self.is_leader() }
    }

    pub(crate) fn set_leadership(&self, now: Leadership) {
        self.term.store(now.term, Ordering::Release);
        let before = self.leader.swap(now.leader, Ordering::AcqRel);
        self.leading.store(now.leads, Ordering::Release);
        if now.leader != 0 && before != now.leader {
            self.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// True if this member is the only voter.
    pub fn is_alone(&self) -> bool {
        self.alone.load(Ordering::Acquire)
    }

    pub(crate) fn set_alone(&self, alone: bool) {
        self.alone.store(alone, Ordering::Release);
    }

    /// True if a linearizable read that has arrived by now needs no read round, because this member is the
    /// only voter, and has applied all that it has committed.
    pub(crate) fn can_read_locally(&self) -> bool {
        let index = self.local_read_index.load(Ordering::Acquire);
        index != 0 && self.applied() >= index
    }

    pub(crate) fn set_local_read_index(&self, raft: &raft::Raft) {
        self.local_read_index.store(raft.local_read_index().map_or(0, |index| index.0), Ordering::Release);
    }

    /// True while this member does not vote, because it has lost entries: see [`raft::Raft::recovery`].
    pub fn is_recovering(&self) -> bool {
        self.recovering.load(Ordering::Relaxed)
    }

    /// The leader whose log conflicts with entries that this member has committed: see
    /// [`raft::Raft::disputed_leader`].
    pub fn disputed_leader(&self) -> Option<u64> {
        Some(self.disputed.load(Ordering::Relaxed)).filter(|id| *id != 0)
    }

    /// True if this follower and its leader alone are a quorum, as in a cluster of three, and the follower
    /// uses that to commit and read in one round trip: see [`raft::Raft::completes_quorum`].
    pub fn completes_quorum(&self) -> bool {
        self.completes_quorum.load(Ordering::Relaxed)
    }

    /// Publishes what limits or extends this member's vote: whether it completes a quorum, is recovering, or
    /// disputes its leader.
    pub(crate) fn set_voting(&self, raft: &raft::Raft) {
        self.completes_quorum.store(raft.completes_quorum(), Ordering::Relaxed);
        self.recovering.store(raft.recovery().is_some(), Ordering::Relaxed);
        self.disputed.store(raft.disputed_leader().map_or(0, |id| id.0), Ordering::Relaxed);
    }

    pub(crate) fn set_committed(&self, index: u64) {
        self.committed.store(index, Ordering::Release);
    }

    pub(crate) fn set_applied(&self, index: u64) {
        let committed = self.committed();
        assert!(index <= committed, "entry {index} is applied, and {committed} is the last committed one");
        self.applied.store(index, Ordering::Release);
    }

    /// Counts a proposal as pending until the guard is dropped, which also happens if its client disconnects.
    pub fn pending_proposal(&self) -> impl Drop + '_ {
        self.pending.fetch_add(1, Ordering::Relaxed);
        Pending(&self.pending)
    }
}

struct Pending<'a>(&'a AtomicU64);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
