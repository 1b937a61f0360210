//! Finds the other members of a new cluster, without a list in `--initial-cluster`.
//!
//! | method | how it works | modules |
//! |---|---|---|
//! | DNS | the domain has an SRV record for each member | `srv` |
//! | a discovery service | each member registers its URLs in a running etcd, and waits until the expected number have registered | `settings`, `endpoint`, `calls`, `registry`, `service` |
//!
//! A member does this only before its first start, while its data directory is empty. The result has the form
//! of `--initial-cluster`, `name=url,name=url`, and is checked by the caller.
//!
//! Host names go to the system resolver, so `/etc/hosts` applies. The C library cannot look up SRV records,
//! so the crate `dns` sends these queries to the name servers in `/etc/resolv.conf`.

mod calls;
mod endpoint;
mod endpoints;
mod registry;
mod service;
mod settings;
mod srv;

pub use dns::{Resolver, Service};
pub use endpoints::{ClientEndpoint, LookupError, client_endpoints};
pub use service::{Error, join};
pub use settings::Settings;
pub use srv::{Advertised, SrvMembers, by_srv};
