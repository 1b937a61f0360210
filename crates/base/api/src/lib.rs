//! etcd's messages and services, its errors, and its key ranges.
//!
//! etcd 3.7.5 defines everything that clients and members exchange: packages, messages, field numbers, the
//! paths of the methods, and the code and text of every error. This crate has these definitions, and the pure
//! functions on them that the server and the commands must compute alike, such as [`diagnosis`]
//! (`cairn status`) and [`slowness`] (`cairn slow`).
//!
//! Cairn adds a few terms. A *replica* is a server that copies a cluster and serves clients, but is not a
//! member. A *process* is a member or a replica. An *overview* is the report of a process about itself, and a
//! *problem* is a named fault in that report. A *tenant* is a key prefix with its own quota. The *console* is
//! the built-in web interface.
//!
//! | definition                            | place                             | test                       |
//! | ------------------------------------- | --------------------------------- | -------------------------- |
//! | messages, enums, services             | `proto/`, with Cairn's comments   | `tests/descriptors.rs`     |
//! | permission and JSON path of each RPC  | the table of [`Method`]           | beside it                  |
//! | who may call each HTTP route          | the table in [`access`]           | `cairn/tests/access.rs`    |
//! | error codes and texts                 | the table in [`error`]            | `tests/errors.rs`          |
//! | the meaning of `key` and `range_end`  | [`key_range`]                     | a simple model, beside it  |
//! | limits of several crates              | the constants in [`limits`]       | tests at each value        |
//!
//! The tests compare with lists from etcd (`tests/data`), so a wrong field number fails here and not in a
//! client. Services that only Cairn has are in a package of their own, `cairnpb`, and leave etcd's messages
//! as they are.
//!
//! # Generated code
//!
//! `tests/generated.rs` compiles `proto/` to `src/generated` with protox and prost. After a change of
//! `proto/`, run `UPDATE_GOLDEN=1 cargo test -p api generated`. Each protobuf package is a module. Its tonic
//! clients are for tests and benchmarks; the product routes and sends RPCs by [`Method`]. Two properties of
//! the types matter:
//!
//! - Fields of type `bytes` are [`bytes::Bytes`]. In a decoded request they are slices of the connection's
//!   read buffer, and keep that whole buffer in memory. Copy them before storing them.
//! - `raftpb`, `walpb` and `snappb` are proto2, as in etcd, so their fields are `Option`s. etcd writes such
//!   fields even when they are zero, and the log must have the same bytes.
//!
//! # What is left out
//!
//! The annotations in etcd's files for its own tools, and the v2 API. The crates `raft`,
//! `backend` and `bolt` do not use this crate: they have types of their own.

pub mod access;
pub mod activity;
pub mod clients;
pub mod codec;
pub mod confirmation;
pub mod diagnosis;
pub mod error;
mod human_size;
pub mod key_range;
mod lenient;
pub mod limits;
pub mod loggable;
mod method;
pub mod problems;
pub mod raft_request;
pub mod raw_text;
pub mod secrets;
pub mod settings;
pub mod slowness;
pub mod tenants;
mod txn_request;
pub mod undo;

/// The name of the gRPC header with which a client asks for a snapshot even if the member's data differs from
/// the majority's.
pub const DIFFERING_DATA_HEADER: &str = "cairn-accept-differing-data";

pub use human_size::{binary_size, human_size};

/// The version of etcd whose API, log, peer protocol and files are implemented.
pub const ETCD_VERSION: &str = "3.7.5";

/// All of `proto/` as an encoded `google.protobuf.FileDescriptorSet`, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

pub use error::{Code, Error};
pub use key_range::KeyRange;
pub use method::{Method, MethodKind, Requirement, ResponseSize, UnaryRequest};

/// Users, roles and permissions as they are stored.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod authpb {
    include!("generated/authpb.rs");
}

/// Cairn's own services and log entries, which etcd does not have.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod cairnpb {
    include!("generated/cairnpb.rs");
}

/// The client API, and the commands in raft's log.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
    pub use crate::txn_request::TxnRequest;
}

/// Leases as they are stored, and the calls that members forward to each other.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod leasepb {
    include!("generated/leasepb.rs");
}

/// Members and the cluster version in the log.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod membershippb {
    include!("generated/membershippb.rs");
}

/// Keys at a revision, and events.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod mvccpb {
    include!("generated/mvccpb.rs");
}

/// Raft's entries, messages, hard state and configurations.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod raftpb {
    include!("generated/raftpb.rs");
}

/// The frame around a snapshot's metadata on disk.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod snappb {
    include!("generated/snappb.rs");
}

/// The election service.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}

/// The lock service.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}

/// Records of the write-ahead log.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod walpb {
    include!("generated/walpb.rs");
}
