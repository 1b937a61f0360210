//! The servers that a run starts. They are killed, and their data is removed, when the cluster is dropped.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api::etcdserverpb::StatusRequest;
use futures_util::future::{join_all, select_all};
use history_checker::edn::string;
use process_harness::{Links, Member, Port, Process, Signal};
use tokio::time::{Instant, sleep, timeout};

use crate::run::Run;
use crate::{Options, child, progress};

/// The heartbeat interval, unless a round trip is longer. It is short, so that elections are frequent.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(50);
/// Server flags that make snapshots and progress notifications frequent. A server gets each flag that its
/// `--help` lists, with or without the prefix `experimental-`.
const TUNING: [(&str, &str); 4] = [
    ("snapshot-count", "100"),
    ("snapshot-catchup-entries", "100"),
    ("watch-progress-notify-interval", "200ms"),
    // The strict check would refuse to add a member for five seconds after each fault.
    ("strict-reconfig-check", "false"),
];
/// The number of replicas with `--replicas`. They form a tree with three levels of two, and each replica can
/// use any server of the level above as its source.
const REPLICAS: usize = 6;

/// A binary of etcd or Cairn under test, and the flags to start it with.
struct ServerBinary {
    path: PathBuf,
    /// The human-readable version, such as `etcd 3.5.1`.
    version: String,
    flags: Vec<String>,
}

impl ServerBinary {
    /// Runs the binary with `--version` and `--help`, to learn its version and the [`TUNING`] flags that it
    /// supports.
    fn examine(path: &Path) -> Result<Self> {
        let run_with = |flag| {
            let output = child::command(path)
                .arg(flag)
                .output()
                .with_context(|| format!("cannot run {}", path.display()))?;
            anyhow::Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
        };
        let versions = run_with("--version")?;
        let version = |start: &str| versions.lines().find(|line| line.starts_with(start));
        let version = version("Cairn Version:").or(version("etcd Version:"));
        let help = run_with("--help")?;
        let flags = TUNING.iter().filter_map(|(name, value)| {
            let spellings = [format!("--{name}"), format!("--experimental-{name}")];
            spellings.iter().find(|flag| help.contains(*flag)).map(|flag| format!("{flag}={value}"))
        });
        Ok(Self {
            path: path.to_owned(),
            version: version.map_or_else(|| path.display().to_string(), |line| line.replace(" Version:", "")),
            flags: flags.collect(),
        })
    }
}

/// A server's state while the nemesis changes the membership. A server in the state `Regular` must never
/// exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MembershipState {
    /// No membership change or file damage affects the server.
    Regular,
    /// The server's removal from the cluster has been requested.
    Removed,
    /// The nemesis has deliberately corrupted the server's files.
    Damaged,
    /// The server is stopped, and is not restarted.
    Retired,
    /// The server was added, but has not served a read yet. It exits if it reaches no other member.
    Joining,
}

impl MembershipState {
    /// Returns the cause that allows a server in this state to exit, or `None` if the exit is unexpected. A
    /// Go panic in the server's `log` is allowed, because etcd refuses some starts that way. A Rust panic of
    /// a removed or joining member is a bug in Cairn, so that exit is unexpected.
    fn allowed_exit_cause(self, log: &[String]) -> Option<&'static str> {
        match self {
            Self::Regular | Self::Retired => None,
            Self::Damaged => Some("damaged"),
            _ if log.iter().any(|line| line.contains("panic") && line.contains(".rs:")) => None,
            Self::Removed => Some("removed"),
            Self::Joining => Some("joining"),
        }
    }
}

/// One member or replica. It keeps its name, ports and directory across restarts.
struct Node {
    membership: Cell<MembershipState>,
    process: RefCell<Option<Process>>,
    settings: RefCell<Member>,
    id: Cell<u64>,
}

/// The local test cluster. Methods identify a server by its index in `nodes`.
pub(crate) struct Cluster {
    /// The members, and then the replicas.
    nodes: Vec<Node>,
    /// The binaries under test, which are assigned to the nodes round-robin.
    servers: Vec<ServerBinary>,
    /// The number of members, not counting replicas.
    pub(crate) members: usize,
    /// The proxies through which all peer traffic passes, so that the nemesis can cut or delay it.
    pub(crate) links: Links,
    data: PathBuf,
}

