//! The transport of the etcd v3 API: it decodes a request, calls its function in `service`, and encodes the
//! response.
//!
//! [`Services`] serves the gRPC requests of a connection, and the messages of the JSON gateway. `rpcs` has
//! one line for each RPC. The rules of a request are in `service`. The RPCs that operate one member
//! (`cluster`, `maintenance`, `inspect`) call `server`.
//!
//! # Terms
//!
//! - A *call* is one RPC, from its request to its last response.
//! - A *process* is a member, or a *replica*, which copies the cluster's data from its *source* and serves
//!   clients without voting. A *standby* is a replica that is kept for a failover.
//! - A *shard* is a single-threaded runtime that serves some of the connections. Long work must leave it, or
//!   pause regularly.
//! - The *budget* (crate `admission`) limits the memory and the threads that calls occupy. A *permit* is a
//!   reservation in it, and a *turn* is a permit to run on a worker thread. A call's *flow* identifies its
//!   client there, so that clients are served fairly. Each connection has a small *allowance*, which it may
//!   use without waiting.
//! - The cost of work is measured in *keys*: this unit is the time that it takes to visit one key of the
//!   index. To *pace* a call is to charge it such a cost, and to let other clients run first if it has had
//!   its share.
//! - A *record* of the store is an encoded `KeyValue`. A long response reads its records in *parts*, and
//!   hands them to HTTP/2 in *pieces*.
//! - A long response is produced twice for a consumer that must know its length in advance (gzip, or the JSON
//!   gateway). The consumer only measures the first copy, the *preview*, and then converts the second copy.
//! - A *read round* is one ReadIndex request to Raft.
//! - A *folder* is a key prefix that ends with a separator. A *tenant* is a prefix with its own quota. A
//!   client's *floor* is the revision up to which history counts as compacted for it, although the store may
//!   keep more.
//! - A *problem* is a named condition that `cairn status` reports, with the operator's next step. These
//!   methods build a problem: `with` sets its whole text, `advise` takes a description of the fault and
//!   appends the default next step, `instead` replaces that step, `run` names a command for the operator,
//!   `about` names the subject, and `by_setting` adds a hint on where the operator changes flags.
//! - The *outline* of a response is the response without its records.
//! - `Flow::of` takes the key that the call accesses, which decides the call's priority; `b""` means that the
//!   call has no key. A flow that is *started* belongs to work that has begun, which the budget may delay but
//!   does not refuse. To *settle* a permit is to correct it to the size that is really used.
//! - The *gate* of a process refuses requests for keys while it is *closed*. A *fence* makes a cluster refuse
//!   writes, because a replica is being promoted to replace it.
//! - *Kept history* is history that clients have compacted, but that `--keep-history` retains. A cluster's
//!   `tenancy` holds its tenants and floors. The *time index* maps revisions to the times of their writes.
//! - `config().duties` has the member's name, URLs, timeouts and other settings of its background tasks.
//!   `member.header(0)` is a response header with the current revision. `server::report` runs a function on a
//!   thread that may block.
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | `services`, `rpcs` | the steps that every call takes, and the function of each RPC |
//! | `messages`, `compressed`, `codec` | gRPC's framing and compression of responses, and protobuf that is written by hand |
//! | `caller`, `access`, `leader` | a call's metadata: its client, its credentials and `hasleader` |
//! | `cancel` | work that continues when its call is canceled |
//! | `status` | errors as gRPC statuses |
//! | `kv`, `stream_range`, `sections`, `long_response` | responses that are written from stored records, piece by piece |
//! | `watch`, `watch_body`, `lease`, `election` | the streams of Watch, LeaseKeepAlive and Observe |
//! | `cluster`, `maintenance`, `inspect` | membership, maintenance, and Cairn's own Inspect service |
//! | `health`, `reflection` | gRPC's standard services |
//! | `incoming`, `outgoing` | reading and inflating requests, and the memory budget for bytes on the way in and out |
//! | `record`, `named_keys`, `load`, `activity`, `stats` | the access log, `cairn top`, `cairn slow`, and the log of slow calls; `transport::calls` counts |
//! | `trace`, `otlp` | traces, and their export to a collector |

mod access;
mod activity;
mod caller;
mod cancel;
mod cluster;
mod codec;
mod compressed;
mod election;
mod health;
mod incoming;
mod inspect;
mod kv;
mod leader;
mod lease;
mod load;
mod long_response;
mod maintenance;
mod messages;
mod named_keys;
mod otlp;
mod outgoing;
mod record;
mod reflection;
mod rpcs;
mod sections;
mod services;
mod stats;
mod status;
mod stream_range;
mod trace;
mod watch;
mod watch_body;

pub use access::{ClientAddress, ClientCertificate};
pub use inspect::scrape;
pub use messages::{PREVIEW, RequestMessages, ResponseMessages, WantsPreviews};
pub use service::flow::RequestMemory;
pub use services::Services;
