//! Whole members in one process, connected over the loopback interface.
#![allow(clippy::unwrap_used, dead_code, unreachable_pub)]

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::etcdserverpb::PutRequest;
use mvcc::{KeyRange, RangeQuery};
use server::{ClusterState, Config, Error, Member, Server, StartError, ThreadFailure};
pub use testkit::{TIMEOUT, wait_until};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

type Work = Box<dyn FnOnce(Arc<Member>) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

/// The name, URL and data directory of a member, running or not.
#[derive(Clone)]
pub struct MemberSetup {
    pub name: String,
    pub url: String,
    address: std::net::SocketAddr,
    pub data_dir: PathBuf,
}

impl MemberSetup {
    /// Reserves a port by listening on it.
    pub fn new(directory: &Path, name: &str) -> (Self, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let setup = Self {
            name: name.to_owned(),
            url: format!("http://{address}"),
            address,
            data_dir: directory.join(name),
        };
        (setup, listener)
    }

    /// Listens on the same port again.
    pub fn listen(&self) -> TcpListener {
        // The standard library sets SO_REUSEADDR, so connections that linger do not matter.
        TcpListener::bind(self.address).unwrap_or_else(|error| panic!("{}: {error}", self.url))
    }

    /// Settings with short timers.
    pub fn config(&self, cluster: &[MemberSetup]) -> Config {
        Config {
            name: self.name.clone(),
            peer_urls: vec![self.url.clone()],
            client_urls: vec![format!("http://{}.invalid:2379", self.name)],
            initial_cluster: cluster
                .iter()
                .map(|setup| (setup.name.clone(), vec![setup.url.clone()]))
                .collect::<BTreeMap<_, _>>(),
            heartbeat: Duration::from_millis(20),
            election_timeout: Duration::from_millis(400),
            compaction_sleep: Duration::from_millis(1),
            no_fsync: true,
            ..Config::new(self.data_dir.clone())
        }
    }
}

/// A member that runs.
pub struct RunningMember {
    pub setup: MemberSetup,
    server: Server,
    work: UnboundedSender<Work>,
    failures: UnboundedReceiver<ThreadFailure>,
}

impl RunningMember {
    pub fn start(setup: &MemberSetup, listener: TcpListener, config: Config) -> Result<Self, StartError> {
        let (report, failures) = unbounded_channel();
        let mut server = Server::start(config, report)?;
        let (work, to_do) = unbounded_channel::<Work>();
        let member = Arc::clone(server.member());
        let to_do = Arc::new(parking_lot::Mutex::new(Some((to_do, listener))));
        server
            .serve(move |shard| {
                let (member, taken) = (Arc::clone(&member), to_do.lock().take());
                Box::pin(async move {
                    assert_eq!(shard, 0, "these members have one shard");
                    let Some((mut to_do, listener)) = taken else { return };
                    server::serve_peers(Arc::clone(&member), [listener]);
                    loop {
                        tokio::select! {
                            Some(work) = to_do.recv() => {
                                tokio::spawn(work(Arc::clone(&member)));
                            }
                            () = member.stopping() => return,
                        }
                    }
                })
            })
            .unwrap();
        Ok(Self { setup: setup.clone(), server, work, failures })
    }

    pub fn member(&self) -> &Arc<Member> {
        self.server.member()
    }

    pub fn id(&self) -> u64 {
        self.member().id()
    }

