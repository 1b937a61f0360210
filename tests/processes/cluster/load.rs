//! Clients that write and read while a cluster has faults, and the check of their answers.
//!
//! Each client sends one request after the other, goes to the next member after an error, and records
//! requests and answers. While a test waits for writes, clients send as fast as they can. Otherwise they rest
//! between requests and leave the processor to other tests.
//!
//! In the end the history of all keys is read back and compared with the answers: every acknowledged write
//! took effect once, at its revision, and all answers are linearizable ([`linearizability`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, EventType, GetOptions, PutOptions, Txn, TxnOp, TxnOpResponse,
    WatchOptions, WatchResponse,
};
use linearizability::{self as lin, Body, Figures, History, Request, RequestId, Response};
use tests::support::Rng;
use tests::{Cluster, connect, connect_as, wait_for, wait_for_same_data};
use tokio::task::JoinHandle;

const CLIENTS: u64 = 8;
/// The number of keys. It is small, so that clients write the same ones.
const KEYS: u64 = 6;
/// The prefix of all keys of the load.
pub(crate) const PREFIX: &str = "load/";
/// After this time the outcome of a request counts as unknown.
const LIMIT: Duration = Duration::from_secs(2);
/// The rest between two requests of a client while nobody waits for its writes.
const REST: Duration = Duration::from_millis(10);
/// Fewer acknowledged writes within the tests' timeout count as a stall.
const PROGRESS: u64 = 500;
/// The largest number of steps of the search for an order. It needs a few for each request.
const STEPS: usize = 50_000_000;

/// Running clients.
pub(crate) struct Load {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

struct Shared {
    begun: Instant,
    stop: AtomicBool,
    acknowledged: AtomicU64,
    /// The number of acknowledged writes that a test waits for.
    awaited: AtomicU64,
    history: Mutex<History>,
    /// Acknowledged writes by their revisions.
    writes: Mutex<BTreeMap<i64, Write>>,
    /// The errors of all other requests, by kind.
    errors: Mutex<BTreeSet<String>>,
}

struct Write {
    key: String,
    /// Unique. Deletions have none.
    value: String,
    /// The member that acknowledged it.
    endpoint: String,
}

impl Shared {
    fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Whether a test waits for more writes.
    fn is_awaited(&self) -> bool {
        self.acknowledged.load(Ordering::Relaxed) < self.awaited.load(Ordering::Relaxed)
    }

    fn begin(&self, request: Request) -> RequestId {
        self.history.lock().expect("nobody panics with the history").begin(self.now(), request)
    }

    fn failed(&self, error: &anyhow::Error) {
        self.errors.lock().expect("nobody panics with the errors").insert(kind(error));
    }

    fn finish(&self, id: RequestId, response: Response) {
        let now = self.now();
        self.history.lock().expect("nobody panics with the history").finish(id, now, response);
    }
}

/// The kind of an error: its code or its text.
fn kind(error: &anyhow::Error) -> String {
    let status = match error.downcast_ref::<etcd_client::Error>() {
        Some(etcd_client::Error::GRpcStatus(status)) => status,
        Some(_) => return "no connection".to_owned(),
        None => return error.to_string(),
    };
    match status.message() {
        // The code depends on the system call that failed first.
        _ if std::error::Error::source(status).is_some() => "no connection".to_owned(),
        // An etcd without a leader may answer this without a code.
        "raft proposal dropped" => "Unavailable".to_owned(),
        _ => format!("{:?}", status.code()),
    }
}

impl Load {
    /// Starts clients of some members.
    pub(crate) fn start(cluster: &Cluster, indexes: &[usize]) -> Self {
        Self::start_at(&cluster.endpoints(indexes))
    }

    /// Starts clients of the members at these endpoints.
    pub(crate) fn start_at(endpoints: &[String]) -> Self {
        Self::start_as(None, endpoints)
    }

