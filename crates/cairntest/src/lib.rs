//! Starts a throwaway etcd-compatible cluster for a test, and injects faults into it.
//!
//! [`Cluster::start`] runs `cairn dev`. The binary is the one in `CAIRN_BIN`, or else `cairn` in `PATH`. The
//! cluster stops when it is dropped or the test process dies. A *control* is a request that injects or ends a
//! fault. Every control returns when its effect is visible, so a test never sleeps. The calls block, and need
//! no async runtime.
//!
//! `tests/lock.rs` is an example. The folders `go` and `python` have the same wrapper for those languages.

use std::ffi::OsStr;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{env, fmt};

use serde::Deserialize;

/// The timeout for a response. It is longer than the cluster's own timeout for a control, so that the
/// cluster's error arrives first.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The state of a cluster, and what the last control has done.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Status {
    /// The client URLs of all members.
    pub endpoints: Vec<String>,
    /// Further client URLs of all members, which [`Cluster::hold`] does not affect.
    pub bypass_endpoints: Vec<String>,
    /// Whether [`Cluster::hold`] is in effect.
    pub held: bool,
    /// The URL of the control port.
    pub control: String,
    /// The process ID.
    pub pid: u32,
    /// The temporary directory.
    pub data_dir: String,
    /// The name of the leader, if the cluster has one.
    pub leader: Option<String>,
    /// The current revision.
    pub revision: i64,
    /// All members.
    pub members: Vec<Member>,
    /// The names of the members whose state the control has changed.
    pub affected: Vec<String>,
    /// The number of leases that [`Cluster::advance`] or [`Cluster::expire`] has expired.
    pub expired_leases: usize,
    /// The number of streams that [`Cluster::cut_watches`] or [`Cluster::hold`] has ended.
    pub cut_watches: usize,
    /// The revision up to which [`Cluster::compact`] has compacted.
    pub compact_revision: i64,
}

/// One member of a cluster.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// `m1`, `m2` and so on.
    pub name: String,
    /// The member ID in hexadecimal.
    pub id: String,
    /// The client URL.
    pub endpoint: String,
    /// `running`, `killed`, `paused`, `partitioned` or `removed`.
    pub state: String,
}

/// Why a cluster did not start, or a control failed.
#[derive(Debug)]
pub enum Error {
    /// The binary could not be run.
    Spawn(String, io::Error),
    /// The process exited before it was ready. It has written the reason to standard error.
    NotReady,
    /// The control port at this URL could not be reached.
    Unreachable(String, io::Error),
    /// The response is not from `cairn dev`.
    Malformed(String),
    /// The control failed, with this HTTP status and message.
    Refused(u16, String),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Spawn(binary, error) => {
                write!(f, "cannot run {binary}: {error}; set CAIRN_BIN or put cairn in PATH")
            }
            Self::NotReady => f.write_str("cairn dev exited before it was ready; see its standard error"),
            Self::Unreachable(url, error) => write!(f, "cannot reach the control port {url}: {error}"),
            Self::Malformed(text) => {
                write!(f, "the response is not from the control port of cairn dev: {text:?}")
            }
            Self::Refused(_, message) => f.write_str(message),
        }
    }
}

impl std::error::Error for Error {}

/// A running `cairn dev`. A `member` argument is a name such as `m2`, or `leader`, or `follower`.
#[derive(Debug)]
pub struct Cluster {
    process: Process,
    /// The status that the process printed when it became ready.
    ready: Status,
}

/// Stops the process and waits for it when dropped.
#[derive(Debug)]
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // `wait` closes the child's standard input first, which makes it exit.
        let _ = self.0.wait();
    }
}

impl Cluster {
    /// Starts a cluster with this number of members, and waits until it serves.
    pub fn start(members: usize) -> Result<Self, Error> {
        Self::start_on_port(members, 0)
    }

    /// Starts a cluster with this client port for the first member, and the next ports for the others. The
    /// port 0 selects free ports.
    pub fn start_on_port(members: usize, port: u16) -> Result<Self, Error> {
        let binary = env::var_os("CAIRN_BIN").filter(|path| !path.is_empty());
        Self::start_binary_on_port(binary.unwrap_or_else(|| "cairn".into()), members, port)
    }

    /// Starts a cluster like [`Cluster::start`], but runs `binary` instead of searching for `cairn`.
    pub fn start_binary(binary: impl AsRef<OsStr>, members: usize) -> Result<Self, Error> {
        Self::start_binary_on_port(binary, members, 0)
    }

