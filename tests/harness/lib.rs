//! Runs the binary for black-box tests.
//!
//! A [`Server`] is a process with its own data directory and ports. It is ready once it has logged the line that
//! scripts wait for, and is killed when dropped.
//!
//! A [`Cluster`] has several members, with links that can be cut. A [`Proxy`] runs in front of a server or a cluster.
//!
//! Real etcd is started in the same way, from the directory in `CAIRN_ETCD_BIN_DIR` (see `scripts/install/etcd`).
//!
//! [`authority`] issues certificates, also for the tests of the crates that use TLS.

mod ask;
pub mod authority;
mod cluster;
pub mod commands;
mod links;
mod proxy;
#[cfg(test)]
mod reference;
pub mod support;
mod wait;

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result, bail};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use testkit::{Process, member_flags};

pub use ask::{agreed_leader, connect, connect_as, status, wait_for_same_data};
pub use cluster::{Cluster, Plan, Security, System};
pub use links::{Link, Links};
pub use proxy::Proxy;
pub use testkit::{Port, Signal, TIMEOUT, etcd_binaries, etcd_directory};
pub use wait::{wait_for, wait_for_within};

/// The binary under test: `CAIRN_BIN`, or the one that cargo has built beside the running test. If there is none, it
/// is built now.
pub fn binary() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| find_binary().expect("the cairn binary can be found or built"))
}

fn find_binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("CAIRN_BIN") {
        return Ok(path.into());
    }
    let test = std::env::current_exe()?;
    let profile = test.parent().and_then(Path::parent).context("a test lies in target/<profile>/deps")?;
    // With the features of the whole workspace, so that a run of all tests has built nearly all of it. The test
    // `binary` is there to have the binary built.
    let mut build = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    build.args(["test", "--quiet", "--workspace", "--test", "binary", "--no-run"]);
    // These describe this test's package. Build scripts of other packages read them, and would run again.
    for (name, _) in std::env::vars() {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            build.env_remove(name);
        }
    }
    if profile.file_name().is_some_and(|name| name == "release") {
        build.arg("--release");
    }
    if !build.status()?.success() {
        bail!("cairn does not build");
    }
    Ok(profile.join("cairn"))
}

/// [`etcd_directory`] for the members that clusters are made of. `CAIRN_CLUSTER_ETCD_BIN_DIR` may name another version, since a
/// mixed cluster can do no more than its oldest member.
pub fn cluster_etcd_directory() -> Option<PathBuf> {
    let named = std::env::var_os("CAIRN_CLUSTER_ETCD_BIN_DIR").filter(|directory| !directory.is_empty());
    named.map(PathBuf::from).or_else(etcd_directory)
}

/// The command line of a server, with which it can be restarted.
#[derive(Clone)]
struct Launch {
    program: PathBuf,
    directory: PathBuf,
    client: Arc<Port>,
    peer: Arc<Port>,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
}

impl Launch {
    /// The usual arguments, with `flags` behind them.
    fn usual(program: &Path, directory: &Path, flags: &[&str]) -> Result<Self> {
        let (client, peer) = (Port::reserve()?, Port::reserve()?);
        let founders = format!("default={}", peer.url());
        let mut arguments = member_flags("default", directory, &client.url(), &peer.url(), &founders);
        arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
        Ok(Self {
            program: program.to_owned(),
            directory: directory.to_owned(),
            client: Arc::new(client),
            peer: Arc::new(peer),
            arguments,
            environment: Vec::new(),
        })
    }

    /// The members of one cluster, each with the usual arguments. Clients use the first one, and each call puts
    /// another member there.
    fn several(members: usize, directory: &Path, flags: &[&str]) -> Result<Vec<Self>> {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let mut launches = (0..members)
            .map(|number| Self::usual(binary(), &directory.join(format!("m{number}")), &[]))
            .collect::<Result<Vec<_>>>()?;
        let founders = launches.iter().enumerate();
        let founders: Vec<String> =
            founders.map(|(number, launch)| format!("m{number}={}", launch.peer.url())).collect();
        for (number, launch) in launches.iter_mut().enumerate() {
            let own = ["--name".to_owned(), format!("m{number}")];
            let all = ["--initial-cluster".to_owned(), founders.join(",")];
            // The last of a repeated flag counts.
            launch.arguments.extend(own.into_iter().chain(all));
            launch.arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
        }
        launches.rotate_left(NEXT.fetch_add(1, Ordering::Relaxed) % members);
        Ok(launches)
    }

    fn spawn(&self) -> Result<Process> {
        Process::spawn(&self.program, &self.arguments, &self.environment)
    }
}

/// The number of members that [`Server::start`] starts: `CAIRN_TEST_MEMBERS`, or one. Each test uses another one of
/// them.
fn members() -> usize {
    support::count("CAIRN_TEST_MEMBERS", 1).max(1)
}

/// A running server.
pub struct Server {
    launch: Launch,
    process: Process,
    /// The other members.
    companions: Vec<Server>,
}

impl Server {
    /// Starts a server on a data directory, with more flags after the usual ones.
    pub fn start(directory: &Path, flags: &[&str]) -> Result<Self> {
        match members() {
            1 => Self::launch(Launch::usual(binary(), directory, flags)?),
            members => Self::launch_all(Launch::several(members, directory, flags)?),
        }
    }

    /// Starts real etcd in the same way.
    pub fn start_etcd(directory: &Path, flags: &[&str]) -> Result<Self> {
        let binaries = etcd_directory().context("CAIRN_ETCD_BIN_DIR is not set")?;
        Self::launch(Launch::usual(&binaries.join("etcd"), directory, flags)?)
    }