impl Cluster {
    /// Reserves ports and creates directories, but starts nothing.
    pub(crate) fn prepare(options: &Options) -> Result<Self> {
        let cairn_binary = [std::env::current_exe().context("cannot find the path of the cairn binary")?];
        let paths = if options.servers.is_empty() { &cairn_binary[..] } else { &options.servers };
        let mut servers: Vec<ServerBinary> =
            paths.iter().map(|path| ServerBinary::examine(path)).collect::<Result<_>>()?;
        if servers.len() > 1 && servers.iter().all(|server| server.version == servers[0].version) {
            servers.iter_mut().for_each(|server| server.version += &format!(" ({})", server.path.display()));
        }
        let [data, logs] = ["data", "logs"].map(|name| options.directory.join(name));
        for directory in [&data, &logs] {
            std::fs::create_dir_all(directory)
                .with_context(|| format!("cannot create {}", directory.display()))?;
        }
        // The heartbeat and election timeouts are scaled to the simulated round-trip time.
        let mut flags = [&options.distance.timeout_flags(HEARTBEAT)[..], &options.server_flags].concat();
        if options.has_replicas {
            std::fs::write(data.join("secret"), format!("the-secret-of-{}", options.prefix))?;
            flags.push(format!("--cluster-secret-file={}", data.join("secret").display()));
        }
        servers.iter_mut().for_each(|server| server.flags.extend_from_slice(&flags));

        let links = Links::over(options.distance.clone())?;
        let members = options.members;
        let mut all: Vec<Member> = Vec::new();
        for index in 0..members + if options.has_replicas { REPLICAS } else { 0 } {
            let name = format!("{}{}", if index < members { 'm' } else { 'r' }, index + 1);
            let mut member = Member::new(&name, &data.join(&name))?;
            // The member advertises its `front` port to its peers. A proxy listens there, and forwards to the
            // real peer port.
            links.add_front(index, member.front.insert(Port::reserve()?), &member.peer)?;
            member.log = Some(logs.join(format!("{name}.log")));
            if let Some(replica) = index.checked_sub(members) {
                let level_start = index - replica % 2;
                let above = if replica < 2 { &all[..members] } else { &all[level_start - 2..level_start] };
                let mut sources: Vec<String> = above.iter().map(Member::advertised).collect();
                // The two replicas of a level prefer different sources.
                sources.rotate_left(replica % 2);
                member.sources = sources.join(",");
                // A replica's initial cluster consists only of itself.
                Member::form_cluster([&mut member]);
            }
            all.push(member);
        }
        Member::form_cluster(&mut all[..members]);
        let node = |member: Member| Node {
            membership: MembershipState::Regular.into(),
            process: None.into(),
            settings: member.into(),
            id: 0.into(),
        };
        Ok(Self { nodes: all.into_iter().map(node).collect(), servers, members, links, data })
    }

    pub(crate) fn size(&self) -> usize {
        self.nodes.len()
    }

    fn server(&self, index: usize) -> &ServerBinary {
        &self.servers[index % self.servers.len()]
    }

    /// A human-readable description, such as `3 members of etcd 3.5.1`.
    pub(crate) fn describe(&self) -> String {
        let named = |index| format!("{}: {}", self.name(index), self.server(index).version);
        match (&self.servers[..], self.members, self.size() - self.members) {
            ([server], 1, 0) => format!("1 member of {}", server.version),
            ([server], members, 0) => format!("{members} members of {}", server.version),
            ([server], members, replicas) => {
                format!("{members} members and {replicas} replicas of {}", server.version)
            }
            _ => (0..self.size()).map(named).collect::<Vec<_>>().join(", "),
        }
    }

    pub(crate) fn name(&self, index: usize) -> String {
        self.nodes[index].settings.borrow().name.clone()
    }

    pub(crate) fn endpoint(&self, index: usize) -> String {
        self.nodes[index].settings.borrow().client.address().to_string()
    }

    pub(crate) fn peer_url(&self, index: usize) -> String {
        self.nodes[index].settings.borrow().advertised()
    }

    pub(crate) fn id(&self, index: usize) -> u64 {
        self.nodes[index].id.get()
    }

    /// Records a server's member ID, by which the link proxies recognize its connections.
    fn identify(&self, index: usize, id: u64) {
        self.nodes[index].id.set(id);
        self.links.identify(id, index);
    }

    pub(crate) fn directory(&self, index: usize) -> PathBuf {
        self.nodes[index].settings.borrow().directory.clone()
    }

    /// The members in the state [`MembershipState::Regular`]. There is always at least one.
    pub(crate) fn regular(&self) -> Vec<usize> {
        (0..self.members)
            .filter(|&index| self.nodes[index].membership.get() == MembershipState::Regular)
            .collect()
    }

