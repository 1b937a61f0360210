//! Raft: several members agree on one log.
//!
//! ```
//! use raft::{Config, NodeId, Proposal, Raft, Stored};
//!
//! let mut raft = Raft::start(Config::member(NodeId(1)), &[NodeId(1)], Stored::default())?;
//! let mut agreed = Vec::new();
//! while agreed.is_empty() {
//!     raft.tick();
//!     if raft.takes_proposals() {
//!         raft.propose(vec![Proposal::command(1, "hello")]);
//!     }
//!     while let Some(ready) = raft.ready() {
//!         // `ready.messages` go to the other members. This cluster has none.
//!         if let Some(persist) = ready.persist {
//!             // `persist.encode()` goes to the disk.
//!             raft.persisted(persist.id);
//!         }
//!         raft.apply(ready.committed, |entry| agreed.push(entry.data.to_vec()));
//!     }
//! }
//! assert_eq!(agreed[0], b"hello");
//! # Ok::<(), raft::Error>(())
//! ```
//!
//! Begin with [`guide`], which continues this example with a storage of 40 lines of code, a restart, and a
//! key-value map that is replicated on three machines. Test your own program with [`testing`]. The crate
//! `cairn-raft-io` has a file for the log and TCP for the messages.
//!
//! # The problem
//!
//! Every member of a cluster applies the same commands in the same order. Members crash and lose what was not
//! durable. Messages are lost, delayed and reordered. Still no two members may apply different entries at the
//! same index, no acknowledged entry may be lost, and the cluster works as long as a majority can
//! communicate.
//!
//! # The idea
//!
//! Each term has at most one leader, elected by a majority. Each member votes once in a term, and only for a
//! candidate whose log is at least as complete as its own. Only the leader appends entries, and followers
//! make their logs equal to its log. An entry is committed when it, or a later entry, is of the leader's own
//! term *and* durable on a majority. Every later leader then has the entry.
//!
//! # A value that the caller drives
//!
//! | the caller reports | with |
//! |---|---|
//! | a message has arrived, time has passed | [`Raft::step`], [`Raft::tick`] |
//! | a client wants something | [`Raft::propose`], [`Raft::read_index`] |
//! | a write is durable, entries are applied | [`Raft::persisted`], [`Raft::apply`] |
//!
//! After each of them, [`Raft::ready`] returns what is to be done. The crate does no I/O, reads no clock,
//! starts no thread, and takes its random numbers from a seed: the same calls give the same results. Only
//! [`Config::member`], which draws a seed, and [`testing`], which runs whole programs, are exceptions.
//!
//! # Writes that overlap
//!
//! A disk is slow, so only what depends on a write waits for it. Each [`Persist`] has a number, several may
//! be under way, and [`Raft::persisted`] reports which are durable.
//!
//! | what | waits until |
//! |---|---|
//! | a leader's append, a heartbeat, its response | nothing: it may leave before the leader's own write |
//! | an acknowledgement, a vote | the write that it depends on, and all before, are durable |
//! | a request for a vote | the candidate's own term, vote and log are durable |
//! | the leader counting itself | its own write is durable: a lone voter commits only durable entries |
//! | applying an entry | it is committed, and durable here |
//!
//! Raft itself holds back the messages that have to wait; its code calls them *promises*. When a write is
//! reported as durable, its entries count as durable, except those that a newer leader has overwritten since
//! the write began.
//!
//! In this example, member 1 leads term 2, and all entries are of that term. `x` is a durable entry, and `o`
//! is on its way to the disk. The column `matched` has each member's last durable index, and the last column
//! explains what the leader may commit:
//!
//! ```text
//!            index   5  6  7  8        matched   may commit
//!   member 1  (2)    x  x  o  o  self: 6         6: it is durable on a majority, {1, 2}, and its
//!   member 2         x  x  x  o        7            term is 2. Not 7: two members have it, but it is
//!   member 3         x  o              5            durable on member 2 alone.
//! ```
//!
//! # Slow disks
//!
//! An election needs two syncs in a row, the candidate's and a voter's, and succeeds however long they last:
//!
//! - While its term or vote is being written, a member's election timer is paused and it grants no pre-vote.
//! - A candidate whose timeout has expired still counts the votes of its term while it asks for pre-votes.
//! - The timeout grows with the measured duration of the write, and doubles when votes arrive for an
//!   abandoned term.
//!
//! # What is left out
//!
//! Lease reads, which rely on the leader's clock instead of a quorum. They are right only if no clock and no
//! process stands still for longer than assumed, if members that restart refuse to vote for an election
//! timeout, and if no leadership was transferred in this term. Instead, all waiting reads share one round of
//! heartbeats, a *read round*.
//!
//! The meaning of commands is also left to the caller: entries are opaque bytes, except for configuration
//! changes, which [`membership`] decodes.
//!
//! # Reading the source
//!
//! A section number such as §5.3 refers to the Raft paper, and "thesis" to Diego Ongaro's dissertation.
//! `planted::is` enables a deliberate bug, in test builds only. An index is *stable* if the log is durable up
//! to it on this member. An *announcement* is a heartbeat with the leader's stable index, which lets a
//! follower commit by itself (`shortcuts.rs`). A member is *recovering* while it lacks entries that it has
//! acknowledged, and it *disputes* a leader whose log conflicts with its committed entries (`recovery.rs`).
//! The flag `dirty` means that [`Raft::ready`] may have something to return.

mod bootstrap;
pub mod codec;
mod config;
mod error;
pub mod etcd;
#[cfg_attr(not(doctest), doc = include_str!("guide.md"))]
#[allow(clippy::test_attr_in_doctest)] // They are tests of the program that the guide shows.
pub mod guide {}
mod history;
mod log;
mod machine;
pub mod membership;
mod message;
mod planted;
mod progress;
pub mod quorum;
mod raft;
mod read;
mod ready;
mod recovery;
mod refusal;
mod rng;
mod role;
mod shortcuts;
mod state;
mod status;
mod stored;
pub mod testing;
mod timing;
mod types;

pub use bootstrap::{bootstrap, cluster_id};
#[doc(hidden)] // They are documented in the module `etcd`.
pub use bootstrap::{conf_state_after, force_new_cluster};
pub use config::{Config, Limits};
pub use error::Error;
pub use history::History;
pub use membership::{Change, ChangeKind, ConfChange, ConfChangeV2, MembershipError, Transition};
pub use message::{Body, Context, Message, Rejection, VoteReply, VoteRequest};
pub use raft::Raft;
pub use ready::{DropReason, LogRead, Persist, Proposal, ReadOutcome, Ready, RoleKind, SoftState};
pub use recovery::Recovery;
pub use refusal::Refusal;
pub use status::{FlowKind, PeerStatus, Status};
pub use stored::Stored;
pub use types::{
    ConfState, Entry, EntryKind, HardState, Index, NUMBER_LIMIT, NodeId, PersistId, ReadId, Restored,
    Snapshot, SnapshotMeta, Term,
};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
