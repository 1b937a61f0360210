//! A cluster of real processes on 127.0.0.1 that a test can kill, pause and cut off.
//!
//! Members are numbered from 0. Each has reserved ports, a data directory and a log of its own.
//! `CAIRN_TEST_SYSTEM` (`cairn` or `etcd`) chooses the server: real etcd shows that a test expects the right
//! things.

mod membership;
mod plan;
mod replicas;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::{Deref, DerefMut};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, StatusResponse};
pub use plan::{Plan, Security, System};
use tempfile::TempDir;
use testkit::{Port, Process, Signal};

use crate::Links;
use crate::ask::{agreed_leader, connect, status, wait_for_same_data};
use crate::wait::wait_for;

/// One member, running or not.
#[derive(Debug)]
struct Member {
    system: System,
    /// Replaces the executable of the system.
    binary: Option<PathBuf>,
    settings: testkit::Member,
    /// Set by the first status that it returned.
    id: Option<u64>,
    process: Option<Process>,
    paused: bool,
}

impl Deref for Member {
    type Target = testkit::Member;

    fn deref(&self) -> &Self::Target {
        &self.settings
    }
}

impl DerefMut for Member {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.settings
    }
}

impl Member {
    /// The process, if it still runs.
    fn running(&self) -> Option<&Process> {
        self.process.as_ref().filter(|process| process.ended().is_none())
    }
}

/// The environment for a number of shards that follows from the test's name, the member and `SEED`. The
/// member logs it as `max-cpu-set`. With more than two, connections keep moving between them.
fn draw_shards(index: usize) -> [(String, String); 2] {
    let mut hasher = DefaultHasher::new();
    (std::thread::current().name(), index, std::env::var("SEED").ok()).hash(&mut hasher);
    let shards = [1, 2, 2, 3, 4, 5, 8, 32][hasher.finish() as usize % 8];
    [("GOMAXPROCS", shards), ("CAIRN_TEST_SHUFFLE", u8::from(shards > 2))]
        .map(|(name, value)| (name.to_owned(), value.to_string()))
}

/// The flags for TLS.
fn tls_flags(security: &Security) -> Vec<String> {
    let Security::Files(directory) = security else {
        return vec!["--auto-tls".to_owned(), "--peer-auto-tls".to_owned()];
    };
    let mut flags = Vec::new();
    for family in ["", "peer-"] {
        for (flag, name) in
            [("trusted-ca-file", "ca.crt"), ("cert-file", "member.crt"), ("key-file", "member.key")]
        {
            flags.push(format!("--{family}{flag}={}", directory.join(name).display()));
        }
        flags.push(format!("--{family}client-cert-auth"));
    }
    flags
}

/// Members that end, with their data, when this is dropped.
#[derive(Debug)]
pub struct Cluster {
    members: Vec<Member>,
    links: Option<Links>,
    flags: Vec<String>,
    environment: Vec<(String, String)>,
    security: Option<Security>,
    token: String,
    directory: Option<TempDir>,
}

impl Cluster {
    /// Starts a new cluster and waits until all its members follow one leader.
    ///
    /// # Errors
    /// When a process cannot be started, or there is no leader in time.
    pub async fn start(plan: Plan) -> Result<Self> {
        let mut cluster = Self::prepare(plan)?;
        for index in 0..cluster.size() {
            cluster.start_member(index)?;
        }
        cluster.ready().await?;
        Ok(cluster)
    }

    /// Chooses ports and directories of a new cluster; nothing runs yet.
    ///
    /// # Errors
    /// When there are no ports or directories to be had.
    pub fn prepare(plan: Plan) -> Result<Self> {
        let directory = TempDir::with_prefix("cairn-cluster-")?;
        let token = directory.path().file_name().map(|name| name.to_string_lossy().into_owned());
        let mut cluster = Self {
            members: Vec::new(),
            links: plan.links.clone().map(Links::over).transpose()?,
            flags: plan.flags,
            environment: plan.environment,
            security: plan.security,
            token: token.context("a directory has a name")?,
            directory: Some(directory),
        };
        for system in plan.systems {
            cluster.new_member(system, "new")?;
        }
        testkit::Member::form_cluster(cluster.members.iter_mut().map(|member| &mut member.settings));
        Ok(cluster)
    }

