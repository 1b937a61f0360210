//! Configuration changes, and their bytes.
//!
//! These are the only entries that Raft decodes. A leader has to read a change, in order to refuse one that
//! is invalid in the current configuration.

use crate::codec::{DecodeError, Fields, Value, put_bytes, put_number};
use crate::types::{EntryKind, NodeId};
use std::sync::Arc;

/// The kind of a change to one member, with raftpb's numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ChangeKind {
    /// The member becomes a voter. It was a learner, or no member.
    #[default]
    AddNode,
    /// The member leaves the cluster.
    RemoveNode,
    /// The member's role stays. Only the context carries new information about it.
    UpdateNode,
    /// The member becomes a learner. It was a voter, or no member.
    AddLearnerNode,
}

/// `raftpb.ConfChangeSingle`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The member; zero for a change that the state machine has refused.
    pub node: NodeId,
}

/// `raftpb.ConfChange`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfChange {
    /// The proposer's ID for the change.
    pub id: u64,
    /// The change.
    pub change: Change,
    /// Opaque to Raft.
    pub context: Arc<[u8]>,
}

/// How the cluster gets from one configuration to the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Transition {
    /// Directly for a single change. Otherwise through a joint configuration, which the leader leaves by
    /// itself.
    #[default]
    Auto,
    /// Through a joint configuration, which the leader leaves by itself.
    JointImplicit,
    /// Through a joint configuration, which another change must leave.
    JointExplicit,
}

/// `raftpb.ConfChangeV2`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChangeV2 {
    /// The way to the next configuration.
    pub transition: Transition,
    /// The changes. An empty list means that the cluster leaves the joint configuration.
    pub changes: Vec<Change>,
    /// Opaque to Raft.
    pub context: Arc<[u8]>,
}

impl Change {
    /// `node` becomes a voter. Add it as a learner first, and promote it once it has caught up, because even
    /// an unreachable voter counts when the size of a majority is computed.
    pub fn add_voter(node: NodeId) -> Change {
        Change { kind: ChangeKind::AddNode, node }
    }

    /// `node` becomes a learner, which receives the log and has no vote.
    pub fn add_learner(node: NodeId) -> Change {
        Change { kind: ChangeKind::AddLearnerNode, node }
    }

    /// `node` leaves the cluster. Its id must never be used again.
    pub fn remove(node: NodeId) -> Change {
        Change { kind: ChangeKind::RemoveNode, node }
    }
}

impl From<Change> for ConfChangeV2 {
    fn from(change: Change) -> ConfChangeV2 {
        ConfChangeV2 { changes: vec![change], ..ConfChangeV2::default() }
    }
}

impl From<ConfChange> for ConfChangeV2 {
    fn from(old: ConfChange) -> ConfChangeV2 {
        ConfChangeV2 { transition: Transition::Auto, changes: vec![old.change], context: old.context }
    }
}

impl ConfChangeV2 {
    /// True if it leaves a joint configuration.
    pub fn leaves_joint(&self) -> bool {
        self.transition == Transition::Auto && self.changes.is_empty()
    }

    /// `None` if this change enters no joint configuration. Otherwise, whether the leader leaves that
    /// configuration automatically.
    pub fn enters_joint(&self) -> Option<bool> {
        match self.transition {
            Transition::Auto => (self.changes.len() > 1).then_some(true),
            Transition::JointImplicit => Some(true),
            Transition::JointExplicit => Some(false),
        }
    }

    /// True if `kind` states a `ConfChange` but `data` encodes a `ConfChangeV2`, or the reverse. Such bytes
    /// would decode without an error, since unknown fields are skipped, and would change nothing.
    pub(crate) fn is_mistaken(kind: EntryKind, data: &[u8]) -> bool {
        let mut fields = Fields(data);
        // Fields 2 and 3 are numbers in a `ConfChange` (kind and member), and bytes in a `ConfChangeV2`
        // (changes and context).
        match kind {
            EntryKind::ConfChange => {
                data.is_empty() || fields.any(|field| matches!(field, Ok((2 | 3, Value::Bytes(_)))))
            }
            EntryKind::ConfChangeV2 => fields.any(|field| matches!(field, Ok((2 | 3, Value::Number(_))))),
            EntryKind::Normal | EntryKind::Unknown(_) => false,
        }
    }

