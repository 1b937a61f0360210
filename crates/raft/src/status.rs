//! The state of a member, for monitoring.

use crate::progress::{Flow, Progress};
use crate::raft::Raft;
use crate::ready::RoleKind;
use crate::role::Role;
use crate::types::{ConfState, HardState, Index, NodeId, Term};

/// The state of one member at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The ID of this member.
    pub id: NodeId,
    /// The role.
    pub role: RoleKind,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Term, vote and commit index, durable or not.
    pub hard_state: HardState,
    /// The index before the first entry in memory.
    pub begin: Index,
    /// The last entry.
    pub last: Index,
    /// That entry's term.
    pub last_term: Term,
    /// The last entry that is durable here.
    pub stable: Index,
    /// The last entry that the state machine has applied.
    pub applied: Index,
    /// Bytes of the log in memory.
    pub log_bytes: usize,
    /// The configuration in force here.
    pub conf_state: ConfState,
    /// Reads that wait for a read index.
    pub reads_waiting: usize,
    /// The member that this leader transfers its leadership to.
    pub transferee: Option<NodeId>,
    /// The other members as the leader knows them, in ascending order of their ids; empty unless this member
    /// leads.
    pub peers: Vec<PeerStatus>,
}

/// The progress of another member, as the leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The ID of the other member.
    pub id: NodeId,
    /// The member's log is known to equal the leader's up to here.
    pub matched: Index,
    /// The next entry to send.
    pub next: Index,
    /// How entries are sent.
    pub flow: FlowKind,
    /// The number of appends that were sent to the member and are not acknowledged yet.
    pub window: usize,
    /// Bytes of appends that are not acknowledged.
    pub window_bytes: usize,
    /// True if the member has responded since the leader last checked its quorum, which it does each election
    /// timeout. Just after that check it is false for all members.
    pub active: bool,
    /// True if the member receives the log and has no vote.
    pub learner: bool,
}

/// How a leader sends entries to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FlowKind {
    /// One append at a time, until one matches.
    Probe,
    /// Many at a time, without waiting for responses.
    Replicate,
    /// No appends are sent, since a snapshot is on its way.
    Snapshot,
}

impl Raft {
    /// The state of this member. On a leader, each call builds a new list of all peers.
    pub fn status(&self) -> Status {
        let (peers, transferee, reads) = match &self.role {
            Role::Leader(leader) => {
                let peer = |(id, progress): (&NodeId, &Progress)| self.peer_status(*id, progress);
                let transferee = leader.transfer.as_ref().map(|transfer| transfer.to);
                (leader.progress.iter().map(peer).collect(), transferee, leader.reads.len())
            }
            Role::Follower(follower) => (Vec::new(), None, follower.forwarded.len()),
            Role::Candidate(_) => (Vec::new(), None, 0),
        };
        Status {
            id: self.state.config.id,
            role: self.role.kind(),
            leader: self.leader(),
            hard_state: self.hard_state(),
            begin: self.state.log.begin(),
            last: self.state.log.last(),
            last_term: self.state.log.last_term(),
            stable: self.state.log.stable(),
            applied: self.state.log.applied(),
            log_bytes: self.state.log.bytes(),
            conf_state: self.state.membership.clone(),
            reads_waiting: reads,
            transferee,
            peers,
        }
    }

    /// The index after which another member may still need the log. Every responsive member has the entries
    /// up to that index, or is being sent a snapshot of them. `None` if this member does not lead, or if no
    /// member responds.
    pub fn needed_after(&self) -> Option<Index> {
        let Role::Leader(leader) = &self.role else { return None };
        // A member that is receiving a snapshot counts even while it is silent. If a single call left that
        // member out, the caller could drop the entries after the snapshot, and the member would need another
        // long transfer.
        let counted = leader.progress.values().filter(|progress| {
            let responds = progress.active || progress.silent < self.state.config.election_ticks;
            responds || matches!(progress.flow, Flow::Snapshot { .. })
        });
        let positions = counted.map(|progress| progress.matched.max(progress.snapshot));
        // Before its first response, nothing is known of a member's log.
        positions.filter(|position| *position > Index(0)).min()
    }

    fn peer_status(&self, id: NodeId, progress: &Progress) -> PeerStatus {
        let (flow, window, window_bytes) = match &progress.flow {
            Flow::Probe { .. } => (FlowKind::Probe, 0, 0),
            Flow::Replicate { window, .. } => (FlowKind::Replicate, window.len(), window.bytes()),
            Flow::Snapshot { .. } => (FlowKind::Snapshot, 0, 0),
        };
        PeerStatus {
            id,
            matched: progress.matched,
            next: progress.next,
            flow,
            window,
            window_bytes,
            active: progress.active,
            learner: self.state.membership.is_learner(id),
        }
    }
}
