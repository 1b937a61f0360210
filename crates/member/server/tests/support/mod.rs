//! Whole members in one process, connected over the loopback interface.
//!
//! The election timeout is longer than a stall of a busy machine, so the leader changes only when a test asks
//! for it ([`elect`]) or stops it. Tests of elections use [`start_cluster_with_elections`], and tolerate
//! further ones.
#![allow(clippy::unwrap_used, dead_code, unreachable_pub)]

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::etcdserverpb::PutRequest;
use mvcc::{KeyRange, RangeQuery};
use parking_lot::Mutex;
use server::controls::Controls;
use server::{ClusterState, Config, Error, Member, Server, StartError, ThreadFailure};
use testkit::Port;
pub use testkit::{TIMEOUT, wait_until};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

type Work = Box<dyn FnOnce(Arc<Member>) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

/// Longer than a stall of a busy machine. Requests time out after twice as long.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The IDs of the members that run in this process.
static RUNNING: Mutex<Vec<u64>> = Mutex::new(Vec::new());

/// The default settings, with timeouts that a busy machine does not reach.
pub fn calm_config(data_dir: PathBuf) -> Config {
    Config {
        duties: server::ControllerSettings {
            election_timeout: ELECTION_TIMEOUT,
            initial_election_tick_advance: false,
            ..Default::default()
        },
        ready_timeout: TIMEOUT,
        raft_read_timeout: TIMEOUT,
        raft_write_timeout: TIMEOUT,
        ..Config::new(data_dir)
    }
}

/// The name, URL and data directory of a member, running or not.
#[derive(Clone)]
pub struct MemberSetup {
    pub name: String,
    pub url: String,
    port: Arc<Port>,
    pub data_dir: PathBuf,
    /// True if the member campaigns by itself, after a short timeout.
    has_elections: bool,
}

impl MemberSetup {
    /// Reserves a port, and listens on it.
    pub fn new(directory: &Path, name: &str) -> (Self, TcpListener) {
        let port = Arc::new(Port::reserve().unwrap());
        let setup = Self {
            name: name.to_owned(),
            url: port.url(),
            port,
            data_dir: directory.join(name),
            has_elections: false,
        };
        let listener = setup.listen();
        (setup, listener)
    }

    /// Listens on the same port again.
    pub fn listen(&self) -> TcpListener {
        // The standard library sets SO_REUSEADDR, so connections that linger do not matter.
        TcpListener::bind(("127.0.0.1", self.port.number()))
            .unwrap_or_else(|error| panic!("{}: {error}", self.url))
    }