    /// Decodes the payload of an entry of this type.
    ///
    /// # Errors
    /// If `data` is malformed, or if `kind` is not one of the two types of configuration change.
    pub fn decode(kind: EntryKind, data: &[u8]) -> Result<ConfChangeV2, DecodeError> {
        match kind {
            EntryKind::Normal | EntryKind::Unknown(_) => Err(DecodeError::Malformed),
            EntryKind::ConfChange => ConfChange::decode(data).map(ConfChangeV2::from),
            EntryKind::ConfChangeV2 => {
                let mut out = ConfChangeV2::default();
                for field in Fields(data) {
                    match field? {
                        (1, Value::Number(n)) => {
                            out.transition = match n {
                                0 => Transition::Auto,
                                1 => Transition::JointImplicit,
                                2 => Transition::JointExplicit,
                                _ => return Err(DecodeError::Malformed),
                            }
                        }
                        (2, Value::Bytes(bytes)) => out.changes.push(Change::decode(bytes)?),
                        (3, Value::Bytes(bytes)) => out.context = bytes.into(),
                        _ => {}
                    }
                }
                Ok(out)
            }
        }
    }

    /// Encodes it as the payload of an entry of type [`EntryKind::ConfChangeV2`].
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_number(&mut out, 1, self.transition as u64);
        for change in &self.changes {
            put_bytes(&mut out, 2, &change.encode());
        }
        if !self.context.is_empty() {
            put_bytes(&mut out, 3, &self.context);
        }
        // A change that leaves a joint configuration and has no context must be encoded as zero bytes, as
        // etcd's Raft encodes it.
        if self.leaves_joint() && self.context.is_empty() { Vec::new() } else { out }
    }
}

impl ConfChange {
    /// Decodes the payload of an entry of type [`EntryKind::ConfChange`].
    ///
    /// # Errors
    /// If the bytes are not a `raftpb.ConfChange`.
    pub fn decode(data: &[u8]) -> Result<ConfChange, DecodeError> {
        let mut out = ConfChange { id: 0, change: Change::default(), context: Arc::new([]) };
        for field in Fields(data) {
            match field? {
                (1, Value::Number(n)) => out.id = n,
                (2, Value::Number(n)) => out.change.kind = kind(n)?,
                (3, Value::Number(n)) => out.change.node = NodeId(n),
                (4, Value::Bytes(bytes)) => out.context = bytes.into(),
                _ => {}
            }
        }
        Ok(out)
    }

    /// Encodes it as `raftpb.ConfChange`.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_number(&mut out, 1, self.id);
        put_number(&mut out, 2, self.change.kind as u64);
        put_number(&mut out, 3, self.change.node.0);
        if !self.context.is_empty() {
            put_bytes(&mut out, 4, &self.context);
        }
        out
    }
}

impl Change {
    fn decode(data: &[u8]) -> Result<Change, DecodeError> {
        let mut out = Change::default();
        for field in Fields(data) {
            match field? {
                (1, Value::Number(n)) => out.kind = kind(n)?,
                (2, Value::Number(n)) => out.node = NodeId(n),
                _ => {}
            }
        }
        Ok(out)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_number(&mut out, 1, self.kind as u64);
        put_number(&mut out, 2, self.node.0);
        out
    }
}

fn kind(n: u64) -> Result<ChangeKind, DecodeError> {
    match n {
        0 => Ok(ChangeKind::AddNode),
        1 => Ok(ChangeKind::RemoveNode),
        2 => Ok(ChangeKind::UpdateNode),
        3 => Ok(ChangeKind::AddLearnerNode),
        _ => Err(DecodeError::Malformed),
    }
}