    /// Runs something on the member's runtime thread. The result arrives on the channel.
    pub fn spawn<T, F>(
        &self,
        work: impl FnOnce(Arc<Member>) -> F + Send + 'static,
    ) -> std::sync::mpsc::Receiver<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        let (done, result) = std::sync::mpsc::channel();
        let work: Work = Box::new(move |member| {
            Box::pin(async move {
                let _ = done.send(work(member).await);
            })
        });
        self.work.send(work).ok().unwrap();
        result
    }

    /// Runs something on the member's runtime thread, and waits for the result.
    pub fn run<T, F>(&self, work: impl FnOnce(Arc<Member>) -> F + Send + 'static) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        self.spawn(work).recv_timeout(TIMEOUT).unwrap()
    }

    pub fn put(&self, key: &str, value: &str) -> Result<i64, Error> {
        let request = put(key, value);
        self.run(move |member| async move {
            member.propose(request).await.map(|outcome| outcome.unwrap().revision)
        })
    }

    /// A linearizable read.
    pub fn get(&self, key: &str) -> Result<Option<String>, Error> {
        let key = key.to_owned();
        self.run(move |member| async move {
            member.linearize().await?;
            Ok(find(&member, &key))
        })
    }

    /// Waits until a thread of the member fails. Returns the error.
    pub fn failure(&mut self) -> String {
        let mut failure = None;
        wait_until("the member fails", || {
            failure = self.failures.try_recv().ok();
            failure.is_some()
        });
        failure.unwrap().to_string()
    }

    /// Stops a member that has failed.
    pub fn stop_failed(self) {
        assert!(self.server.stop().wait(TIMEOUT), "the database stays open");
    }

    pub fn stop(mut self) -> MemberSetup {
        let setup = self.setup.clone();
        assert!(self.server.stop().wait(TIMEOUT), "the database stays open");
        if let Ok(failure) = self.failures.try_recv() {
            panic!("{}: {failure}", setup.name);
        }
        setup
    }
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..PutRequest::default() }
}

/// The value of a key in the current state of this member.
pub fn find(member: &Member, key: &str) -> Option<String> {
    let found = member.store().range(&RangeQuery::new(KeyRange::Key(key.to_owned().into()))).unwrap();
    let value = found.records.first()?.decode().value;
    Some(String::from_utf8(value.to_vec()).unwrap())
}

/// Calls `ask` on a member's runtime thread until it returns something.
pub async fn wait_for<T, F: Future<Output = Option<T>>>(what: &str, ask: impl FnMut() -> F) -> T {
    wait_for_within(TIMEOUT, what, ask).await
}

/// As [`wait_for`], with this timeout. Background work gets only a tenth of a busy core and pauses between its steps,
/// so it may take minutes.
pub async fn wait_for_within<T, F: Future<Output = Option<T>>>(
    limit: Duration,
    what: &str,
    mut ask: impl FnMut() -> F,
) -> T {
    let began = Instant::now();
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(began.elapsed() < limit, "waited in vain for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Starts a new cluster of members with these names.
pub fn start_cluster(directory: &Path, names: &[&str]) -> Vec<RunningMember> {
    start_cluster_with(directory, names, |config| config)
}

/// As [`start_cluster`], with these settings.
pub fn start_cluster_with(
    directory: &Path,
    names: &[&str],
    settings: impl Fn(Config) -> Config,
) -> Vec<RunningMember> {
    let (places, listeners): (Vec<_>, Vec<_>) =
        names.iter().map(|name| MemberSetup::new(directory, name)).unzip();
    let started: Vec<RunningMember> = places
        .iter()
        .zip(listeners)
        .map(|(setup, listener)| {
            RunningMember::start(setup, listener, settings(setup.config(&places))).unwrap()
        })
        .collect();
    ready(&started);
    started
}

/// Waits until all of them serve.
pub fn ready(members: &[RunningMember]) {
    for running in members {
        running.run(|member| async move { member.ready().await });
        wait_until("there is a leader", || running.member().raft().leader() != 0);
    }
}

/// Restarts a member with its data.
pub fn restart(setup: &MemberSetup) -> RunningMember {
    RunningMember::start(setup, setup.listen(), setup.config(&[])).unwrap()
}

/// The index of the leader.
pub fn leader(members: &[RunningMember]) -> usize {
    let mut found = None;
    wait_until("one of them leads", || {
        found = members.iter().position(|running| running.member().raft().is_leader());
        found.is_some()
    });
    found.unwrap()
}

/// Starts a member that was already added to the cluster.
pub fn join(
    setup: &MemberSetup,
    listener: TcpListener,
    cluster: &[MemberSetup],
) -> Result<RunningMember, StartError> {
    let config = Config { cluster_state: ClusterState::Existing, ..setup.config(cluster) };
    RunningMember::start(setup, listener, config)
}