    /// Starts a cluster like [`Cluster::start_on_port`], but runs `binary` instead of searching for `cairn`.
    pub fn start_binary_on_port(binary: impl AsRef<OsStr>, members: usize, port: u16) -> Result<Self, Error> {
        let mut command = Command::new(&binary);
        command.args(["dev", &format!("--members={members}")]).stdin(Stdio::piped()).stdout(Stdio::piped());
        command.args((port != 0).then(|| format!("--port={port}")));
        let spawned =
            command.spawn().map_err(|error| Error::Spawn(binary.as_ref().display().to_string(), error));
        let mut process = Process(spawned?);
        let line = process.0.stdout.take().and_then(|stdout| BufReader::new(stdout).lines().next()?.ok());
        Ok(Self { ready: parse(&line.ok_or(Error::NotReady)?)?, process })
    }

    /// The client URLs of all members.
    pub fn endpoints(&self) -> &[String] {
        &self.ready.endpoints
    }

    /// Further client URLs of all members, at which a test reads and writes during a [`Cluster::hold`].
    pub fn bypass_endpoints(&self) -> &[String] {
        &self.ready.bypass_endpoints
    }

    /// The process ID.
    pub fn pid(&self) -> u32 {
        self.process.0.id()
    }

    /// The current state.
    pub fn status(&self) -> Result<Status, Error> {
        self.control("status", &[])
    }

    /// Advances the lease clock. The keys of expired leases are deleted when this returns.
    pub fn advance(&self, by: Duration) -> Result<Status, Error> {
        self.control("advance", &[("by", &format!("{}ns", by.as_nanos()))])
    }

    /// Expires one lease. If `key` is a key, that is the key's lease. If `key` is the name of a lock or an
    /// election, that is the lease of its holder.
    pub fn expire(&self, key: &str) -> Result<Status, Error> {
        self.control("expire", &[("key", key)])
    }

    /// Stops a member as if it had crashed.
    pub fn kill(&self, member: &str) -> Result<Status, Error> {
        self.control("kill", &[("member", member)])
    }

    /// Restarts all killed members.
    pub fn restart(&self) -> Result<Status, Error> {
        self.control("restart", &[])
    }

    /// Freezes a member: its connections stay open, and it does not respond.
    pub fn pause(&self, member: &str) -> Result<Status, Error> {
        self.control("pause", &[("member", member)])
    }

    /// Resumes all paused members.
    pub fn resume(&self) -> Result<Status, Error> {
        self.control("resume", &[])
    }

    /// Disconnects a member from the other members. Clients still reach it.
    pub fn partition(&self, member: &str) -> Result<Status, Error> {
        self.control("partition", &[("member", member)])
    }

    /// Reconnects all partitioned members.
    pub fn heal(&self) -> Result<Status, Error> {
        self.control("heal", &[])
    }

    /// Ends all watch streams with the code `Unavailable`.
    pub fn cut_watches(&self) -> Result<Status, Error> {
        self.control("cut-watches", &[])
    }

    /// Ends all watch streams, and makes clients wait until [`Cluster::release`]. The bypass endpoints are
    /// not affected.
    pub fn hold(&self) -> Result<Status, Error> {
        self.control("hold", &[])
    }

    /// Serves the clients that were held.
    pub fn release(&self) -> Result<Status, Error> {
        self.control("release", &[])
    }

    /// Compacts the history up to the current revision.
    pub fn compact(&self) -> Result<Status, Error> {
        self.control("compact", &[])
    }

    /// Raises the NOSPACE alarm, so that writes fail.
    pub fn fill_quota(&self) -> Result<Status, Error> {
        self.control("fill-quota", &[])
    }

    /// Clears the NOSPACE alarm.
    pub fn free_quota(&self) -> Result<Status, Error> {
        self.control("free-quota", &[])
    }

    /// Performs any control, such as `control("restart", &[("member", "m2")])`.
    pub fn control(&self, name: &str, parameters: &[(&str, &str)]) -> Result<Status, Error> {
        parse(&post(&self.ready.control, name, parameters)?)
    }
}

/// Sends a control to the control port at `url`, and returns the response as JSON.
pub fn post(url: &str, name: &str, parameters: &[(&str, &str)]) -> Result<String, Error> {
    let address = url.trim_start_matches("http://").trim_end_matches('/');
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish();
    let request = format!(
        "POST /{name}?{query} HTTP/1.1\r\nHost: {address}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    );
    let exchange = || {
        let mut stream = TcpStream::connect(address)?;
        let mut response = String::new();
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut response).map(|_| response)
    };
    let response = exchange().map_err(|error| Error::Unreachable(url.to_owned(), error))?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let json: serde_json::Value = parse(body)?;
    match (head.split(' ').nth(1).and_then(|code| code.parse().ok()), json["error"].as_str()) {
        (Some(200), _) => Ok(body.to_owned()),
        (Some(code), Some(message)) => Err(Error::Refused(code, message.to_owned())),
        _ => Err(Error::Malformed(body.to_owned())),
    }
}

fn parse<T: for<'a> Deserialize<'a>>(json: &str) -> Result<T, Error> {
    serde_json::from_str(json).map_err(|_| Error::Malformed(json.trim().to_owned()))
}