    /// As [`Load::start_at`], with clients that log in by name and password.
    pub(crate) fn start_as(user: Option<(&'static str, &'static str)>, endpoints: &[String]) -> Self {
        let shared = Arc::new(Shared {
            begun: Instant::now(),
            stop: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
            awaited: AtomicU64::new(0),
            history: Mutex::new(History::default()),
            writes: Mutex::new(BTreeMap::new()),
            errors: Mutex::new(BTreeSet::new()),
        });
        let clients = (0..CLIENTS).map(|number| {
            let worker = Worker {
                number,
                turn: 0,
                rng: Rng(number + 1),
                known: BTreeMap::new(),
                shared: Arc::clone(&shared),
                user,
                endpoints: endpoints.to_vec(),
                endpoint: String::new(),
            };
            tokio::spawn(worker.run())
        });
        Self { clients: clients.collect(), shared }
    }

    /// The number of acknowledged writes.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// The kinds of errors that clients have seen since this was last asked.
    pub(crate) fn errors(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.shared.errors.lock().expect("nobody panics with the errors"))
    }

    /// Waits until so many more writes are acknowledged, unless they stall.
    pub(crate) async fn progress(&self, more: u64) -> Result<()> {
        let goal = self.acknowledged() + more;
        self.shared.awaited.store(goal, Ordering::Relaxed);
        while self.acknowledged() < goal {
            let next = goal.min(self.acknowledged() + PROGRESS);
            wait_for("writes go on", async || (self.acknowledged() >= next).then_some(())).await?;
        }
        Ok(())
    }

    /// Stops the clients and compares all their answers with the history. Then checks that all these members
    /// have the same data.
    pub(crate) async fn finish(self, cluster: &Cluster, indexes: &[usize]) -> Result<Figures> {
        self.finish_at(&cluster.endpoints(indexes)).await.with_context(|| cluster.log_tails())
    }

    /// As [`Load::finish`], with the members at some endpoints.
    pub(crate) async fn finish_at(self, endpoints: &[String]) -> Result<Figures> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.await?;
        }
        let end = wait_for("a last write is acknowledged", async || last_write(endpoints).await.ok()).await?;
        let events = history(&endpoints[0], end).await?;

        let mut history = self.shared.history.lock().expect("nobody panics with the history").clone();
        let mut changes: BTreeMap<i64, BTreeSet<String>> = BTreeMap::new();
        for event in &events {
            changes.entry(event.revision).or_default().insert(event.key.clone());
            if let Some(value) = &event.value {
                history.record_seen(event.key.as_bytes(), value, event.revision);
            }
        }
        for (revision, write) in &*self.shared.writes.lock().expect("nobody panics with the writes") {
            let Write { key, value, endpoint } = write;
            if changes.get(revision).is_some_and(|keys| keys.contains(key)) {
                continue;
            }
            // A member with another revision has lost something else.
            let is_same =
                |event: &&Event| event.key == *key && event.value.as_deref() == Some(value.as_bytes());
            let found = events.iter().find(is_same).map(|event| event.revision);
            let told =
                format!("the write of {key} that {endpoint} acknowledged at revision {revision} is lost");
            bail!("{told}; what it wrote is at {found:?}");
        }
        history.record_changes(events.into_iter().map(|event| (event.revision, event.key.into_bytes())));
        let figures = history.check(STEPS).map_err(|violation| anyhow::anyhow!("{violation}"))?;
        wait_for_same_data(endpoints).await?;
        println!("{figures:?}");
        Ok(figures)
    }
}

/// Writes one more key after the load, and returns its revision. A member that installs a snapshot never
/// learns the outcome of a write in that snapshot, so the write may have to be repeated.
pub(crate) async fn last_write(endpoints: &[String]) -> Result<i64> {
    let mut client = connect(endpoints, LIMIT).await?;
    let written = client.put(format!("{PREFIX}~"), "the end", None).await?;
    Ok(written.header().context("a header")?.revision())
}

/// A change, as a watcher receives it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Event {
    pub(crate) revision: i64,
    key: String,
    /// None for a deletion.
    value: Option<Vec<u8>>,
}

/// The changes in a response.
pub(crate) fn events_of(message: &WatchResponse) -> Result<Vec<Event>> {
    let event = |event: &etcd_client::Event| {
        let kv = event.kv().context("an event has a key")?;
        let value = (event.event_type() == EventType::Put).then(|| kv.value().to_vec());
        Ok(Event { revision: kv.mod_revision(), key: kv.key_str()?.to_owned(), value })
    };
    message.events().iter().map(event).collect()
}

