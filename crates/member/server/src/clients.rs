//! The open connections of clients with their watches, for `cairn clients`.
//!
//! A connection is listed for as long as its [`OpenConnection`] exists. No lock of this module is held while
//! a shard is locked.

mod certificates;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::KeyRange;
use api::cairnpb::{ClientConnection, ClientWatch, Problem, Requester};
use bytes::Bytes;
use parking_lot::Mutex;
use watch::StreamId;

use self::certificates::{Certificates, Holder};
use crate::WatchStream;
use crate::member::Member;
use crate::shard::SharedShard;

/// A user name or user agent is cut to this many bytes.
const NAME_BYTES: usize = 128;

/// A watched key is cut to this many bytes for display.
const KEY_BYTES: usize = 256;

/// The most watchers that are visited before a shard's lock is released again.
const WATCHERS_PER_STEP: usize = 1_024;

/// For how long a client is shown as not reading its responses, after [`OpenConnection::record_unread`]. That
/// function is called every five seconds for as long as the client does not read.
const UNREAD_VALIDITY: Duration = Duration::from_secs(6);

/// The connections of a member.
#[derive(Default)]
pub struct Clients(Arc<Mutex<Registry>>);

#[derive(Default)]
struct Registry {
    /// The open connections, by the ID of their account in the memory budget.
    open: BTreeMap<u64, Weak<OpenConnection>>,
    certificates: Certificates,
}

/// One connection of a client.
pub struct OpenConnection {
    registry: Arc<Mutex<Registry>>,
    id: u64,
    remote: Option<SocketAddr>,
    /// The holder of the client's certificate, and the Unix time at which the certificate expires.
    certificate: Option<(Holder, i64)>,
    /// When the connection was opened, by [`Member::now`].
    opened: Duration,
    requests: AtomicI64,
    state: Mutex<ConnectionState>,
}

#[derive(Default)]
struct ConnectionState {
    user: Box<str>,
    user_agent: Box<str>,
    /// The connection's watch streams, each with the shard that has its watchers.
    streams: BTreeMap<StreamKey, SharedShard>,
    /// When the client was last found with an unread response, and for how many seconds it had not read by
    /// then.
    unread: Option<(Duration, u32)>,
}

/// Identifies a watch stream: the memory address of its shard, and its ID in that shard.
type StreamKey = (usize, StreamId);

/// Keeps a watch stream listed under its connection until this value is dropped.
pub struct WatchRegistration(Arc<OpenConnection>, StreamKey);

impl Clients {
    /// Lists a new connection. `certificate` has the common name and the expiry of the client's certificate.
    pub fn add(
        &self,
        id: u64,
        remote: Option<SocketAddr>,
        certificate: Option<(&str, i64)>,
        now: Duration,
    ) -> Arc<OpenConnection> {
        let host = remote.map(|remote| remote.ip().to_canonical());
        let connection = Arc::new(OpenConnection {
            registry: Arc::clone(&self.0),
            id,
            remote,
            certificate: certificate.map(|(name, expiry)| (Holder { name: name.into(), host }, expiry)),
            opened: now,
            requests: AtomicI64::new(0),
            state: Mutex::default(),
        });
        let mut registry = self.0.lock();
        registry.open.insert(id, Arc::downgrade(&connection));
        if let Some((holder, expiry)) = &connection.certificate {
            registry.certificates.connected(holder, *expiry, backup::unix_time());
        }
        drop(registry);
        connection
    }

    /// The open connections. They stay listed while the result exists.
    pub fn all(&self) -> Vec<Arc<OpenConnection>> {
        self.0.lock().open.values().filter_map(Weak::upgrade).collect()
    }

    /// The connection with this ID, if it is open.
    pub fn get(&self, id: u64) -> Option<Arc<OpenConnection>> {
        self.0.lock().open.get(&id)?.upgrade()
    }

    /// A warning for each client whose certificate expires soon.
    pub fn expiring_certificates(&self) -> Vec<Problem> {
        self.0.lock().certificates.problems(backup::unix_time())
    }
}

impl OpenConnection {
    /// Counts an RPC.
    pub fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Sets the user and the user agent, to those of the newest request.
    pub fn identify(&self, user: &str, user_agent: &[u8]) {
        let cut = |name: &[u8]| String::from_utf8_lossy(&name[..name.len().min(NAME_BYTES)]).into();
        let mut state = self.state.lock();
        state.user_agent = cut(user_agent);
        // An empty user does not replace a known one, because some requests of a logged-in client carry no
        // user.
        if !user.is_empty() {
            state.user = cut(user.as_bytes());
        }
    }

    /// Records that the client has left a response unread for `seconds`.
    pub fn record_unread(&self, seconds: u32, now: Duration) {
        self.state.lock().unread = Some((now, seconds));
    }