    /// Whether the server is meant to run, which is true unless it is retired.
    pub(crate) fn is_present(&self, index: usize) -> bool {
        self.nodes[index].membership.get() != MembershipState::Retired
    }

    pub(crate) fn is_running(&self, index: usize) -> bool {
        self.nodes[index].process.borrow().as_ref().is_some_and(|process| process.ended().is_none())
    }

    /// Changes a server's state, and steers the clients away from it while it is retired or joining.
    pub(crate) fn set_membership(&self, run: &Run, index: usize, membership: MembershipState) {
        self.record_exits(run);
        self.nodes[index].membership.set(membership);
        let mut absent = run.hints.absent.borrow_mut();
        absent.retain(|other| *other != index);
        absent.extend(
            matches!(membership, MembershipState::Retired | MembershipState::Joining).then_some(index),
        );
    }

    /// Chooses up to `count` of `members` for replacement. For each binary, the last of `members` that runs
    /// it is spared. Without that member, the cluster version could rise above the version that the binary
    /// supports.
    pub(crate) fn replaceable(&self, members: Vec<usize>, count: usize) -> Vec<usize> {
        let path = |at: usize| &self.server(members[at]).path;
        let has_same_binary_later =
            |&at: &usize| (at + 1..members.len()).any(|later| path(later) == path(at));
        (0..members.len()).filter(has_same_binary_later).map(|at| members[at]).take(count).collect()
    }

    /// The number of new Raft log entries after which this member, as the leader, has certainly compacted the
    /// first of them away.
    pub(crate) fn entries_until_compaction(&self, index: usize) -> u64 {
        let setting = |name: &str, default: u64| {
            let words: Vec<&str> = self.server(index).flags.iter().flat_map(|flag| flag.split('=')).collect();
            let last = words.windows(2).rfind(|pair| pair[0].ends_with(name));
            last.and_then(|pair| pair[1].parse().ok()).unwrap_or(default)
        };
        // The defaults are etcd's. Three snapshot intervals leave a margin, because the log is compacted only
        // after a snapshot.
        setting("-snapshot-catchup-entries", 5_000)
            .saturating_add(setting("-snapshot-count", 10_000).saturating_mul(3))
    }