/// Every change of the load's keys up to a revision.
pub(crate) async fn history(endpoint: &str, end: i64) -> Result<Vec<Event>> {
    let mut client = Client::connect([endpoint], None).await?;
    let options = WatchOptions::new().with_prefix().with_start_revision(1);
    let mut watch = client.watch(PREFIX, Some(options)).await?;
    let mut events: Vec<Event> = Vec::new();
    while events.last().is_none_or(|event| event.revision < end) {
        // The member may still be receiving a snapshot, which is sent in the background.
        let message = tokio::time::timeout(5 * tests::TIMEOUT, watch.message()).await;
        let message = message.context("the history ends early")??.context("the watch goes on")?;
        ensure!(!message.canceled(), "the watch was cancelled: {}", message.cancel_reason());
        events.extend(events_of(&message)?);
    }
    Ok(events)
}

struct Worker {
    number: u64,
    turn: u64,
    rng: Rng,
    /// The last modification revisions that this client has seen.
    known: BTreeMap<String, i64>,
    shared: Arc<Shared>,
    user: Option<(&'static str, &'static str)>,
    endpoints: Vec<String>,
    /// The current one.
    endpoint: String,
}

impl Worker {
    async fn run(mut self) {
        let mut at = self.number as usize;
        while !self.shared.stop.load(Ordering::Relaxed) {
            self.endpoint.clone_from(&self.endpoints[at % self.endpoints.len()]);
            at += 1;
            let connected = connect_as(self.user, std::slice::from_ref(&self.endpoint), LIMIT).await;
            let mut client = match connected {
                Ok(client) => client,
                Err(error) => {
                    self.shared.failed(&error);
                    // All members may be down. The pause only saves processor time.
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    continue;
                }
            };
            while !self.shared.stop.load(Ordering::Relaxed) {
                if let Err(error) = self.step(&mut client).await {
                    self.shared.failed(&error);
                    break;
                }
                if !self.shared.is_awaited() {
                    tokio::time::sleep(REST).await;
                }
            }
        }
    }

    fn key(&mut self) -> String {
        format!("{PREFIX}{}", self.rng.below(KEYS))
    }

    fn value(&mut self) -> String {
        self.turn += 1;
        format!("{}-{}", self.number, self.turn)
    }

    /// Sends one request. An error means that its outcome is unknown.
    async fn step(&mut self, client: &mut Client) -> Result<()> {
        let key = self.key();
        let value = self.value();
        match self.rng.below(20) {
            0..=8 => self.put(client, key, value).await,
            9..=13 => self.get(client, key, None).await,
            14 => self.get(client, PREFIX.to_owned(), Some("load0".to_owned())).await,
            15 => self.delete(client, key).await,
            _ => {
                let other = self.key();
                self.compare_and_put(client, key, value, other).await
            }
        }
    }

    fn acknowledge(&self, revision: i64, key: &str, value: String) {
        let write = Write { key: key.to_owned(), value, endpoint: self.endpoint.clone() };
        self.shared.writes.lock().expect("nobody panics with the writes").insert(revision, write);
        self.shared.acknowledged.fetch_add(1, Ordering::Relaxed);
    }

    async fn put(&mut self, client: &mut Client, key: String, value: String) -> Result<()> {
        let request = Request::Put { key: bytes(&key), value: bytes(&value), lease: 0 };
        let id = self.shared.begin(request);
        let answer = client.put(key.clone(), value.clone(), Some(PutOptions::new().with_prev_key())).await?;
        let revision = answer.header().context("a header")?.revision();
        let previous = Some(answer.prev_key().map(pair));
        self.shared.finish(id, Response { revision, body: Body::Put { previous } });
        self.acknowledge(revision, &key, value);
        self.known.insert(key, revision);
        Ok(())
    }

