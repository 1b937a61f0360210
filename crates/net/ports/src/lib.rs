//! Ports: connections from accept to close, and what every server does for a request, whoever answers it.
//!
//! **Problem.** hyper, h2 and tonic stop where a client is slow, odd or has much to say: a half-sent request holds a connection
//! for ever, and some limits end a connection with all its watches. etcd's clients and proxies meet these limits.
//!
//! **Idea.** Layers between the socket and hyper correct and limit what passes, and all limits are in one table
//! ([`http_limits`]). A member and a proxy differ only in their [`RequestHandler`].
//!
//! ```text
//! Port -> Dealer: accepts, deals to threads in turn -> Queue -> Connections, one for each thread:
//!   handshake -> layers -> hyper -> respond -> RequestHandler::call or RequestHandler::page
//! ```
//!
//! All requests pass `respond` in `connections`; what concerns each of them, such as a log of accesses, belongs there, and what
//! concerns each gRPC call in [`calls`].
//!
//! | module | contents |
//! |---|---|
//! | `listen` | binds sockets |
//! | `connections` | accepts, and serves connections |
//! | `streams` | runs each HTTP/2 stream in a task that can be aborted |
//! | `http_limits` | the limits of hyper, h2, tonic and rustls |
//! | `calls` | gRPC calls: deadlines, counts, log |
//! | `profile`, `thread_times` | `/debug/pprof/` |
//! | `drain_body` | reads bodies that no path needs |
//!
//! Layers, from the socket to hyper:
//!
//! | module | contents |
//! |---|---|
//! | `authority`, `huffman` | corrects authorities that h2 refuses |
//! | `join_frames` | joins small frames, for which h2 closes a connection |
//! | `head_timeout` | closes connections whose requests do not arrive |
//! | `traffic` | counts bytes, and records blocked writes |
//! | `coalesce` | gathers small writes |
//! | `keepalive_limits` | closes connections that ping too often; `frames` parses HTTP/2 frames |

mod authority;
pub mod calls;
mod coalesce;
mod connections;
pub mod drain_body;
mod frames;
mod head_timeout;
pub mod http_limits;
mod huffman;
mod join_frames;
mod keepalive_limits;
mod listen;
pub mod profile;
mod streams;
mod thread_times;
mod traffic;

pub use connections::{Client, Connections, Dealer, Port, Protocols, Queue, RequestHandler, queues};
pub use head_timeout::OpenRequest;
pub use http_limits::Http2;
pub use listen::{bind, bind_to};
pub use streams::current_stream;
pub use traffic::TrafficCounters;
