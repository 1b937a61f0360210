//! The members of the cluster, and how they change.
//!
//! A simple change adds or removes at most one voter, so that the old majority and the new one overlap. Any
//! other change goes through a joint configuration, in which both the old majority (`voters_outgoing`) and
//! the new one (`voters`) must agree. An empty change ends the joint configuration. Raft and the state
//! machine both compute the next configuration with [`ConfState::changed`], so they get the same one.

mod change;

pub use change::{Change, ChangeKind, ConfChange, ConfChangeV2, Transition};

use crate::types::{ConfState, NodeId};
use std::fmt;

/// The reason why a configuration, or a change of it, is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipError {
    /// The configuration is joint, and must be left before any other change.
    AlreadyJoint,
    /// There is no joint configuration to leave.
    NotJoint,
    /// No voter would be left.
    NoVoters,
    /// More than one voter would change without a joint configuration.
    TooMuchAtOnce,
    /// The lists contradict each other about this member.
    Inconsistent(NodeId),
}

impl fmt::Display for MembershipError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MembershipError::AlreadyJoint => write!(f, "the joint configuration must be left first"),
            MembershipError::NotJoint => write!(f, "there is no joint configuration to leave"),
            MembershipError::NoVoters => write!(f, "no voter would be left"),
            MembershipError::TooMuchAtOnce => {
                write!(f, "more than one voter would change without a joint configuration")
            }
            MembershipError::Inconsistent(id) => {
                write!(f, "the membership configuration is inconsistent for member {:x}", id.0)
            }
        }
    }
}

impl std::error::Error for MembershipError {}

impl ConfState {
    /// A configuration of these voters, without learners.
    pub fn of(voters: impl IntoIterator<Item = NodeId>) -> ConfState {
        ConfState { voters: sorted(voters.into_iter().collect()), ..ConfState::default() }
    }

    /// True if two majorities must agree.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// True if `id` is a voter in either majority.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// True if `id` is a learner.
    pub fn is_learner(&self, id: NodeId) -> bool {
        self.learners.contains(&id)
    }

    /// True if `id` is a voter or a learner.
    pub fn contains(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.is_learner(id)
    }

    /// All voters and learners, in ascending order.
    pub fn members(&self) -> Vec<NodeId> {
        sorted([&self.voters[..], &self.voters_outgoing, &self.learners].concat())
    }

    /// The voters of the new majority, and the voters of the old one. The second list is empty unless the
    /// configuration is joint.
    pub fn sides(&self) -> [&[NodeId]; 2] {
        [&self.voters, &self.voters_outgoing]
    }

    /// The configuration after `change`.
    ///
    /// # Errors
    /// If the change does not fit this configuration; then nothing changes, on every member alike.
    pub fn changed(&self, change: &ConfChangeV2) -> Result<ConfState, MembershipError> {
        let next = match change.enters_joint() {
            _ if change.leaves_joint() => self.leave_joint()?,
            _ if self.is_joint() => return Err(MembershipError::AlreadyJoint),
            Some(auto_leave) => self.enter_joint(auto_leave, &change.changes)?,
            None => self.simply_changed(&change.changes)?,
        };
        next.check()?;
        Ok(next)
    }

    fn simply_changed(&self, changes: &[Change]) -> Result<ConfState, MembershipError> {
        let mut next = self.clone();
        next.edit(changes)?;
        let added = next.voters.iter().filter(|id| !self.voters.contains(id)).count();
        let removed = self.voters.iter().filter(|id| !next.voters.contains(id)).count();
        if added + removed > 1 { Err(MembershipError::TooMuchAtOnce) } else { Ok(next) }
    }

    fn enter_joint(&self, auto_leave: bool, changes: &[Change]) -> Result<ConfState, MembershipError> {
        if self.voters.is_empty() {
            return Err(MembershipError::NoVoters);
        }
        let mut next = self.clone();
        next.voters_outgoing = self.voters.clone();
        next.edit(changes)?;
        next.auto_leave = auto_leave;
        Ok(next)
    }

    fn leave_joint(&self) -> Result<ConfState, MembershipError> {
        if !self.is_joint() {
            return Err(MembershipError::NotJoint);
        }
        let learners = sorted([&self.learners[..], &self.learners_next].concat());
        Ok(ConfState { voters: self.voters.clone(), learners, ..ConfState::default() })
    }

    fn edit(&mut self, changes: &[Change]) -> Result<(), MembershipError> {
        for change in changes {
            // A change that the state machine has refused has id 0, and changes nothing.
            if change.node == NodeId(0) {
                continue;
            }
            match change.kind {
                ChangeKind::AddNode => {
                    self.forget(change.node);
                    self.voters.push(change.node);
                }
                ChangeKind::AddLearnerNode => {
                    self.forget(change.node);
                    // A demoted voter stays in the old majority until the joint configuration is left.
                    if self.voters_outgoing.contains(&change.node) {
                        self.learners_next.push(change.node);
                    } else {
                        self.learners.push(change.node);
                    }
                }
                ChangeKind::RemoveNode => self.forget(change.node),
                ChangeKind::UpdateNode => {}
            }
        }
        if self.voters.is_empty() {
            return Err(MembershipError::NoVoters);
        }
        for list in [&mut self.voters, &mut self.learners, &mut self.learners_next] {
            list.sort_unstable();
        }
        Ok(())
    }

    /// Removes `id` from all lists but the old majority.
    fn forget(&mut self, id: NodeId) {
        for list in [&mut self.voters, &mut self.learners, &mut self.learners_next] {
            list.retain(|other| *other != id);
        }
    }

    /// Sorts every list and checks that they agree with each other.
    ///
    /// # Errors
    /// If the lists contradict each other.
    pub fn normalized(mut self) -> Result<ConfState, MembershipError> {
        for list in [&mut self.voters, &mut self.learners, &mut self.voters_outgoing, &mut self.learners_next]
        {
            list.sort_unstable();
        }
        self.check()?;
        Ok(self)
    }

    fn check(&self) -> Result<(), MembershipError> {
        for list in [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next] {
            if let Some(pair) = list.windows(2).find(|pair| pair[0] >= pair[1]) {
                return Err(MembershipError::Inconsistent(pair[1]));
            }
            if list.first() == Some(&NodeId(0)) {
                return Err(MembershipError::Inconsistent(NodeId(0)));
            }
        }
        if let Some(id) = self.learners.iter().find(|id| self.is_voter(**id)) {
            return Err(MembershipError::Inconsistent(*id));
        }
        let misplaced = |id: &&NodeId| !self.voters_outgoing.contains(id) || self.voters.contains(id);
        if let Some(id) = self.learners_next.iter().find(misplaced) {
            return Err(MembershipError::Inconsistent(*id));
        }
        if self.auto_leave && !self.is_joint() {
            return Err(MembershipError::NotJoint);
        }
        if self.voters.is_empty() && !self.voters_outgoing.is_empty() {
            return Err(MembershipError::NoVoters);
        }
        Ok(())
    }
}

fn sorted(mut ids: Vec<NodeId>) -> Vec<NodeId> {
    ids.sort_unstable();
    ids.dedup();
    ids
}
