//! The servers that a run starts. They are killed, and their data is removed, when the cluster is dropped.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api::etcdserverpb::StatusRequest;
use futures_util::future::join_all;
use judge::edn::string;
use rig::{Links, Member, Port, Process, Signal};
use tokio::time::{Instant, sleep};

use crate::run::Run;
use crate::{Options, child, progress};

/// The heartbeat interval, unless a round trip is longer. It is short, so that elections are frequent.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(50);
/// Settings under which snapshots and progress notifications are frequent. A server gets those that its
/// `--help` lists, with or without the prefix `experimental-`.
const TUNING: [(&str, &str); 4] = [
    ("snapshot-count", "100"),
    ("snapshot-catchup-entries", "100"),
    ("watch-progress-notify-interval", "200ms"),
    // The check refuses a new member for five seconds after each fault.
    ("strict-reconfig-check", "false"),
];
/// Replicas are in three levels of two. Each can turn to any server of the level above.
const REPLICAS: usize = 6;

struct Server {
    path: PathBuf,
    /// Such as `etcd 3.5.1`, for people.
    version: String,
    flags: Vec<String>,
}

impl Server {
    fn examine(path: &Path) -> Result<Self> {
        let ask = |flag| {
            let output = child::command(path)
                .arg(flag)
                .output()
                .with_context(|| format!("cannot run {}", path.display()))?;
            anyhow::Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
        };
        let versions = ask("--version")?;
        let version = |start: &str| versions.lines().find(|line| line.starts_with(start));
        let version = version("Cairn Version:").or(version("etcd Version:"));
        let help = ask("--help")?;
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

struct Node {
    process: RefCell<Option<Process>>,
    settings: RefCell<Member>,
    id: Cell<u64>,
}

pub(crate) struct Cluster {
    /// The members, and then the replicas.
    nodes: Vec<Node>,
    /// The nodes use them in turn.
    servers: Vec<Server>,
    pub(crate) members: usize,
    pub(crate) links: Links,
    data: PathBuf,
}

impl Cluster {
    /// Reserves ports and creates directories, but starts nothing.
    pub(crate) fn prepare(options: &Options) -> Result<Self> {
        let own = [std::env::current_exe().context("cannot find this program")?];
        let paths = if options.servers.is_empty() { &own[..] } else { &options.servers };
        let mut servers: Vec<Server> =
            paths.iter().map(|path| Server::examine(path)).collect::<Result<_>>()?;
        if servers.len() > 1 && servers.iter().all(|server| server.version == servers[0].version) {
            servers.iter_mut().for_each(|server| server.version += &format!(" ({})", server.path.display()));
        }
        let [data, logs] = ["data", "logs"].map(|name| options.directory.join(name));
        for directory in [&data, &logs] {
            std::fs::create_dir_all(directory)
                .with_context(|| format!("cannot create {}", directory.display()))?;
        }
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
            links.add_front(index, member.front.insert(Port::reserve()?), &member.peer)?;
            member.log = Some(logs.join(format!("{name}.log")));
            if let Some(replica) = index.checked_sub(members) {
                let level = index - replica % 2;
                let above = if replica < 2 { &all[..members] } else { &all[level - 2..level] };
                let mut sources: Vec<String> = above.iter().map(Member::advertised).collect();
                sources.rotate_left(replica % 2);
                member.sources = sources.join(",");
                Member::found([&mut member]);
            }
            all.push(member);
        }
        Member::found(&mut all[..members]);
        let node = |member: Member| Node { process: None.into(), settings: member.into(), id: 0.into() };
        Ok(Self { nodes: all.into_iter().map(node).collect(), servers, members, links, data })
    }

    pub(crate) fn size(&self) -> usize {
        self.nodes.len()
    }

    fn server(&self, index: usize) -> &Server {
        &self.servers[index % self.servers.len()]
    }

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

    fn identify(&self, index: usize, id: u64) {
        self.nodes[index].id.set(id);
        self.links.identify(id, index);
    }

    /// Whether another member runs the same binary. Otherwise its removal could raise the cluster's version above its own.
    pub(crate) fn is_replaceable(&self, index: usize) -> bool {
        (0..self.members).any(|other| other != index && self.server(other).path == self.server(index).path)
    }

    /// The number of entries after which a leader has certainly dropped the first from its log.
    pub(crate) fn log_length(&self, index: usize) -> u64 {
        let setting = |name: &str, default: u64| {
            let words: Vec<&str> = self.server(index).flags.iter().flat_map(|flag| flag.split('=')).collect();
            let last = words.windows(2).rfind(|pair| pair[0].ends_with(name));
            last.and_then(|pair| pair[1].parse().ok()).unwrap_or(default)
        };
        setting("-snapshot-catchup-entries", 5_000)
            .saturating_add(setting("-snapshot-count", 10_000).saturating_mul(3))
    }

    /// Starts all servers, and waits until they have a leader. If one then completes no reads, the report shows that.
    pub(crate) async fn boot(&self, run: &Run) -> Result<()> {
        self.heal()?;
        let deadline = Instant::now() + rig::TIMEOUT;
        while self.leader(run).await.is_none() {
            if let Some((name, status, log)) = self.take_exit() {
                bail!("{name} did not start ({status}). Its log ends:\n{log}");
            }
            let logs = run.options.directory.join("logs");
            ensure!(Instant::now() < deadline, "the cluster did not become ready; see {}", logs.display());
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Opens all links, resumes paused servers, and starts those that do not run.
    pub(crate) fn heal(&self) -> Result<()> {
        self.links.heal();
        for (index, node) in self.nodes.iter().enumerate() {
            let Server { path, flags, .. } = self.server(index);
            match &mut *node.process.borrow_mut() {
                Some(process) => child::signal(process, Signal::CONT)?,
                stopped => *stopped = Some(child::wrap(node.settings.borrow().launch(path, flags))?.spawn()?),
            }
        }
        Ok(())
    }

    pub(crate) fn has_stopped_server(&self) -> bool {
        self.nodes.iter().any(|node| node.process.borrow().is_none())
    }

    pub(crate) fn signal(&self, indexes: &[usize], signal: Signal) -> Result<()> {
        indexes.iter().try_for_each(|&index| {
            let process = self.nodes[index].process.borrow();
            let running = process.as_ref().filter(|process| process.ended().is_none());
            child::signal(running.context("the server was not running")?, signal)
        })
    }

    /// Kills these servers at the same moment.
    pub(crate) fn kill(&self, run: &Run, indexes: &[usize]) -> Result<()> {
        self.record_exits(run);
        let result = self.signal(indexes, Signal::KILL);
        indexes.iter().for_each(|&index| drop(self.nodes[index].process.take()));
        result
    }

    /// Prepares a killed member to join with a new ID and without data.
    pub(crate) fn wipe(&self, index: usize, id: u64) -> Result<()> {
        self.identify(index, id);
        let mut settings = self.nodes[index].settings.borrow_mut();
        settings.state = "existing";
        Ok(std::fs::remove_dir_all(&settings.directory)?)
    }

    /// The name, the status and the last log lines of a server that has exited by itself.
    fn take_exit(&self) -> Option<(String, String, String)> {
        self.nodes.iter().enumerate().find_map(|(index, node)| {
            let process = node.process.borrow_mut().take_if(|process| process.ended().is_some())?;
            Some((self.name(index), process.ended()?.to_string(), excerpt(&process.log())))
        })
    }

    pub(crate) fn record_exits(&self, run: &Run) {
        while let Some((name, status, log)) = self.take_exit() {
            progress(&format!("{name} exited by itself ({status})"));
            let [name, status, log] = [name, status, log].map(|text| string(&text));
            run.recorder.journal("exit", &format!("{{:node {name}, :status {status}, :log {log}}}"));
        }
    }

    /// The leader, if all members agree on it and all servers respond.
    pub(crate) async fn leader(&self, run: &Run) -> Option<usize> {
        let ask = async |index| {
            let connection = run.connect(index).await.ok()?;
            let status = connection.ask(StatusRequest {}).await.ok()?;
            self.identify(index, status.header?.member_id);
            Some((self.id(index), status.leader, status.raft_term))
        };
        let views: Vec<_> = join_all((0..self.size()).map(ask)).await.into_iter().collect::<Option<_>>()?;
        rig::agreed_leader(&views[..self.members])
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..self.size()).for_each(|index| drop(self.signal(&[index], Signal::KILL)));
        self.nodes.clear();
        let _ = std::fs::remove_dir_all(&self.data);
    }
}

/// The last lines of a log. A stack trace or a usage text can follow the reason, so its beginning is kept too.
fn excerpt(lines: &[String]) -> String {
    let tail = lines.len().saturating_sub(8);
    let plain = lines.iter().rposition(|line| line.starts_with('{')).unwrap_or(0).min(tail);
    let head = &lines[plain..tail.min(plain + 4)];
    let gap = (plain + head.len() < tail).then(|| "…".to_owned());
    let shown = head.iter().chain(&gap).chain(&lines[tail..]);
    shown.map(|line| line.chars().take(400).collect()).collect::<Vec<String>>().join("\n")
}