    fn new_member(&mut self, system: System, state: &'static str) -> Result<usize> {
        let index = self.members.len();
        let name = format!("m{index}");
        let directory = self.directory().join(&name);
        let settings = testkit::Member {
            secure: self.security.is_some().then(Port::reserve).transpose()?,
            front: self.links.is_some().then(Port::reserve).transpose()?,
            peer_tls: self.security.is_some(),
            initial_cluster: String::new(),
            state,
            log: Some(directory.with_extension("log")),
            ..testkit::Member::new(&name, &directory)?
        };
        if let (Some(links), Some(front)) = (&self.links, &settings.front) {
            links.add_front(index, front, &settings.peer)?;
        }
        self.members.push(Member { system, binary: None, settings, id: None, process: None, paused: false });
        Ok(index)
    }

    /// The number of members, including removed ones.
    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// The indexes of all members.
    pub fn indexes(&self) -> std::ops::Range<usize> {
        0..self.size()
    }

    /// The indexes of all members but one.
    pub fn others(&self, than: usize) -> Vec<usize> {
        self.indexes().filter(|index| *index != than).collect()
    }

    /// The directory with the data and the logs of all members.
    pub fn directory(&self) -> &Path {
        self.directory.as_ref().expect("present until it is dropped").path()
    }

    /// The data directory of a member.
    pub fn data_directory(&self, index: usize) -> &Path {
        &self.members[index].directory
    }

    /// The URL of a member for clients.
    pub fn endpoint(&self, index: usize) -> String {
        self.members[index].client.url()
    }

    /// The URL of a member for clients with certificates.
    ///
    /// # Panics
    /// When the plan did not ask for it.
    pub fn secure_endpoint(&self, index: usize) -> String {
        self.members[index].secure.as_ref().expect("the plan asks for certificates").secure_url()
    }

    /// The URLs of some members for clients.
    pub fn endpoints(&self, indexes: &[usize]) -> Vec<String> {
        indexes.iter().map(|&index| self.endpoint(index)).collect()
    }

    /// The URL of a member for its peers, without the front that simulates links.
    pub fn peer_endpoint(&self, index: usize) -> String {
        self.members[index].peer.url()
    }

    /// The peer URL that a member advertises.
    pub fn advertised_peer(&self, index: usize) -> String {
        self.members[index].advertised()
    }

    /// The server that a member runs.
    pub fn system(&self, index: usize) -> System {
        self.members[index].system
    }

    /// Sets the server that a member runs from its next start on.
    pub fn set_system(&mut self, index: usize, system: System) {
        self.members[index].system = system;
    }

    /// Sets an executable that a member runs from its next start on, instead of that of its system.
    pub fn set_binary(&mut self, index: usize, binary: Option<PathBuf>) {
        self.members[index].binary = binary;
    }

    /// The flags that every member gets at its next start. `{name}` in them stands for its name.
    pub fn flags_mut(&mut self) -> &mut Vec<String> {
        &mut self.flags
    }

    /// The links between the members.
    ///
    /// # Panics
    /// When the plan did not ask for any.
    pub fn links(&self) -> &Links {
        self.links.as_ref().expect("the plan asks for links")
    }

    /// Starts a member that does not run, without waiting for anything.
    ///
    /// # Errors
    /// When the process cannot be started.
    pub fn start_member(&mut self, index: usize) -> Result<()> {
        let member = &mut self.members[index];
        ensure!(member.running().is_none(), "member {index} runs already");
        let mut flags = vec![format!("--initial-cluster-token={}", self.token)];
        flags.extend(self.security.iter().flat_map(tls_flags));
        flags.extend(self.flags.iter().map(|flag| flag.replace("{name}", &member.name)));
        let program = member.binary.clone().map_or_else(|| member.system.binary(), Ok)?;
        let mut launch = member.launch(&program, &flags);
        if member.system == System::Cairn {
            launch.environment.extend(draw_shards(index));
        }
        launch.environment.extend_from_slice(&self.environment);
        member.process = Some(launch.spawn()?);
        member.paused = false;
        Ok(())
    }

