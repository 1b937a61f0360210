//! The web side of a member: the API as JSON, pages, and the ports that serve them beside gRPC.
//!
//! `transport` has the connections. It passes gRPC calls through here to `grpc`, and other requests to the
//! paths of this crate: `/v3/…`, `/console/`, `/health`, `/livez`, `/readyz`, `/version`, `/metrics`,
//! `/debug/vars`, `/debug/pprof/`.
//!
//! # Terms
//!
//! - The *gateway* serves the API as JSON. A *call* is one RPC that it passes to `grpc`. The *console* is the
//!   web page for operators.
//! - The *budget* (crate `admission`) limits the memory and the threads that calls occupy. A *permit* is a
//!   reservation in it, and a *turn* is a permit to run on a worker thread.
//! - The cost of work is measured in *keys*: one key is the time that visiting one key of the index needs. To
//!   *pace* a call is to charge it such a cost, and to let other clients run first if it has had its share.
//! - A long response arrives from `grpc` in *pieces*. Its *preview* is a first copy, which serves only to
//!   measure its length.
//! - A *stream buffer* (`admission::StreamBuffer`) is the reservation for the longest message of an open
//!   stream. Its method `fit` grows the reservation, and fails if the budget has no room.
//! - A *replica* copies a cluster's data and serves clients, but is not a member.
//! - A member's *gate* refuses requests for keys while its data must not be served, for example because they
//!   differ from the majority's.
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | `member_ports` | a member's ports, and when they open |
//! | `handler` | routes each request; a new page or folder of pages is added here |
//! | `endpoints` | paths of the client port |
//! | `json` | the API as JSON, below `/v3/` |
//! | `console` | the page for browsers, whose files are in the folder `console` beside `src` |
//! | `access` | the allowed hosts |
//! | `origins` | which web pages may use the API |
//! | `health` | whether a member is healthy |
//! | `probes` | `/livez` and `/readyz` |
//! | `vars` | `/debug/vars` |
//! | `failpoints` | sets failpoints over HTTP, for tests |

mod access;
mod console;
mod endpoints;
mod failpoints;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod handler;
mod health;
mod json;
mod member_ports;
mod origins;
mod probes;
mod vars;

pub use access::{Access, Names};
pub use failpoints::serve_failpoints;
pub use member_ports::{Listeners, MemberPorts, Settings};
