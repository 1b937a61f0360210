//! Limits that several crates must agree on.
//!
//! An accepted request must be readable everywhere: in the log, by other members, in the store, in snapshots
//! and in the response. So the limits for clients are the strictest, and all later steps accept more.
//!
//! | limit                              | for clients             | for later steps                            |
//! | ---------------------------------- | ----------------------- | ------------------------------------------ |
//! | nested transactions                | [`TXN_DEPTH`]           | [`TXN_DEPTH_IN_LOG`]                       |
//! | operations in a transaction        | `--max-txn-ops`         | any number                                 |
//! | names of users and roles           | [`NAME_BYTES`]          | any length, but snapshots have the same limit |
//! | an encoded request in the log      | `--max-request-bytes`   | 512 MiB in a peer's stream, more on disk   |
//! | what a transaction reads           | [`TXN_RESPONSE_BYTES`]    |                                            |
//! | a client's message, unpacked       | `--max-request-bytes` plus 512 KiB |                                            |
//! | indexes and terms                  |                         | `raft::NUMBER_LIMIT`                       |
//!
//! `apply::admit` checks proposals of other members before they enter the log.
//!
//! A client's keys and values have no limit of their own. Stores and snapshots keep each key together with
//! its value in one record, and use the revision as the database key.
//!
//! # Bounds on untrusted input
//!
//! Outside input is bounded before it is trusted. On the client port and the peer port, a request is either
//! served or canceled, memory stays within these bounds, and all other clients are served meanwhile
//! (`tests/processes/robustness`).
//!
//! | what | bound | enforced by |
//! |---|---|---|
//! | open connections | the limit of open files, less 150 that are reserved for the log, the store and peers | `tls/connection_limit.rs` |
//! | the first bytes of a connection, the head of a request over HTTP/1.1 | 10 s; idle time between requests does not count | `transport/head_timeout.rs` |
//! | metadata of a request | 16 MiB | `transport/http_limits.rs` |
//! | the response to a transaction | [`TXN_RESPONSE_BYTES`] | `apply/lists.rs` |
//! | streams of a connection | `--max-concurrent-streams`; each open one costs some 6 KiB | hyper, `grpc/codec.rs` |
//! | long requests and responses, reads of history, requests that wait | the server's shared memory budget, plus 128 KiB for each connection | `admission`, `service/flow.rs` |
//! | what a client has sent and the server has not read yet | 64 to 256 KiB a stream, 64 MiB a connection; frames below 256 bytes that cannot be joined with others count as 256 bytes | `transport/http_limits.rs`, `transport/join_frames.rs`, h2 |
//! | a JSON value, and a message on a WebSocket | twice the limit of a client's message | `web/json/split.rs`, `web/json/socket.rs` |
//! | events that clients of a proxy have not read yet; responses that the proxy caches | 1 MiB a watch, 128 MiB in all; 2,048 responses and 64 MiB | `proxy/watch/feed.rs`, `proxy/cache.rs` |
//! | a message that a peer posts; all that peers are posting | 64 MiB; 128 MiB | `peer/serve.rs`, `peer/budget.rs` |
//! | peers outside of the cluster that are remembered | 128 | `peer/hub.rs` |
//!
//! Messages of peers are checked before they change anything (`raft/refusal.rs`), and refused ones are
//! dropped and counted.

/// The most nested transactions in a client's request, including the outermost. etcd limits nesting only
/// through `--max-txn-ops`, whose default of 128 allows 129 levels. Cairn's limit is about twice that, and
/// fits the stack of any thread.
pub const TXN_DEPTH: usize = 256;

/// The most nested transactions in an entry of the log. With a high `--max-txn-ops`, etcd 3.7 accepts this
/// depth: it decodes up to 10,000 nested protobuf messages, and each level of transactions takes two
/// messages.
pub const TXN_DEPTH_IN_LOG: usize = 5_000;

/// The stack that a thread needs to decode, apply and drop a transaction of [`TXN_DEPTH_IN_LOG`]. The system
/// allocates it as it is used.
pub const TXN_STACK_BYTES: usize = 64 << 20;

/// The longest name of a user or a role. In a snapshot these names are keys, and a snapshot's keys cannot be
/// longer.
pub const NAME_BYTES: usize = 32_768;

/// The largest response to a transaction, in bytes. A short transaction can list the whole store many times,
/// and every member selects those records, also when it replays the log.
pub const TXN_RESPONSE_BYTES: usize = 512 << 20;

/// How long before its expiry a certificate is reported, in seconds.
pub const CERTIFICATE_NOTICE: i64 = 30 * 86_400;
