//! The etcd API as typed functions: every rule of a request, and nothing about its transport.
//!
//! Each function takes a [`ServiceHost`], the client's [`Call`] and the request:
//!
//! ```text
//! access::admit(host, &call).await?;
//! let reply = kv::put(host, &call, request).await?;
//! ```
//!
//! gRPC, the JSON gateway, locks, elections and the simulator all call these functions. The host is a type
//! parameter. It provides [`Consensus`], a clock and the replicated state, so this crate has no sockets,
//! threads or timers.
//!
//! | module | contents |
//! |---|---|
//! | `host`, `call`, `error` | the traits, the call with its observer, and the errors with their gRPC codes |
//! | [`consensus`] | proposals and read rounds |
//! | [`access`], `tokens` | who calls, and whether the call is permitted |
//! | [`gate`] | refuses requests for keys while this process's state is corrupt or abandoned |
//! | `mixed_cluster` | requests that must not enter the log while a member runs etcd |
//! | [`quota`] | the space quota, and its alarm |
//! | [`tenants`], [`floors`] | the quota of each tenant, and the history that each client may read |
//! | [`flow`], [`cost`], `encoded_txn` | admission to the memory budget |
//! | [`kv`], [`range`], [`watches`] | keys |
//! | [`leases`], [`renewals`], [`renewers`], [`keep_alive`] | leases |
//! | [`locks`] | locks and elections |
//! | [`users`] | users, roles and logins |
//! | [`cluster`] | the member list and alarms |
//! | [`operations`] | the keys that a call touches, for the access log |
//!
//! # Terms
//!
//! - A *read round* is Raft's ReadIndex: it completes when this member has applied all that was committed
//!   before it began.
//! - A *flow* ([`flow::Flow`]) is one call's handle to the budget (see below), and a *permit* is reserved
//!   memory or a turn, which is released when it is dropped. `flow::admit_call` counts a call as in flight;
//!   its last two arguments are the call's first key, which decides its priority (empty for none), and the
//!   length of its request.
//! - A *record* is an encoded `mvccpb.KeyValue`. A *long* response is one whose records are read only while
//!   it is sent; its *outline* is the response without them. To *select* is to find records in the in-memory
//!   index without reading them.
//! - The *lessor* holds the leases, as in etcd. Only the leader's lessor, the *primary*, lets them expire.
//! - The *auth revision* increases with every change of users or roles.
//! - A future that only a rare path awaits is wrapped in `Box::pin`, so that it does not enlarge the future
//!   of every call.
//! - A *shard* is one of the single-threaded runtimes that serve connections.
//! - The *budget* (crate `admission`) limits the memory of all calls in flight. It also schedules expensive
//!   work fairly between clients, in *turns*. Work is measured in *keys*: the time to visit one key of the
//!   index.
//! - A *replica* copies a cluster without being a member. For its promotion, the cluster is *fenced* (it
//!   refuses writes), and then *hands over* to it.
//! - A *tenant* is a key prefix with its own quota. While `--keep-history` retains compacted versions, a
//!   client's `Compact` only raises its *floor*, the oldest revision that it may read. The *real compaction*
//!   follows later.
//! - `planted::is` enables a deliberate bug, in test builds only. A comment "Planted: name" marks each such
//!   place.
//!
//! # Which RPCs involve the leader
//!
//! A member may be behind, and does not know how far. So it responds without the leader only if the client
//! accepts stale data, or if the request is about this particular member.
//!
//! | RPC | served |
//! |---|---|
//! | `Range`, `RangeStream`, a `Txn` of ranges alone | locally if all ranges are `serializable`, else after a read round |
//! | a `Txn` with a comparison, or without operations | after a read round: neither can accept stale data |
//! | `MemberList` | after a read round if `linearizable`, which clients set; else locally |
//! | `Watch` | locally, as events are applied |
//! | `Status`, `Hash`, `HashKV`, `Defragment`, `Snapshot` | locally, also without a leader |
//! | `Inspect` | after a read round if there is a leader; `Overview` at once |
//! | `LeaseLeases`, `Authenticate` | after a read round |
//! | `LeaseKeepAlive`, `LeaseTimeToLive`, `MoveLeader` | by the leader |
//! | `Lock`, `Election` | by the functions above, never serializable |
//! | all others, including `Alarm`, `AuthStatus` and `UserGet`, which only read | through the Raft log |

pub mod access;
mod call;
mod call_times;
pub mod cluster;
pub mod consensus;
pub mod cost;
mod encoded_txn;
mod error;
pub mod floors;
pub mod flow;
pub mod gate;
mod host;
pub mod keep_alive;
pub mod kv;
pub mod leases;
pub mod locks;
mod mixed_cluster;
pub mod operations;
pub mod quota;
pub mod range;
pub mod renewals;
pub mod renewers;
pub mod tenants;
mod tokens;
pub mod users;
mod waiter;
pub mod watches;

pub use call::{Call, CallDetails, CallObserver, Credentials, Sending};
pub use call_times::{CallTimes, TimedWait};
pub use encoded_txn::EncodedTxn;
pub use error::Error;
pub use host::{
    BlockingJob, Consensus, ReadSteps, RequestEvent, Service, ServiceHost, ServiceSettings, header,
};
pub use tokens::{AuthToken, AuthTokenError};
pub use waiter::{CallerLink, TaskWaiter, Wait};
