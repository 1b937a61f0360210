//! The settings of a client.

use std::time::Duration;

use tls::Client as Tls;

/// The endpoints, credentials, timeouts and limits of a client.
#[derive(Clone, Debug)]
pub struct Settings {
    /// URLs, or `host:port`.
    pub endpoints: Vec<String>,
    /// The timeout for connecting.
    pub dial_timeout: Duration,
    /// The idle time after which a connection is pinged; zero for never.
    pub keepalive_time: Duration,
    /// How long to wait for the response to a ping.
    pub keepalive_timeout: Duration,
    /// Whether connections without calls are pinged, too.
    pub keepalive_while_idle: bool,
    /// The longest request, in bytes.
    pub max_request_bytes: usize,
    /// The longest response, in bytes.
    pub max_recv_bytes: usize,
    /// The HTTP/2 window of a stream: the bytes of a response that can arrive per round trip, and that are
    /// buffered while the caller does not read the response. The default is the largest window that Go's gRPC
    /// uses. The window is fixed, because adapting it would need pings, which servers limit.
    pub stream_window: u32,
    /// The client's certificate, and the trusted CAs.
    pub tls: Tls,
    /// Whether endpoints without a scheme use TLS.
    pub secure: bool,
    /// The user; empty for none.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// An auth token to use instead of a login; empty for none.
    pub token: String,
    /// The user agent, which appears in the servers' logs.
    pub user_agent: String,
    /// Whether a broken connection stays closed, so that all requests reach the same server process. A caller
    /// that has checked the server's identity needs this: the address can lead elsewhere later.
    pub single_connection: bool,
    /// Whether the client belongs to the command-line tool `cairn`. If such a client has a single endpoint,
    /// it is served even by a starting member that has not reached its cluster yet. With several endpoints,
    /// the client avoids such a member, as all other clients do.
    pub is_command: bool,
    /// Whether ranges may read revisions that clients have compacted, but that `--keep-history` retains.
    pub reads_kept_history: bool,
    /// Whether status requests also make the member confirm that it is up to date and undamaged (see
    /// [`api::confirmation`]).
    pub confirms_status: bool,
    /// Whether a snapshot is accepted from a member whose data differ from the majority's.
    pub accepts_differing_data: bool,
    /// Called for each failed attempt.
    pub report: fn(&FailedAttempt<'_>),
}

/// A failed attempt of a call, which may be repeated elsewhere.
#[derive(Clone, Copy, Debug)]
pub struct FailedAttempt<'a> {
    /// The first configured endpoint. etcd's client reports that one, whichever endpoint has failed.
    pub endpoint: &'a str,
    /// The path of the method.
    pub method: &'a str,
    /// How many attempts came before.
    pub attempt: usize,
    /// The error in the form of Go's gRPC.
    pub error: &'a str,
}

impl Default for Settings {
    /// The defaults of etcd's client.
    fn default() -> Settings {
        Settings {
            endpoints: Vec::new(),
            dial_timeout: Duration::from_secs(5),
            keepalive_time: Duration::ZERO,
            keepalive_timeout: Duration::from_secs(20),
            keepalive_while_idle: false,
            max_request_bytes: 2 * 1024 * 1024,
            max_recv_bytes: i32::MAX as usize,
            stream_window: 16 << 20,
            tls: Tls::default(),
            secure: false,
            user: String::new(),
            password: String::new(),
            token: String::new(),
            user_agent: concat!("cairn/", env!("CARGO_PKG_VERSION")).to_owned(),
            single_connection: false,
            is_command: false,
            reads_kept_history: false,
            accepts_differing_data: false,
            confirms_status: false,
            report: |_| {},
        }
    }
}

impl Settings {
    /// The same settings for a single endpoint.
    pub fn at(&self, endpoint: &str) -> Settings {
        Settings { endpoints: vec![endpoint.to_owned()], ..self.clone() }
    }
}