    /// Starts a server with exactly the arguments and the environment that `configure` returns for the URLs for
    /// clients and peers.
    pub fn start_configured(
        directory: &Path,
        configure: impl FnOnce(&str, &str) -> (Vec<String>, Vec<(String, String)>),
    ) -> Result<Self> {
        let usual = Launch::usual(binary(), directory, &[])?;
        let (arguments, environment) = configure(&usual.client.url(), &usual.peer.url());
        Self::launch(Launch { arguments, environment, ..usual })
    }

    /// Starts a server that may open no more than so many files.
    pub fn start_limited(directory: &Path, files: u64) -> Result<Self> {
        let usual = Launch::usual(binary(), directory, &[])?;
        let program = usual.program.to_str().context("a program has a printable name")?.to_owned();
        let shell = ["-c".to_owned(), format!("ulimit -n {files} && exec \"$0\" \"$@\""), program];
        let arguments = shell.into_iter().chain(usual.arguments).collect();
        Self::launch(Launch { program: "/bin/sh".into(), arguments, ..usual })
    }

    /// Runs a server that must refuse to start. Returns its exit status and its log.
    pub fn refusal(directory: &Path, flags: &[&str]) -> Result<(ExitStatus, String)> {
        Launch::usual(binary(), directory, flags)?.spawn()?.refusal()
    }

    fn launch(launch: Launch) -> Result<Self> {
        Self::launch_all(vec![launch])
    }

    /// Starts all members before it waits for one, since none is ready without a majority. The first is the server.
    fn launch_all(launches: Vec<Launch>) -> Result<Self> {
        let start = |launch: Launch| -> Result<Self> {
            Ok(Self { process: launch.spawn()?, launch, companions: Vec::new() })
        };
        let mut servers = launches.into_iter().map(start).collect::<Result<Vec<_>>>()?;
        servers.iter().try_for_each(|server| server.process.ready())?;
        let companions = servers.split_off(1);
        let server = servers.pop().context("one server at least")?;
        Ok(Self { companions, ..server })
    }

    /// The URL for clients.
    pub fn endpoint(&self) -> String {
        self.launch.client.url()
    }

    /// The port for clients.
    pub fn client_port(&self) -> u16 {
        self.launch.client.number()
    }

    /// The port for peers.
    pub fn peer_port(&self) -> u16 {
        self.launch.peer.number()
    }

    /// A client of this server.
    pub async fn client(&self) -> Result<etcd_client::Client> {
        Ok(etcd_client::Client::connect([self.endpoint()], None).await?)
    }

    /// The process's id.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// The log, by lines.
    pub fn log(&self) -> Vec<String> {
        self.process.log()
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.process.signal(signal)
    }

    /// Limits the number of open files and connections of the process.
    pub fn limit_open_files(&self, most: u64) -> Result<()> {
        let pid = Pid::from_raw(self.pid().try_into()?).context("a process has an id")?;
        let limit = Rlimit { current: Some(most), maximum: Some(most) };
        prlimit(Some(pid), Resource::Nofile, limit)?;
        Ok(())
    }

    /// Kills the process, and waits for its end.
    pub fn kill(self) -> Result<Stopped> {
        self.end(Signal::KILL).map(|(stopped, _)| stopped)
    }

    /// Waits until the process has exited by itself. Returns its exit status and its log, too.
    pub async fn fails(mut self) -> Result<(Stopped, ExitStatus, Vec<String>)> {
        let process = &mut self.process;
        let ended = wait_for("the server ends", async || process.ended()).await;
        let log = self.log();
        let status = ended.with_context(|| log.join("\n"))?;
        let companions = self.companions.into_iter().map(|companion| companion.launch).collect();
        Ok((Stopped { launch: self.launch, companions }, status, log))
    }

    /// Sends SIGTERM, and waits for the end.
    pub fn terminate(self) -> Result<(Stopped, ExitStatus)> {
        self.end(Signal::TERM)
    }

    /// Sends a signal, and waits for the end.
    pub fn end(self, signal: Signal) -> Result<(Stopped, ExitStatus)> {
        self.signal(signal)?;
        self.companions.iter().try_for_each(|companion| companion.signal(signal))?;
        let status = self.process.wait()?;
        let end = |companion: Server| -> Result<Launch> {
            companion.process.wait()?;
            Ok(companion.launch)
        };
        let companions = self.companions.into_iter().map(end).collect::<Result<_>>()?;
        Ok((Stopped { launch: self.launch, companions }, status))
    }
}

/// A server that has stopped and can be restarted.
pub struct Stopped {
    launch: Launch,
    companions: Vec<Launch>,
}

impl Stopped {
    /// Restarts it with the same directory and ports.
    pub fn start(self) -> Result<Server> {
        Server::launch_all(std::iter::once(self.launch).chain(self.companions).collect())
    }

    /// Starts another program with the same command line.
    pub fn start_with(mut self, program: &Path) -> Result<Server> {
        program.clone_into(&mut self.launch.program);
        self.start()
    }

    /// Runs it again when it must refuse to start. Returns its exit status and its log.
    pub fn refusal(&self) -> Result<(ExitStatus, String)> {
        self.launch.spawn()?.refusal()
    }

    /// Its data directory.
    pub fn directory(&self) -> &Path {
        &self.launch.directory
    }
}

/// The resident memory of a process in bytes, from `/proc`.
pub fn resident_bytes(pid: u32) -> Result<u64> {
    let status = BufReader::new(File::open(format!("/proc/{pid}/status"))?);
    for line in status.lines() {
        if let Some(rest) = line?.strip_prefix("VmRSS:") {
            let kilobytes: u64 = rest.trim().trim_end_matches("kB").trim().parse()?;
            return Ok(kilobytes * 1024);
        }
    }
    bail!("/proc/{pid}/status has no VmRSS")
}