    /// The settings of this member. `cluster` is used only at its first start.
    pub fn config(&self, cluster: &[MemberSetup]) -> Config {
        let data_dir = self.data_dir.clone();
        let timers = match self.has_elections {
            true => Config {
                duties: server::ControllerSettings {
                    heartbeat: Duration::from_millis(40),
                    election_timeout: Duration::from_millis(400),
                    ..Default::default()
                },
                ..Config::new(data_dir)
            },
            false => calm_config(data_dir),
        };
        Config {
            duties: server::ControllerSettings {
                name: self.name.clone(),
                peer_urls: vec![self.url.clone()],
                client_urls: vec![format!("http://{}.invalid:2379", self.name)],
                initial_cluster: cluster
                    .iter()
                    .map(|setup| (setup.name.clone(), vec![setup.url.clone()]))
                    .collect::<BTreeMap<_, _>>(),
                ..timers.duties
            },
            // Members are started one after the other, so the first one would wait in vain for the others.
            bootstrap_timeout: Duration::ZERO,
            compaction_sleep: Duration::from_millis(1),
            no_fsync: true,
            ..timers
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
        let to_do = Arc::new(Mutex::new(Some((to_do, listener))));
        server
            .serve(move |shard| {
                let member = Arc::clone(&member);
                let taken = to_do.lock().take();
                Box::pin(async move {
                    assert_eq!(shard, 0, "these members have one shard");
                    let Some((mut to_do, listener)) = taken else { return };
                    server::serve_peers(Arc::clone(&member), vec![listener.into()]);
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
        RUNNING.lock().push(server.member().id());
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

    /// Lets the member notice without an election timeout that it has no quorum, and waits until it has no
    /// leader.
    pub fn lose_leader(&self) {
        wait_until("it has no leader", || {
            Controls(Arc::clone(self.member())).suspect_leader();
            self.member().raft().leader() == 0
        });
    }

    /// Advances the clock of the leases, which runs at the leader.
    pub fn advance_leases(&self, by: Duration) {
        let member = self.member();
        wait_until("it is the primary", || member.lessor().lock().is_primary());
        member.lessor().lock().advance(by, member.now());
    }

    /// Stops a member that has failed.
    pub fn stop_failed(self) {
        shut_down(self.server);
    }

    pub fn stop(self) -> MemberSetup {
        self.stop_with_last_leader().0
    }

    /// As [`RunningMember::stop`]. Also returns the leader that the member followed in the end.
    pub fn stop_with_last_leader(mut self) -> (MemberSetup, u64) {
        let leader = shut_down(self.server);
        if let Ok(failure) = self.failures.try_recv() {
            panic!("{}: {failure}", self.setup.name);
        }
        (self.setup, leader)
    }
}

/// Stops a member and waits until its database is closed. Returns its last leader.
fn shut_down(server: Server) -> u64 {
    let member = Arc::clone(server.member());
    // A transfer to a member that has just stopped would last for an election timeout.
    wait_until("the leader has noticed which members have stopped", || {
        let is_known =
            |peer: &peer::PeerStatus| peer.active_since.is_none() || RUNNING.lock().contains(&peer.id);
        !member.raft().is_leader() || member.peers().status().iter().all(is_known)
    });
    let closing = server.stop();
    let id = member.id();
    let leader = member.raft().leader();
    drop(member);
    RUNNING.lock().extract_if(.., |running| *running == id).next();
    assert!(closing.wait(TIMEOUT), "the database stays open");
    leader
}

/// Stops the leader last, so that there is no transfer. Returns the members in their order.
pub fn stop_all(members: Vec<RunningMember>) -> Vec<MemberSetup> {
    let setups = members.iter().map(|running| running.setup.clone()).collect();
    let (leaders, followers): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|running| running.member().raft().is_leader());
    followers.into_iter().chain(leaders).for_each(|running| _ = running.stop());
    setups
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

/// As [`wait_for`], with this timeout. Background work gets only a tenth of a busy core and pauses between
/// its steps, so it may take minutes.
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

/// Starts a new cluster of members with these names. The first one leads.
pub fn start_cluster(directory: &Path, names: &[&str]) -> Vec<RunningMember> {
    start_cluster_with(directory, names, |config| config)
}

/// As [`start_cluster`], with these settings.
pub fn start_cluster_with(
    directory: &Path,
    names: &[&str],
    settings: impl Fn(Config) -> Config,
) -> Vec<RunningMember> {
    found_cluster(directory, names, false, settings)
}

/// Starts a new cluster with a short election timeout, which its members keep when they are restarted. Any
/// member may lead, and the leader may change at any time.
pub fn start_cluster_with_elections(
    directory: &Path,
    names: &[&str],
    settings: impl Fn(Config) -> Config,
) -> Vec<RunningMember> {
    found_cluster(directory, names, true, settings)
}

fn found_cluster(
    directory: &Path,
    names: &[&str],
    has_elections: bool,
    settings: impl Fn(Config) -> Config,
) -> Vec<RunningMember> {
    let (mut setups, listeners): (Vec<_>, Vec<_>) =
        names.iter().map(|name| MemberSetup::new(directory, name)).unzip();
    setups.iter_mut().for_each(|setup| setup.has_elections = has_elections);
    let members: Vec<RunningMember> = setups
        .iter()
        .zip(listeners)
        .map(|(setup, listener)| {
            RunningMember::start(setup, listener, settings(setup.config(&setups))).unwrap()
        })
        .collect();
    ready(&members);
    // After this the members propose nothing by themselves.
    for running in &members {
        wait_until("the cluster has its version and the URLs of all members", || {
            let cluster = running.member().cluster();
            cluster.version.as_deref() == Some(server::CLUSTER_VERSION)
                && cluster.members.values().all(|member| !member.client_urls.is_empty())
        });
    }
    members
}

/// Waits until all of them serve. If none leads, the first one with the latest log is elected.
pub fn ready(members: &[RunningMember]) {
    let log = |at: &usize| {
        let status = members[*at].member().raft_status();
        (status.last_term, status.last)
    };
    elect(members, (0..members.len()).rev().max_by_key(log).unwrap());
    for running in members {
        running.run(|member| async move { member.published().await });
        wait_until("there is a leader", || running.member().raft().leader() != 0);
    }
}

/// Waits until the members are connected, and lets the one at this index campaign until there is a leader.
pub fn elect(members: &[RunningMember], at: usize) {
    // A message that is lost while streams open would be repeated only after a timeout.
    for running in members {
        let is_connected = |other: &RunningMember| {
            let peers = running.member().peers().status();
            other.id() == running.id()
                || peers
                    .iter()
                    .any(|peer| peer.id == other.id() && peer.listening == 2 && peer.active_since.is_some())
        };
        wait_until("the members are connected", || members.iter().all(is_connected));
    }
    // A member refuses its vote until it has checked the candidate's directory, so campaigns are retried with
    // backoff.
    let mut next = Instant::now();
    let mut backoff = Duration::from_millis(20);
    wait_until("one of them leads", || {
        let has_leader = members.iter().any(|running| running.member().raft().is_leader());
        if !has_leader && Instant::now() >= next {
            Controls(Arc::clone(members[at].member())).campaign();
            (next, backoff) = (Instant::now() + backoff, (2 * backoff).min(Duration::from_secs(2)));
        }
        has_leader
    });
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

/// The same settings, with a change to those of the duties.
pub fn with_duties(mut config: Config, change: impl FnOnce(&mut server::ControllerSettings)) -> Config {
    change(&mut config.duties);
    config
}
