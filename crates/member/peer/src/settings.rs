//! The settings of a member's connections to its peers.

use std::path::PathBuf;
use std::time::Duration;

use crate::client::Credentials;
use crate::secret::Secret;

/// Settings that do not change while the peers run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The id of this member.
    pub id: u64,
    /// A random number that distinguishes this process from a copy of the member.
    pub process: u64,
    /// The cluster's id. Requests with another one are refused.
    pub cluster_id: u64,
    /// The digest of the state that this member was restored from, which its requests and streams present.
    pub restored_state: Option<String>,
    /// The peer URLs that this member advertises, `http://host:port` or the like.
    pub urls: Vec<String>,
    /// The etcd version that this member reports, as `major.minor.patch`.
    pub version: &'static str,
    /// The oldest version that other members may have.
    pub min_cluster_version: &'static str,
    /// The directory for databases that this member receives. Created if it is missing.
    pub snapshot_dir: PathBuf,
    /// The TLS client for peers whose URLs have the scheme `https` or `unixs`.
    pub tls: tls::Client,
    /// The secret of the cluster's members.
    pub secret: Secret,
    /// The TLS settings of the client port, if it requires certificates. A certificate that the client port
    /// accepts may belong to any client, so it does not prove that its owner is a peer.
    pub client_tls: Option<tls::Server>,
    /// Raft's election timeout, from which the intervals and time limits of the probes are derived.
    pub election_timeout: Duration,
    /// The time limit of a connection attempt.
    pub dial_timeout: Duration,
    /// A stream that is silent for this long is closed. An idle stream's writer sends three heartbeats within
    /// this time.
    pub read_timeout: Duration,
    /// If a peer reads nothing of a stream or a request for this long, the connection is closed.
    pub write_timeout: Duration,
    /// The longest delay between two attempts to connect.
    pub retry: Duration,
    /// The most bytes of messages that may wait for one stream. The same limit applies separately to the
    /// bodies of all arriving requests together.
    pub queue_bytes: usize,
}

impl Settings {
    /// etcd's values, with the configured `election_timeout`.
    pub fn new(
        id: u64,
        cluster_id: u64,
        urls: Vec<String>,
        snapshot_dir: PathBuf,
        election_timeout: Duration,
    ) -> Settings {
        Settings {
            id,
            process: getrandom::u64().expect("the system has random numbers"),
            cluster_id,
            restored_state: None,
            urls,
            version: "3.7.5",
            min_cluster_version: "3.0.0",
            snapshot_dir,
            tls: tls::Client::default(),
            secret: Secret::default(),
            client_tls: None,
            election_timeout,
            dial_timeout: Duration::from_secs(1) + election_timeout,
            read_timeout: Duration::from_secs(5),
            write_timeout: Duration::from_secs(5),
            retry: Duration::from_millis(100),
            queue_bytes: 128 << 20,
        }
    }

    /// The time limits for dialling, and for a peer that reads nothing.
    pub(crate) fn limits(&self) -> (Duration, Duration) {
        (self.dial_timeout, self.write_timeout)
    }

    /// The credentials with which this member identifies itself to peers.
    pub(crate) fn credentials(&self) -> Credentials<'_> {
        Credentials { tls: &self.tls, secret: Some(&self.secret), id: Some(self.id) }
    }
}
