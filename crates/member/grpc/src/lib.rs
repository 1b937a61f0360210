//! The transport of the etcd v3 API: it decodes a request, calls its function in `service`, and encodes the response.
//!
//! [`Services`] serves the gRPC requests of a connection, and the messages of the JSON gateway. `rpcs` has one line for each RPC.
//! The rules of a request are in `service`. The RPCs that operate one member (`cluster`, `maintenance`, `inspect`) call `server`.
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