    async fn get(&mut self, client: &mut Client, key: String, end: Option<String>) -> Result<()> {
        let request = Request::Range { key: bytes(&key), end: end.as_deref().map(bytes) };
        let id = self.shared.begin(request);
        let options = end.map(|end| GetOptions::new().with_range(end));
        let answer = match client.get(key.clone(), options).await {
            Ok(answer) => answer,
            Err(error) => {
                self.shared.history.lock().expect("nobody panics with the history").fail(id);
                return Err(error.into());
            }
        };
        for kv in answer.kvs() {
            self.known.insert(kv.key_str()?.to_owned(), kv.mod_revision());
        }
        let revision = answer.header().context("a header")?.revision();
        let body = Body::Range(answer.kvs().iter().map(pair).collect());
        self.shared.finish(id, Response { revision, body });
        Ok(())
    }

    async fn delete(&mut self, client: &mut Client, key: String) -> Result<()> {
        let id = self.shared.begin(Request::Delete { key: bytes(&key), end: None });
        let answer = client.delete(key.clone(), Some(DeleteOptions::new().with_prev_key())).await?;
        let revision = answer.header().context("a header")?.revision();
        let previous = Some(answer.prev_kvs().iter().map(pair).collect());
        let body = Body::Delete { deleted: answer.deleted(), previous };
        self.shared.finish(id, Response { revision, body });
        if answer.deleted() > 0 {
            self.acknowledge(revision, &key, String::new());
        }
        self.known.insert(key, 0);
        Ok(())
    }

    /// Writes two keys if one of them is unchanged since this client has seen it, and reads them otherwise.
    async fn compare_and_put(
        &mut self,
        client: &mut Client,
        key: String,
        value: String,
        other: String,
    ) -> Result<()> {
        let known = self.known.get(&key).copied().unwrap_or_default();
        let both = if key == other { vec![key.clone()] } else { vec![key.clone(), other] };
        let puts = both.iter().map(|key| {
            let value = format!("{value}/{key}");
            Request::Put { key: bytes(key), value: bytes(&value), lease: 0 }
        });
        let gets = both.iter().map(|key| Request::Range { key: bytes(key), end: None });
        let compare = lin::Compare {
            key: bytes(&key),
            target: lin::Target::ModRevision(known),
            order: lin::Order::Equal,
        };
        let id = self.shared.begin(Request::Txn {
            compare: vec![compare],
            success: puts.collect(),
            failure: gets.collect(),
        });
        let previous = || Some(PutOptions::new().with_prev_key());
        let puts = both.iter().map(|key| TxnOp::put(key.clone(), format!("{value}/{key}"), previous()));
        let txn = Txn::new()
            .when([Compare::mod_revision(key.clone(), CompareOp::Equal, known)])
            .and_then(puts.collect::<Vec<_>>())
            .or_else(both.iter().map(|key| TxnOp::get(key.clone(), None)).collect::<Vec<_>>());
        let answer = client.txn(txn).await?;
        let revision = answer.header().context("a header")?.revision();
        let mut bodies = Vec::new();
        for (response, key) in answer.op_responses().into_iter().zip(&both) {
            bodies.push(match response {
                TxnOpResponse::Put(put) => {
                    self.acknowledge(revision, key, format!("{value}/{key}"));
                    self.known.insert(key.clone(), revision);
                    Body::Put { previous: Some(put.prev_key().map(pair)) }
                }
                TxnOpResponse::Get(get) => {
                    let found = get.kvs().first().map_or(0, |kv| kv.mod_revision());
                    self.known.insert(key.clone(), found);
                    Body::Range(get.kvs().iter().map(pair).collect())
                }
                _ => bail!("an answer to something else"),
            });
        }
        let body = Body::Txn { succeeded: answer.succeeded(), bodies };
        self.shared.finish(id, Response { revision, body });
        Ok(())
    }
}

fn bytes(text: &str) -> Vec<u8> {
    text.as_bytes().to_vec()
}

fn pair(kv: &etcd_client::KeyValue) -> lin::KeyValue {
    lin::KeyValue {
        key: kv.key().to_vec(),
        value: kv.value().to_vec(),
        create_revision: kv.create_revision(),
        mod_revision: kv.mod_revision(),
        version: kv.version(),
        lease: kv.lease(),
    }
}
