//! Admission control: one memory budget for the work in flight, and fair turns for long work.
//!
//! # The problem
//! A request of fifty bytes can ask for the whole store, and a client can send a thousand of them and read none. A member
//! that starts every request at once runs out of memory, and all other clients wait behind that one.
//!
//! # The idea
//! The member measures its process ([`Budget::measured`]). Memory is *short* from a mark at two thirds of the limit. A call
//! holds a [`Permit`] for each [`Resource`] that it uses:
//!
//! | resource | unit | held for |
//! |---|---|---|
//! | `Requests` | bytes | a long request, from its first bytes until it is applied |
//! | `Responses` | bytes | what a response is made from: the references of a list, or a step through history |
//! | `Parts` | bytes | an encoded part of a response, until it is written to the socket |
//! | `Queue`, `Calls`, `Watchers` | bytes | a request that waits, a short call while many are in flight, a watcher or a stream |
//! | `Reads`, `PartReads` | threads | a long walk through the index, and reading a part of a list that has begun |
//! | `DiskReads` | threads | a read of rows that no cache has |
//! | `Writes` | keys | a long write, for which all other entries have to wait |
//! | `Snapshots`, `Hashes` | threads | a snapshot for a client, a hash of the whole store |
//!
//! 1. **All may use the memory that is free.** The first three are promised before they are allocated, and wait for room. The next
//!    three exist already, and are refused if memory is short. Promises never cause a refusal. A connection that holds some leaves
//!    room for those that hold none, so that slow links do not stop other clients.
//! 2. **Each resource has a floor, and each connection an allowance**, which are granted even if memory is short. A call takes the
//!    first three in their order, and never waits for one that it holds. So the floors let every call finish.
//! 3. **Nothing overtakes the request whose turn is next**, unless it waits for its own connection. Turns go by user
//!    and then by connection, weighted by cost (weighted fair queueing). Work that is too short for another thread takes turns
//!    on its own ([`Budget::pace`]).
//! 4. **Only a client without progress loses a call**, and only if it holds what others lack ([`Budget::gives_up_reader`]).
//!
//! # Left out
//! Nothing here reads a clock or knows a request. The caller estimates costs, drops a wait whose deadline has passed, and
//! counts the seconds without progress. Raft, lease renewals and health checks never come here.

mod budget;
mod connection;
mod gauge;
mod limit;
mod machine;
mod pace;
mod pool;
mod refusals;
mod stream_buffer;
#[cfg(test)]
mod tests;

pub use budget::{
    Budget, CALL_BYTES, Class, Client, DiskRead, Mode, Overloaded, Permit, Resource, WIDE_STREAM_WINDOW,
};
pub use connection::{Arrivals, Connection, OpenList, SMALL, Windows};
pub use limit::{MemoryLimit, Shares, system_limit};
pub use machine::Machine;
pub use pace::PACED_KEYS;
pub use pool::{Usage, Waiting};
pub use refusals::{Refusals, Refused};
pub use stream_buffer::StreamBuffer;
