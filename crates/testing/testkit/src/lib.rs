//! Test helpers that all crates share.
//!
//! | to | use |
//! |---|---|
//! | compare a whole trace with a file | [`golden`], in which a test is a script of commands |
//! | draw numbers that a seed repeats | [`Random`] |
//! | run many seeds, and replay one that failed | [`seeds`] |
//! | repeat what fuzzers have found | [`corpus()`] |
//! | start servers that are killed when the test ends | [`Member`] for the command line, [`Process`], [`Etcd`] |
//! | wait for another thread | [`wait_until`] |
//!
//! `cairn-raft` and `cairn-raft-io` have their own helpers, since they are published and their tests must run
//! without this crate.

mod corpus;
mod etcd;
pub mod golden;
pub mod seeds;
mod wait;

pub use corpus::corpus;
pub use etcd::{Etcd, etcd_binaries, etcd_directory, output};
pub use process_harness::{
    Distance, Launch, Link, Links, Member, Port, Process, Random, Signal, TIMEOUT, agreed_leader,
    member_flags, signal,
};
pub use wait::wait_until;
