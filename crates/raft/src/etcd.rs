//! Compatibility with etcd: clusters with members of both kinds, and functions that only servers like etcd
//! need.
//!
//! Messages are those of raftpb ([`codec`](crate::codec)), so etcd's members accept them. This crate differs
//! from etcd's Raft in these ways:
//!
//! - requests for votes wait for the disk, too: a candidate could otherwise crash, restart with a shorter
//!   log, and be elected in the same term by votes that its longer log had got;
//! - a member whose log has two configuration changes knows that the first is committed, since a leader
//!   appends one only after it has applied the one before;
//! - a refused vote contains the commit index, and a leader that has removed itself stays until a quorum of
//!   the members that are left knows, so that no member needs the vote of a removed one;
//! - all waiting reads share one round of heartbeats;
//! - a forwarded read gets its response or is dropped within an election timeout, and a response to a read of
//!   an earlier process is never mistaken for it;
//! - a follower that needs entries which are no longer in memory gets them from the leader's disk
//!   ([`Ready::log_reads`](crate::Ready::log_reads)), and a snapshot only if the disk does not have them
//!   either;
//! - a proposal may be bound to a term ([`Proposal::only_in`](crate::Proposal::only_in)): this member appends
//!   it as the leader of that term, or not at all, so that a deposed leader cannot act through the next one;
//! - if a connection shows that the leader's process has ended, there is an election at once
//!   ([`Raft::leader_gone`](crate::Raft::leader_gone));
//! - a member that learns that it has lost entries does not panic: it stops voting until the leader has sent
//!   them again ([`Raft::recovery`](crate::Raft::recovery));
//! - while a member leads, no message of an unknown member makes its followers follow another leader;
//! - messages are made once per [`Raft::ready`](crate::Raft::ready): a hundred proposals are one append.

pub use crate::bootstrap::{conf_state_after, force_new_cluster};
