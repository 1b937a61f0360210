//! The web side of a member: the API as JSON, pages, and the ports that serve them beside gRPC.
//!
//! `transport` has the connections. It passes gRPC calls through here to `grpc`, and others to paths of this crate: `/v3/…`,
//! `/console/`, `/health`, `/livez`, `/readyz`, `/version`, `/metrics`, `/debug/vars`, `/debug/pprof/`.
//!
//! | module | contents |
//! |---|---|
//! | `member_ports` | a member's ports, and when they open |
//! | `answer` | what answers a request; a new page or folder of pages begins here |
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
mod answer;
mod console;
mod endpoints;
mod failpoints;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod health;
mod json;
mod member_ports;
mod origins;
mod probes;
mod vars;

pub use access::{Access, Names};
pub use failpoints::serve_failpoints;
pub use member_ports::{Listeners, MemberPorts, Settings};