    /// Waits until every running member follows the same leader. Returns its index.
    ///
    /// # Errors
    /// If that does not happen in time.
    pub async fn ready(&mut self) -> Result<usize> {
        let running = self.running();
        let leader = self.leader_of(&running).await?;
        self.identify().await?;
        Ok(leader)
    }

    /// Reads the ids of running members, which the links need.
    async fn identify(&mut self) -> Result<()> {
        for index in self.running() {
            if self.members[index].id.is_none() {
                let status = wait_for("it tells its id", async || self.status(index).await).await?;
                self.know(index, status.header().context("a header")?.member_id());
            }
        }
        Ok(())
    }

    fn know(&mut self, index: usize, id: u64) {
        self.members[index].id = Some(id);
        if let Some(links) = &self.links {
            links.identify(id, index);
        }
    }

    /// The indexes of the members that run and are not paused.
    pub fn running(&mut self) -> Vec<usize> {
        let runs = |member: &Member| !member.paused && member.running().is_some();
        self.indexes().filter(|&index| runs(&self.members[index])).collect()
    }

    /// A member's id.
    ///
    /// # Panics
    /// If it has never been ready.
    pub fn id(&self, index: usize) -> u64 {
        self.members[index].id.expect("asked only after it was ready")
    }

    /// The index of the member with this id.
    pub fn index(&self, id: u64) -> Option<usize> {
        self.members.iter().position(|member| member.id == Some(id))
    }

    /// The process id of a member that runs.
    ///
    /// # Errors
    /// If it does not run.
    pub fn pid(&mut self, index: usize) -> Result<u32> {
        self.process(index).map(Process::id)
    }

    fn process(&self, index: usize) -> Result<&Process> {
        self.members[index].running().with_context(|| format!("member {index} does not run"))
    }

    /// Sends a signal to the process of one member.
    ///
    /// # Errors
    /// If it does not run.
    pub fn signal(&mut self, index: usize, signal: Signal) -> Result<()> {
        self.process(index)?.signal(signal)
    }