    /// Lists a watch stream with this connection.
    pub fn add_stream(self: &Arc<Self>, stream: &WatchStream) -> WatchRegistration {
        let (shard, id) = stream.location();
        let key = (Arc::as_ptr(&shard).addr(), id);
        self.state.lock().streams.insert(key, shard);
        WatchRegistration(Arc::clone(self), key)
    }

    /// Describes the connection and its watches of keys in `range`. Lists the `limit` watches that are
    /// furthest behind, and stops counting after about `most_visited` watches.
    pub fn describe(
        &self,
        member: &Member,
        range: &KeyRange,
        limit: usize,
        most_visited: usize,
    ) -> ClientConnection {
        let now = member.now();
        let state = self.state.lock();
        let common_name = self.certificate.as_ref().map_or("", |(holder, _)| &holder.name);
        let client = Requester {
            address: self.remote.map(|remote| remote.to_string()).unwrap_or_default(),
            user: if state.user.is_empty() { common_name } else { &state.user }.to_owned(),
            user_agent: state.user_agent.to_string(),
        };
        let unread = state.unread.filter(|(reported, _)| *reported + UNREAD_VALIDITY > now);
        let streams = state.streams.clone();
        drop(state);

        let mut found = FoundWatches { limit, count: 0, furthest: Vec::new(), cutoff: None };
        let mut visited = 0;
        for ((_, stream), shard) in streams {
            // The ID of the next watcher to visit. The shard is unlocked between two steps.
            let mut next = Some(i64::MIN);
            while let Some(from) = next.filter(|_| visited < most_visited) {
                next = shard.lock().hub(|hub| {
                    hub.visit_watchers(stream, from, WATCHERS_PER_STEP, |keys, unsent| {
                        visited += 1;
                        if keys.overlaps(range) {
                            found.add(keys, unsent);
                        }
                    })
                });
            }
        }
        found.trim();
        ClientConnection {
            process: member.config().duties.name.clone(),
            client: Some(client),
            age: now.saturating_sub(self.opened).as_secs_f64(),
            requests: self.requests.load(Ordering::Relaxed),
            unread: unread.map_or(0.0, |(_, seconds)| seconds.into()),
            watch_count: found.count,
            watches: found
                .furthest
                .into_iter()
                .map(|(unsent, keys)| shown_watch(member, &keys, unsent))
                .collect(),
            certificate_expiry: self.certificate.as_ref().map_or(0, |(_, expiry)| *expiry),
        }
    }
}

/// Counts watches, and keeps the `limit` with the oldest unsent revisions.
struct FoundWatches {
    limit: usize,
    count: i64,
    /// The first unsent revision and the keys of each kept watch. The revision is [`i64::MAX`] for a watch
    /// that is current.
    furthest: Vec<(i64, KeyRange)>,
    /// Set once the list is full: a further watch is kept only if its first unsent revision is lower than
    /// this.
    cutoff: Option<i64>,
}

impl FoundWatches {
    fn add(&mut self, keys: &KeyRange, unsent: Option<i64>) {
        self.count += 1;
        let unsent = unsent.unwrap_or(i64::MAX);
        if self.cutoff.is_none_or(|cutoff| unsent < cutoff) {
            self.furthest.push((unsent, keys.clone()));
            if self.furthest.len() > 2 * self.limit {
                self.trim();
                self.cutoff = self.furthest.last().map(|(unsent, _)| *unsent);
            }
        }
    }

    fn trim(&mut self) {
        self.furthest.sort_by_key(|(unsent, _)| *unsent);
        self.furthest.truncate(self.limit);
    }
}

fn shown_watch(member: &Member, keys: &KeyRange, unsent: i64) -> ClientWatch {
    let cut = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES)]);
    let range_end = match keys {
        KeyRange::Range { end, .. } => cut(end),
        KeyRange::From(_) => Bytes::from_static(b"\0"),
        KeyRange::Key(_) | KeyRange::Empty => Bytes::new(),
    };
    // The number of revisions that the watch has not sent yet.
    let behind = (member.store().current_revision() + 1).saturating_sub(unsent).max(0);
    let written = (behind > 0).then(|| member.time_index().written(unsent)).flatten();
    let behind_seconds = written.map_or(0, |time| (backup::unix_time() - time).max(0)) as f64;
    ClientWatch { key: cut(keys.start()), range_end, behind, behind_seconds }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        let mut registry = self.registry.lock();
        registry.open.remove(&self.id);
        if let Some((holder, _)) = &self.certificate {
            registry.certificates.disconnected(holder, backup::unix_time());
        }
    }
}

impl Drop for WatchRegistration {
    fn drop(&mut self) {
        self.0.state.lock().streams.remove(&self.1);
    }
}
