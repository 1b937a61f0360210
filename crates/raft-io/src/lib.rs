//! Storage and transport for [`raft`]: a [`Log`] in a file, and a [`Network`] over TCP. Both use only the
//! standard library, and are small enough to be read, copied and changed.
//!
//! The README of `cairn-raft` has a complete example: a replicated counter in about 60 lines. `raft::guide`
//! explains each step of such a program.
//!
//! There is no authentication or encryption: use a private network, or send the messages over TLS yourself.

mod log;
mod network;

pub use log::Log;
pub use network::{Event, Network, Stranger};
