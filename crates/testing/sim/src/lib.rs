//! Simulators of one member, of raft alone, and of whole clusters. This page is about the first; see
//! [`crate::core`] and [`crate::cluster`] for the others.
//!
//! # Problem
//! That an acknowledged write survives the loss of power cannot be seen by using a server, and hardly by
//! pulling plugs: a bug shows only if the power fails between two particular calls, and if the disk then has
//! one particular sector and not another.
//!
//! # Idea
//! The code that ships runs here in one thread over a [`Disk`] in memory that records every call. From that
//! record every disk is made that a crash could leave: at every call, for many subsets of the sectors, sizes
//! and names that no sync had covered. A member is started on each of them and compared with a [`Model`],
//! which is a plain list of everything that was ever written. Then that member goes on, and crashes too,
//! during its recovery or later.
//!
//! ```text
//!  workload ──► member ──► disk ──► record of calls ──► crash images ─┐
//!     │            ▲                                                  │
//!     ▼            └──────────────── start, compare, go on ◄──────────┘
//!   model ─────────────────────────────────┘
//! ```
//!
//! The state after recovery must be the model's state after the first n entries of the log, for some n that
//! is not below the last acknowledged one. So no acknowledged entry is lost, none is applied in part or
//! twice, and revisions do not go back. The comparison includes every key at the current revision and at an
//! older one, the leases and their keys, the compacted revision, and `HashKV`, which covers all of history
//! and is computed here independently.
//!
//! | file | what |
//! |---|---|
//! | `image` | the contents of a disk, in pages that copies share |
//! | `disk` | the simulated disk, also of the machines of a cluster: calls, failures on demand, damage |
//! | `file` | its files, as the log and the store use them |
//! | `crash` | what is durable, and the images that a crash can leave |
//! | `member` | a member that is recovered as those of a cluster are, and whose threads the test steps |
//! | `workload` | seeded commands |
//! | `model` | what commands do, as simply as possible |
//! | `checker` | starts members on images, and compares them with the model |
//! | `main` | `cargo sim life 7301` runs seed 7301 |
//!
//! # Left out
//! More members, a network and a clock: a lone member receives no messages, and has no timeouts.

pub mod checker;
pub mod cluster;
pub mod core;
pub mod crash;
pub mod disk;
pub mod file;
pub mod hunt;
pub mod identity;
pub mod image;
pub mod member;
pub mod model;
mod queue;
pub mod recovery;
pub mod replicas;
pub mod starts;
pub mod tree;
pub mod workload;

pub use checker::{Check, History};
pub use crash::CrashPoint;
pub use disk::{Disk, DiskFailure};
pub use image::Image;
pub use member::{Member, Plan, Stopped};
pub use model::Model;
pub use testkit::Random;
