//! The basic types: distinct types for numbers that must not be confused, log entries, and the state on disk.

use std::fmt;
use std::sync::Arc;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

number! {
    /// A member of the cluster. Zero is not a valid ID: on the wire it stands for "none".
    NodeId
}
number! {
    /// A period with at most one leader. Each election begins another one.
    Term
}
number! {
    /// A position in the log. The first entry has 1; zero is the position before it.
    Index
}
number! {
    /// Names one write handed to storage; later writes have larger ids.
    PersistId
}
number! {
    /// Identifies a read that waits for its read index. The caller chooses it.
    ReadId
}

/// Indexes and terms are below this, so that counting on from them cannot overflow.
pub const NUMBER_LIMIT: u64 = 1 << 63;

impl Term {
    /// The term after this one.
    pub fn next(self) -> Term {
        Term(self.0 + 1)
    }
}

impl Index {
    /// The next index.
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }

    /// The index before; that of 0 is 0.
    pub fn prev(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
}

/// The type of an entry, as in raftpb.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A command for the replicated machine; empty bytes are a no-op.
    #[default]
    Normal,
    /// An encoded `raftpb.ConfChange`.
    ConfChange,
    /// An encoded `raftpb.ConfChangeV2`; empty bytes leave a joint configuration.
    ConfChangeV2,
    /// A type with this number, below 128, that only later versions know. It goes through the log like any
    /// other entry; the state machine decides whether it can be applied.
    Unknown(u8),
}

impl EntryKind {
    /// The number in raftpb.
    pub fn number(self) -> u8 {
        match self {
            EntryKind::Normal => 0,
            EntryKind::ConfChange => 1,
            EntryKind::ConfChangeV2 => 2,
            EntryKind::Unknown(number) => number,
        }
    }

    /// The type with this number; none if the number takes more than one byte on the wire.
    pub fn of(number: u64) -> Option<EntryKind> {
        match number {
            0 => Some(EntryKind::Normal),
            1 => Some(EntryKind::ConfChange),
            2 => Some(EntryKind::ConfChangeV2),
            number => u8::try_from(number).ok().filter(|number| *number < 0x80).map(EntryKind::Unknown),
        }
    }
}

/// An entry of the log. Cloning shares the bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The term of the leader that created it.
    pub term: Term,
    /// The entry's position in the log.
    pub index: Index,
    /// What `data` means.
    pub kind: EntryKind,
    /// The payload, opaque to Raft unless it changes the configuration.
    pub data: Arc<[u8]>,
}

impl Entry {
    /// The bytes that every limit counts for this entry: the payload, the struct, and the two reference
    /// counts of the `Arc`.
    pub fn size(&self) -> usize {
        self.data.len() + size_of::<Entry>() + 2 * size_of::<usize>()
    }

    /// Whether it changes the configuration.
    pub fn is_conf_change(&self) -> bool {
        matches!(self.kind, EntryKind::ConfChange | EntryKind::ConfChangeV2)
    }
}

/// What a member must remember besides its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The newest term seen.
    pub term: Term,
    /// The candidate that got this member's vote in that term.
    pub vote: Option<NodeId>,
    /// The last entry known to be committed. After a crash, the stored index may be lower than the one that
    /// was known. That only delays applying, and is safe.
    pub commit: Index,
}

impl HardState {
    /// True if a member may store this after `before`: its term never falls, and it never changes its vote
    /// within a term.
    pub fn may_follow(&self, before: &HardState) -> bool {
        self.term > before.term
            || self.term == before.term && (before.vote.is_none() || before.vote == self.vote)
    }
}

/// The cluster's configuration, `raftpb.ConfState`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfState {
    /// The voters. In a joint configuration: those of the new majority.
    pub voters: Vec<NodeId>,
    /// Members that receive the log and have no vote.
    pub learners: Vec<NodeId>,
    /// The voters of the old majority in a joint configuration, else empty.
    pub voters_outgoing: Vec<NodeId>,
    /// Voters of the old majority that become learners when the joint configuration is left.
    pub learners_next: Vec<NodeId>,
    /// Whether the leader leaves the joint configuration by itself.
    pub auto_leave: bool,
}

/// The position of a snapshot in the log, and the configuration there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The configuration after the entry at `index`.
    pub conf_state: ConfState,
    /// The last entry the snapshot contains.
    pub index: Index,
    /// That entry's term.
    pub term: Term,
}

/// A snapshot. `data` is opaque to Raft; a large state may be sent by other means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The snapshot's position in the log, and the configuration there.
    pub meta: SnapshotMeta,
    /// The state, or whatever the receiver needs to find it.
    pub data: Arc<[u8]>,
}

/// The state on disk that a member starts from, if its state machine knows by itself what it has applied.
/// [`crate::Stored::restore_at`] creates this value. A member with any other state machine starts with
/// [`crate::Raft::start`] instead.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    /// The last hard state on disk.
    pub hard_state: HardState,
    /// Where the log begins: `index` and `term` of the entry before the first of `entries`.
    ///
    /// Its `conf_state` is the configuration at `applied`, which may be newer than the one at `index`: with
    /// an older one this member would miss voters, and could elect itself without them.
    pub snapshot: SnapshotMeta,
    /// The log after `snapshot.index`, without gaps.
    pub entries: Vec<Entry>,
    /// The last entry that the state machine has applied. Never below `snapshot.index`.
    pub applied: Index,
}
