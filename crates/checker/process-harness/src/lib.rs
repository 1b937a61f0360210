//! Real server processes on this machine, and the faults that need no privileges.
//!
//! `cairn check linearizability`, the tests and the benchmarks all start their servers with this crate.
//!
//! | to | use |
//! |---|---|
//! | build the command line of a member of Cairn or etcd | [`Member`], [`Port`] |
//! | start, pause and kill it | [`Launch`], [`Process`] |
//! | cut, stall and delay the links between members | [`Links`], [`Distance`] |
//! | draw numbers that a seed repeats | [`Random`] |

mod links;
mod member;
mod ports;
mod process;
mod random;

use std::time::Duration;

pub use links::{Distance, Link, Links};
pub use member::{Member, agreed_leader, member_flags};
pub use ports::Port;
pub use process::{Launch, Process, signal};
pub use random::Random;
pub use rustix::process::Signal;

/// The timeout of every wait for a server. It is far longer than even a busy machine needs.
pub const TIMEOUT: Duration = Duration::from_secs(60);
