//! Admission control: one memory budget for the work in flight, and fair turns for long work.
//!
//! # The problem
//! A request of fifty bytes can ask for the whole store, and a client can send a thousand of them and read none. A member
//! that starts every request at once runs out of memory, and all other clients wait behind that one.
//!
//! # The idea
//! A request reserves what it needs before it allocates, and holds a [`Permit`] until the memory is freed. What does not
//! fit waits. A [`Budget`] has one pool for each [`Resource`]:
//!
//! | resource | unit | reserved for |
//! |---|---|---|
//! | `Requests` | bytes | a long request, from its first bytes until it is applied |
//! | `Responses` | bytes | a long response or a step through history, until it is written to the socket |
//! | `Queue` | bytes | a request that waits for any other resource. If this one is full, the request is refused |
//! | `Reads` | threads | a long walk through the index, or one part of a long list |
//! | `Writes` | keys | a write that visits many keys, for which all other entries have to wait |
//! | `Watchers` | bytes | a watcher, or the receive buffer of a stream, until it ends. One that does not fit is refused at once |
//! | `Calls` | bytes | a short call, while many are in flight. One that does not fit is refused at once |
//! | `Snapshots` | threads | a snapshot that is sent to a client |
//! | `Hashes` | threads | a hash of the whole store that a client asks for |
//!
//! Work that is too short for another thread takes turns on the thread of its connection ([`Budget::pace`]).
//!
//! A request takes resources in the order `Requests`, `Responses`, then `Reads` or `Writes`, and waits for each at most once
//! while it holds an earlier one. So requests cannot wait for each other in a circle.
//!
//! Four rules keep one client from affecting the others:
//!
//! - **A modest client never waits.** Each connection has a small allowance of its own, which no other one can use.
//! - **A connection holds no more than it leaves free.** One connection gets half of a pool, two get a third each, and so
//!   on. So there is room for a new client even if the others have stopped reading, and the heaviest is refused first.
//!   Long messages leave room for shorter ones.
//! - **Waiting requests take turns**, by user and then by connection, weighted by their cost (weighted fair queueing).
//!   Every second response is the newest one, which therefore does not wait for a whole round of stalled readers.
//! - **[`Class::Priority`] goes first**, for three of four turns, and has an eighth of each pool that the others cannot use.
//!
//! The pools count only what was reserved. The member also measures what the process really uses, and the pools of memory shrink
//! to a quarter as that approaches the limit ([`Budget::set_headroom`]).
//!
//! # Left out
//! Nothing here reads a clock or knows a request. The caller estimates costs, drops a wait whose deadline has passed, and
//! ends the call of a client that does not read. Raft, lease renewals and health checks never come here.

mod budget;
mod connection;
mod growth;
mod limit;
mod pace;
mod pool;
mod refusals;
mod stream_buffer;
#[cfg(test)]
mod tests;

pub use budget::{Budget, CALL_BYTES, Class, Client, Mode, Overloaded, Permit, Resource};
pub use connection::{Connection, SMALL};
pub use limit::{MemoryLimit, Shares, system_limit};
pub use pace::PACED_KEYS;
pub use pool::{Usage, Waiting};
pub use refusals::{Refusals, Refused};
pub use stream_buffer::StreamBuffer;
