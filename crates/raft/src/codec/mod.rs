//! The protobuf encoding of what members send each other and write to their disks, as in `raftpb`.
//!
//! These are the messages of etcd's `raft.proto`, so etcd and this crate can each read what the other has
//! sent or stored. Each type has `encode` and `decode`:
//!
//! | type | message of `raftpb` |
//! |---|---|
//! | [`Message`](crate::Message) | `Message` |
//! | [`Entry`](crate::Entry) | `Entry` |
//! | [`HardState`](crate::HardState) | `HardState` |
//! | [`Snapshot`](crate::Snapshot) | `Snapshot` |
//! | [`SnapshotMeta`](crate::SnapshotMeta) | `SnapshotMetadata` |
//! | [`ConfState`](crate::ConfState) | `ConfState` |
//! | [`ConfChange`](crate::ConfChange), [`ConfChangeV2`](crate::ConfChangeV2) | the same |
//!
//! The encoding does not mark where a message ends: put its length before it, and add a checksum on a disk.
//!
//! ```
//! use raft::{Body, Index, Message, NodeId, Term};
//!
//! let body = Body::Heartbeat { commit: Index(7), context: [].into() };
//! let message = Message { to: NodeId(2), from: NodeId(1), term: Term(5), body };
//! assert_eq!(message.encode(), [8, 8, 16, 2, 24, 1, 32, 5, 64, 7]);
//! assert_eq!(Message::decode(&message.encode()), Ok(message));
//! ```
//!
//! # What is read
//!
//! Bytes may come from anywhere, so values that no correct member sends are refused: a term or an index
//! beyond [`NUMBER_LIMIT`](crate::NUMBER_LIMIT), entries that do not follow each other, messages that a
//! member only sends to itself. Unknown fields of a message are skipped, since later versions of etcd add
//! some. Unknown fields of entries and of states are refused: a member that dropped them would store other
//! data than its peers.
//!
//! # Without copies
//!
//! [`write_message`] passes an encoded message to its caller piece by piece, without copying the payloads. An
//! encoded entry is its [`entry_head`], followed by its payload.

mod context;
mod message;
mod state;
mod wire;

use std::fmt;

pub(crate) use context::{HeartbeatContext, ReadContext};
pub use message::write_message;
pub use state::{entry_head, entry_place};
pub use wire::Head;
pub(crate) use wire::{Fields, Value, put_bytes, put_number};

/// The reason why bytes were not decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// The bytes are not a valid encoding of this type.
    Malformed,
    /// The type of the message is unknown, or one that members do not send.
    MessageType(u64),
    /// A heartbeat without sender and receiver. etcd sends it to keep an idle stream open.
    Idle,
    /// The fields contradict each other, or have values that no member writes.
    Senseless(&'static str),
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DecodeError::Malformed => write!(f, "malformed protobuf data"),
            DecodeError::MessageType(number) => write!(f, "unexpected message type {number}"),
            DecodeError::Idle => write!(f, "the message has no sender and no receiver"),
            DecodeError::Senseless(what) => write!(f, "invalid Raft data: {what}"),
        }
    }
}

impl std::error::Error for DecodeError {}

#[cfg(test)]
mod tests;