    /// Kills a member. Its port is closed when this returns.
    ///
    /// # Errors
    /// If it does not run.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        self.signal(index, Signal::KILL)?;
        self.members[index].process = None;
        Ok(())
    }

    /// Pauses a member. Its connections stay open.
    ///
    /// # Errors
    /// If it does not run.
    pub fn pause(&mut self, index: usize) -> Result<()> {
        self.signal(index, Signal::STOP)?;
        self.members[index].paused = true;
        Ok(())
    }

    /// Resumes a paused member.
    ///
    /// # Errors
    /// If it does not run.
    pub fn resume(&mut self, index: usize) -> Result<()> {
        self.signal(index, Signal::CONT)?;
        self.members[index].paused = false;
        Ok(())
    }

    /// Stops a member with SIGTERM, and waits for its successful exit.
    ///
    /// # Errors
    /// If it does not run, does not end, or fails.
    pub async fn terminate(&mut self, index: usize) -> Result<()> {
        self.signal(index, Signal::TERM)?;
        let status = self.ended(index).await?;
        let in_order = match self.members[index].system {
            System::Cairn => status.success(),
            // At its end it sends itself the same signal again.
            System::Etcd | System::LaterEtcd => status.signal() == Some(Signal::TERM.as_raw()),
        };
        ensure!(in_order, "member {index} ended with {status}: {}", self.log_tails());
        Ok(())
    }

    /// Waits until a member has exited by itself.
    ///
    /// # Errors
    /// If it does not exit in time.
    pub async fn ended(&mut self, index: usize) -> Result<ExitStatus> {
        let process =
            self.members[index].process.as_ref().with_context(|| format!("member {index} never ran"))?;
        let status =
            wait_for("a member ends", async || process.ended()).await.with_context(|| self.log_tails())?;
        self.members[index].process = None;
        Ok(status)
    }

    /// Restarts a member and waits until it follows the leader of the others.
    ///
    /// # Errors
    /// If it cannot be started, or does not find the others.
    pub async fn restart(&mut self, index: usize) -> Result<()> {
        self.start_member(index)?;
        self.ready().await.map(drop)
    }

    /// Removes the data of a member that does not run.
    ///
    /// # Errors
    /// If it runs, or the data cannot be removed.
    pub fn wipe(&mut self, index: usize) -> Result<()> {
        ensure!(self.members[index].running().is_none(), "member {index} runs");
        Ok(std::fs::remove_dir_all(&self.members[index].directory)?)
    }

    /// The log of a member, from all its starts.
    pub fn log(&self, index: usize) -> String {
        self.members[index].log.as_ref().and_then(|log| std::fs::read_to_string(log).ok()).unwrap_or_default()
    }

    /// A client of some members, whose timeout only turns a hang into a failure.
    ///
    /// # Errors
    /// When the first of them does not accept a connection.
    pub async fn client(&self, indexes: &[usize]) -> Result<Client> {
        self.client_within(indexes, testkit::TIMEOUT).await
    }

    /// A client of some members, for requests that take no longer than `limit`.
    ///
    /// # Errors
    /// As [`Cluster::client`].
    pub async fn client_within(&self, indexes: &[usize], limit: Duration) -> Result<Client> {
        let endpoints = self.endpoints(indexes);
        connect(&endpoints, limit).await
    }

    /// The status of a member, if it responds within ten seconds.
    pub async fn status(&self, index: usize) -> Option<StatusResponse> {
        status(&self.endpoint(index)).await
    }

    /// Waits until these members all follow one of them in the same term. Returns its index.
    ///
    /// # Errors
    /// If that does not happen in time.
    pub async fn leader_of(&mut self, indexes: &[usize]) -> Result<usize> {
        self.leader_and_term_of(indexes).await.map(|(leader, _)| leader)
    }

    /// As [`Cluster::leader_of`], with the term.
    ///
    /// # Errors
    /// If that does not happen in time.
    pub async fn leader_and_term_of(&mut self, indexes: &[usize]) -> Result<(usize, u64)> {
        let endpoints = self.endpoints(indexes);
        let members = &self.members;
        let agreed = wait_for("members follow one leader", async || {
            if let Some(index) = indexes.iter().find(|&&index| members[index].running().is_none()) {
                return Some(Err(anyhow::anyhow!("member {index} does not run")));
            }
            agreed_leader(&endpoints).await.map(Ok)
        });
        let (at, term) = agreed.await.and_then(|agreed| agreed).with_context(|| self.log_tails())?;
        Ok((indexes[at], term))
    }

    /// Waits until all running members follow one leader. Returns its index.
    ///
    /// # Errors
    /// If that does not happen in time.
    pub async fn leader(&mut self) -> Result<usize> {
        let running = self.running();
        self.leader_of(&running).await
    }

    /// [`wait_for_same_data`] of these members.
    ///
    /// # Errors
    /// If their data differs.
    pub async fn wait_for_same_data(&self, indexes: &[usize]) -> Result<i64> {
        wait_for_same_data(&self.endpoints(indexes)).await.with_context(|| self.log_tails())
    }

    /// The last lines of all logs, for the message of a failure.
    pub fn log_tails(&self) -> String {
        let words = self.indexes().map(|index| {
            let log = self.log(index);
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(12)..].join("\n  ");
            format!("the log of member {index} ends:\n  {tail}")
        });
        words.collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log_tails());
        }
        if std::env::var_os("CAIRN_TEST_KEEP").is_some()
            && let Some(directory) = self.directory.take()
        {
            eprintln!("kept: {}", directory.keep().display());
        }
    }
}
