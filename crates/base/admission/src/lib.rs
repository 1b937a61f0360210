//! Admission control: one memory budget for the work in flight, and fair turns for long work.
//!
//! # The problem
//! A request of fifty bytes can ask for the whole store, and a client can send a thousand of them and read
//! none. A member that starts every request at once runs out of memory, and all other clients wait behind
//! that one.
//!
//! # The idea
//! The member measures the memory of its process ([`Budget::measured`]). Memory is *short* once that exceeds
//! the *mark*, which is two thirds of the member's memory limit, or that limit minus 1 GiB if the limit is
//! large. A call holds a [`Permit`] for each [`Resource`] that it uses:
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
//! 1. **Any call may use the memory that is free.** `Requests`, `Responses` and `Parts` are *promised*: they
//!    are reserved before they are allocated, and wait for room. `Queue`, `Calls` and `Watchers` count memory
//!    that exists already, and are refused if memory is short. Promised memory that is not allocated yet
//!    never causes a refusal. A connection that holds promised memory leaves room for connections that hold
//!    none, so that slow links do not stop other clients.
//! 2. **Each resource has a *floor*, and each connection an *allowance*:** amounts that are granted even if
//!    memory is short. A call reserves `Requests`, `Responses` and `Parts` in that order, and never waits for
//!    a resource that it holds. So the floors let every call finish.
//! 3. **Nothing overtakes the request whose turn is next**, unless that request waits for what its own
//!    connection holds. Turns go by user and then by connection, weighted by cost (weighted fair queueing).
//!    Work that is too short to move to another thread takes turns on the thread of its connection
//!    ([`Budget::pace`]).
//! 4. **A call is canceled only if its client makes no progress**, and only if it holds a resource that other
//!    calls lack ([`Budget::should_cancel_response`]).
//!
//! A *list* is the response to a range request. The cost of work is measured in *keys*: one key is the time
//! that visiting one key of the index needs. Memory is *critical* once the process is more than halfway from
//! the mark to the limit; most allowances are then withdrawn.
//!
//! # Left out
//! Nothing here reads a clock or knows a request. The caller estimates costs, drops a wait whose deadline has
//! passed, and counts the seconds without progress. Raft, lease renewals and health checks never come here.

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
