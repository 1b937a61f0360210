//! The server side of HTTP and gRPC connections, from accept to close, for members and proxies alike.
//!
//! **Problem.** Clients can be slow, malformed or very busy. A half-sent request must not hold a connection
//! forever, and a limit must not needlessly close a connection with all its watches.
//!
//! **Idea.** All ports share one server, whose limits are in one table ([`http_limits`]). A member and a
//! proxy differ only in their [`RequestHandler`].
//!
//! A *call* is a gRPC request, and a *page* is the response to any other HTTP request. A *head* is the
//! method, path and headers of a request. The *budget* is the memory budget of the crate `admission`. A
//! *window* is an HTTP/2 flow-control window, and h2 is the HTTP/2 library. An `admission::Connection` is the
//! budget's record of one connection. It has the memory that the connection holds, the bytes that the
//! connection has received, and whether the socket is *blocked*, that is, had no room for the last write.
//!
//! A `QueueSender` accepts the connections of a `Port`, and puts them into a `Queue`. `Connections` takes
//! them from there, and starts a task for each:
//!
//! ```text
//! Port -> QueueSender: accepts -> Queue -> Connections: a task for each, on the threads of `executor-pool`:
//!   handshake -> http2 or http1 -> RequestHandler::call or RequestHandler::page
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `listen` | binds sockets |
//! | `connections` | accepts connections, and finds their version of HTTP |
//! | `early` | keeps gRPC clients waiting while a server is not ready for them |
//! | `http2` | HTTP/2, with h2: one task runs all calls of a connection |
//! | `http1`, `long_chunk` | HTTP/1.1, with hyper, and chunks that are longer than a frame of the body |
//! | `handler` | the interface to the server that responds |
//! | `http_limits` | the limits that a client can reach |
//! | `head_timeout` | closes connections whose requests do not arrive |
//! | `traffic`, `stall` | counts bytes, and the seconds for which a client makes no progress |
//! | `upload` | long requests, while they wait for memory and while they arrive |
//! | `lag` | whether the client of a watch stream is behind |
//! | `calls` | gRPC calls: deadlines, counts, log |
//! | `profile`, `thread_times` | `/debug/pprof/` |
//! | `drain_body` | reads request bodies that the handler has left unread |
//!
//! The bytes of an HTTP/2 connection pass these layers between the socket and h2:
//!
//! | module | contents |
//! |---|---|
//! | `authority`, `huffman` | corrects `:authority` headers that h2 refuses |
//! | `join_frames` | joins small frames, for which h2 closes a connection |
//! | `coalesce` | gathers small writes |
//! | `keepalive_limits` | closes connections that ping too often; `frames` parses HTTP/2 frames |

mod authority;
pub mod calls;
mod coalesce;
mod connections;
pub mod drain_body;
mod early;
mod frames;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod handler;
mod head_timeout;
mod http1;
mod http2;
pub mod http_limits;
mod huffman;
mod join_frames;
mod keepalive_limits;
mod lag;
mod listen;
mod long_chunk;
pub mod profile;
mod stall;
mod thread_times;
mod traffic;
mod upload;

pub use connections::{Connections, Port, Queue, QueueSender, queue};
pub use handler::{Client, GrpcRequest, Protocols, Reply, RequestHandler};
pub use head_timeout::OpenRequest;
pub use http_limits::Http2;
pub use http2::{RequestBody, RequestHead};
pub use lag::Lag;
pub use listen::{bind, bind_to};
pub use long_chunk::LongChunk;
pub use traffic::TrafficCounters;
pub use upload::{Upload, wait_for_memory};