    /// Starts all servers, and waits until they agree on a leader. A server that completes no reads does not
    /// fail the start: the report names it.
    pub(crate) async fn boot(&self, run: &Run) -> Result<()> {
        self.resume_all()?;
        let deadline = Instant::now() + process_harness::TIMEOUT;
        while self.leader(run).await.is_none() {
            if let Some((index, status, log)) = self.take_exit() {
                bail!(
                    "{} did not start ({status}). The end of its server log:\n{}",
                    self.name(index),
                    excerpt(&log)
                );
            }
            let logs = run.options.directory.join("logs");
            ensure!(
                Instant::now() < deadline,
                "the test cluster did not become ready; see the server logs in {}",
                logs.display()
            );
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Resumes paused servers, and starts those that do not run.
    pub(crate) fn resume_all(&self) -> Result<()> {
        for (index, node) in self.nodes.iter().enumerate() {
            node.process.borrow().iter().try_for_each(|process| child::signal(process, Signal::CONT))?;
            self.start(index)?;
        }
        Ok(())
    }

    /// Starts a server, unless it has a process or is retired.
    pub(crate) fn start(&self, index: usize) -> Result<()> {
        let node = &self.nodes[index];
        let ServerBinary { path, flags, .. } = self.server(index);
        if self.is_present(index) && node.process.borrow().is_none() {
            node.process.replace(Some(child::wrap(node.settings.borrow().launch(path, flags))?.spawn()?));
        }
        Ok(())
    }

    pub(crate) fn has_stopped_server(&self) -> bool {
        self.nodes.iter().any(|node| node.process.borrow().is_none())
    }

    /// Sends `signal` to the servers at `indexes`. Fails if none of them is running.
    pub(crate) fn signal(&self, indexes: &[usize], signal: Signal) -> Result<()> {
        ensure!(indexes.iter().any(|&index| self.is_running(index)), "the server was not running");
        indexes.iter().try_for_each(|&index| {
            self.nodes[index].process.borrow().iter().try_for_each(|process| child::signal(process, signal))
        })
    }

    /// Kills these servers simultaneously.
    pub(crate) fn kill(&self, run: &Run, indexes: &[usize]) -> Result<()> {
        self.record_exits(run);
        let result = self.signal(indexes, Signal::KILL);
        indexes.iter().for_each(|&index| drop(self.nodes[index].process.take()));
        result
    }

    /// Kills a member if it runs, and keeps it stopped.
    pub(crate) fn retire(&self, run: &Run, index: usize) {
        let _ = self.kill(run, &[index]);
        self.set_membership(run, index, MembershipState::Retired);
    }

    /// Prepares a retired member to join with a new ID and without data.
    pub(crate) fn wipe(&self, index: usize, id: u64) -> Result<()> {
        self.identify(index, id);
        let members = self.regular().into_iter().chain([index]);
        let members =
            Vec::from_iter(members.map(|member| format!("{}={}", self.name(member), self.peer_url(member))));
        let mut settings = self.nodes[index].settings.borrow_mut();
        settings.initial_cluster = members.join(",");
        settings.state = "existing";
        Ok(std::fs::remove_dir_all(&settings.directory)?)
    }

    /// Finds a server that has exited by itself, and removes its process. Returns its index, exit status and
    /// server log.
    fn take_exit(&self) -> Option<(usize, String, Vec<String>)> {
        self.nodes.iter().enumerate().find_map(|(index, node)| {
            let process = node.process.borrow_mut().take_if(|process| process.ended().is_some())?;
            Some((index, process.ended()?.to_string(), process.log()))
        })
    }

    /// Records in the run's journal each server that has exited by itself, as an allowed or an unexpected
    /// exit.
    pub(crate) fn record_exits(&self, run: &Run) {
        while let Some((index, status, log)) = self.take_exit() {
            let name = self.name(index);
            let cause = self.nodes[index].membership.get().allowed_exit_cause(&log);
            let [node, code, log] = [&name, &status, &excerpt(&log)].map(|text| string(text));
            let exit = format!(":node {node}, :status {code}, :log {log}");
            if let Some(cause) = cause {
                run.recorder.journal("allowed-exit", &format!("{{:cause {}, {exit}}}", string(cause)));
            } else {
                progress(&format!("{name} exited unexpectedly ({status})"));
                run.recorder.journal("exit", &format!("{{{exit}}}"));
            }
        }
    }

    /// The first member that reports itself as the leader. During a fault, another member may already have
    /// deposed it.
    pub(crate) async fn claimed_leader(&self, run: &Run) -> Option<usize> {
        let claim = async |index| loop {
            let status = async { run.connect(index).await?.call(StatusRequest {}).await }.await;
            if status.is_ok_and(|status| status.leader == self.id(index)) {
                return index;
            }
            sleep(HEARTBEAT).await;
        };
        let claims = select_all((0..self.members).map(|index| Box::pin(claim(index))));
        timeout(2 * run.request_timeout(), claims).await.ok().map(|(index, ..)| index)
    }

    /// The leader, if all members agree on it and all servers respond.
    pub(crate) async fn leader(&self, run: &Run) -> Option<usize> {
        let status_of = async |index| {
            let connection = run.connect(index).await.ok()?;
            let status = connection.call(StatusRequest {}).await.ok()?;
            self.identify(index, status.header?.member_id);
            Some((self.id(index), status.leader, status.raft_term))
        };
        let views: Vec<_> =
            join_all((0..self.size()).map(status_of)).await.into_iter().collect::<Option<_>>()?;
        process_harness::agreed_leader(&views[..self.members])
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..self.size()).for_each(|index| drop(self.signal(&[index], Signal::KILL)));
        self.nodes.clear();
        let _ = std::fs::remove_dir_all(&self.data);
    }
}

/// The last lines of a server log. A long stack trace or usage text can follow the cause of the exit, so the
/// excerpt also has the last JSON line and the few lines after it.
fn excerpt(lines: &[String]) -> String {
    // `tail` is the index of the first of the last eight lines. `head` is the JSON line with up to three
    // lines after it, as far as they precede `tail`.
    let tail = lines.len().saturating_sub(8);
    let last_json_line = lines.iter().rposition(|line| line.starts_with('{')).unwrap_or(0).min(tail);
    let head = &lines[last_json_line..tail.min(last_json_line + 4)];
    let gap = (last_json_line + head.len() < tail).then(|| "…".to_owned());
    let shown = head.iter().chain(&gap).chain(&lines[tail..]);
    shown.map(|line| line.chars().take(400).collect()).collect::<Vec<String>>().join("\n")
}
