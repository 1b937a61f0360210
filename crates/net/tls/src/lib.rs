//! TLS for clients and for peers, on TCP and on Unix sockets.
//!
//! [`Settings`] hold one family of etcd's flags (`--cert-file` and so on, or `--peer-cert-file` and so on). A
//! [`Server`] does the handshake on accepted connections, a [`Client`] on outgoing ones. A *gate* is a switch
//! with which `cairn dev` stalls or breaks connections, to simulate faults. A *pair* is a certificate with
//! its private key. Servers and clients read their files again when these have changed, so a certificate can
//! be renewed without a restart.
//!
//! | side | checks |
//! |---|---|
//! | server | its own pair; a client's certificate against the CAs, the allowed names, the remote address (peers only) and the revocation list |
//! | client | its own pair; a server's certificate against the CAs, the name in the URL, the allowed names and the revocation list |
//!
//! A server resumes sessions, and checks their certificates like those of any connection (`tickets`). Open
//! connections are closed when their certificate is revoked (`revocation`).
//!
//! As in etcd 3.7, the versions are TLS 1.2 and 1.3. Certificates, keys and files that work with etcd work
//! here: the rules are Go's, and slightly more lenient. So `rustls-webpki` does not verify them. It refuses
//! certificates of version 1, and a CA's own certificate used by a server or a client, and existing clusters
//! have both.
//!
//! | module | contents |
//! |---|---|
//! | `settings` | the flags |
//! | `cipher` | the suites by Go's names |
//! | `record_limit` | why TLS 1.2 has no limit on the records of a connection |
//! | `material` | certificates, keys, CAs and revocation lists in files |
//! | `reload` | caches what is read from files until they change |
//! | `expiry` | when the certificates in use expire |
//! | `revocation` | open connections whose certificate is revoked |
//! | `certificate`, `extensions` | the fields of a certificate |
//! | `names` | the names in a certificate, and those that a CA may sign |
//! | `key` | signatures in handshakes |
//! | `key_exchange` | X25519MLKEM768 |
//! | `trust` | whether a certificate is trusted |
//! | `verify` | the checks during a handshake, for rustls |
//! | `tickets` | resumed sessions |
//! | `address` | whether a peer connects from an address in its certificate |
//! | `server`, `client` | the two sides |
//! | `connection_limit` | the most open connections, which leaves files for the log and the store |
//! | `listener`, `stream` | listening sockets, and connections of any kind |
//! | `listener/not_ready_handler` | responds to probes on a port whose process does not serve yet |
//! | `early` | connections that arrive before a member has reached its cluster |
//! | `gate` | stalls or breaks connections, for `cairn dev` |
//! | `self_signed` | `--auto-tls` |
//! | `issue`, `issued` | `cairn cert` and `cairn init` |
//!
//! TCP, Unix sockets and TLS over either are one type, [`Stream`], so HTTP is compiled once. A client's
//! handshake runs on the thread that will serve it, a peer's on the peers' thread, for ten seconds at most.
//! The parsed certificate files are reused until one of them has another inode, length or time, which is
//! checked at each handshake. Revocation lists are sets of serial numbers, as in etcd: their signatures are
//! not checked.

mod address;
mod certificate;
mod cipher;
mod client;
mod connection_limit;
mod early;
mod error;
mod expiry;
mod extensions;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod gate;
mod issue;
mod issued;
mod key;
mod key_exchange;
mod listener;
mod material;
mod names;
mod record_limit;
mod reload;
mod revocation;
mod self_signed;
mod server;
mod settings;
mod stream;
mod tickets;
mod trust;
mod verify;

pub use cipher::Ciphers;
pub use client::Client;
pub use connection_limit::ConnectionLimit;
pub use early::{COMMAND_HEADER_LIST_SIZE, COMMAND_PROTOCOLS};
pub use error::Error;
pub use expiry::{CertificateFiles, Expiry};
pub use gate::{Gate, Gated, Traffic};
pub use issue::{Holder, Signer, revocation_list};
pub use issued::{Issued, Serial};
pub use listener::{INQUIRY, Incoming, Listener, Listening};
pub use material::common_names;
pub use self_signed::self_signed;
pub use server::{Acceptor, Rejection, Server, close};
pub use settings::{Settings, Version, Versions};
pub use stream::{Socket, Stream};
