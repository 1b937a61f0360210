//! Runs the binary for black-box tests.
//!
//! A [`Server`] is a process with its own data directory and ports. It is ready once it has logged the line
//! that scripts wait for, and is killed when dropped.
//!
//! A [`Cluster`] has several members, with links that can be cut. A [`Proxy`] runs in front of a server or a
//! cluster.
//!
//! Real etcd is started in the same way, from the directory in `CAIRN_ETCD_BIN_DIR` (see
//! `scripts/install/etcd`).
//!
//! [`authority`] issues certificates, also for the tests of the crates that use TLS.

mod ask;
pub mod authority;
mod cluster;
pub mod commands;
mod proxy;
#[cfg(test)]
mod reference;
pub mod support;
mod wait;

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, bail};
use testkit::{Launch, Member, Process};

pub use ask::{agreed_leader, connect, connect_as, status, wait_for_problem, wait_for_same_data};
pub use cluster::{Cluster, Plan, Security, System};
pub use proxy::Proxy;
pub use testkit::{Link, Links, Port, Signal, TIMEOUT, etcd_binaries, etcd_directory};
pub use wait::{wait_for, wait_for_within};

/// The binary under test: `CAIRN_BIN`, or the one that cargo has built beside the running test. If there is
/// none, it is built now.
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
    // With the features of the whole workspace, so that a run of all tests has built nearly all of it. The
    // test `binary` is there to have the binary built.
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

/// [`etcd_directory`] for the members that clusters are made of. `CAIRN_CLUSTER_ETCD_BIN_DIR` may name
/// another version, since a mixed cluster can do no more than its oldest member.
pub fn cluster_etcd_directory() -> Option<PathBuf> {
    let named = std::env::var_os("CAIRN_CLUSTER_ETCD_BIN_DIR").filter(|directory| !directory.is_empty());
    named.map(PathBuf::from).or_else(etcd_directory)
}

/// The number of members that [`Server::start`] starts: `CAIRN_TEST_MEMBERS`, or one. Each test uses another
/// one of them.
fn members() -> usize {
    support::count("CAIRN_TEST_MEMBERS", 1).max(1)
}

/// A running server.
pub struct Server {
    /// One for each member. They are dropped before the ports.
    processes: Vec<Process>,
    stopped: Stopped,
}

impl Server {
    /// Starts a server on a data directory, with more flags after the usual ones.
    pub fn start(directory: &Path, flags: &[&str]) -> Result<Self> {
        match members() {
            1 => Self::start_alone(directory, flags),
            members => Stopped::several(members, directory, flags)?.start(),
        }
    }

    /// Starts a single member, whatever `CAIRN_TEST_MEMBERS` says.
    pub fn start_alone(directory: &Path, flags: &[&str]) -> Result<Self> {
        Stopped::lone(binary(), directory, flags)?.start()
    }

    /// Starts real etcd in the same way.
    pub fn start_etcd(directory: &Path, flags: &[&str]) -> Result<Self> {
        let binaries = etcd_directory().context("CAIRN_ETCD_BIN_DIR is not set")?;
        Stopped::lone(&binaries.join("etcd"), directory, flags)?.start()
    }

    /// Starts a server with exactly the arguments and the environment that `configure` returns for the URLs
    /// for clients and peers.
    pub fn start_configured(
        directory: &Path,
        configure: impl FnOnce(&str, &str) -> (Vec<String>, Vec<(String, String)>),
    ) -> Result<Self> {
        let mut stopped = Stopped::lone(binary(), directory, &[])?;
        let member = &stopped.members[0];
        let launch = &mut stopped.launches[0];
        (launch.arguments, launch.environment) = configure(&member.client.url(), &member.peer.url());
        stopped.start()
    }

    /// Starts a server that may open no more than so many files.
    pub fn start_limited(directory: &Path, files: u64) -> Result<Self> {
        let mut stopped = Stopped::lone(binary(), directory, &[])?;
        let script = format!("ulimit -n {files} && exec \"$0\" \"$@\"");
        stopped.launches[0] = stopped.launches[0].clone().through("/bin/sh", &["-c", &script]);
        stopped.start()
    }

    /// Runs a server that must refuse to start. Returns its exit status and its log.
    pub fn refusal(directory: &Path, flags: &[&str]) -> Result<(ExitStatus, String)> {
        Stopped::lone(binary(), directory, flags)?.refusal()
    }

    /// The URL for clients.
    pub fn endpoint(&self) -> String {
        self.stopped.members[0].client.url()
    }

    /// The port for clients.
    pub fn client_port(&self) -> u16 {
        self.stopped.members[0].client.number()
    }

    /// Makes `front` lead to the client port over one of `links`.
    ///
    /// # Errors
    /// If it cannot listen there.
    pub fn add_front(&self, links: &Links, front: &Port) -> Result<()> {
        links.add_front(0, front, &self.stopped.members[0].client)
    }

    /// The port for peers.
    pub fn peer_port(&self) -> u16 {
        self.stopped.members[0].peer.number()
    }

    /// A client of this server.
    pub async fn client(&self) -> Result<etcd_client::Client> {
        Ok(etcd_client::Client::connect([self.endpoint()], None).await?)
    }

    /// A client for calls during which the server stops. hyper never ends a call that it queues just as the
    /// connection closes.
    pub async fn client_with_deadline(&self) -> Result<etcd_client::Client> {
        connect(&[self.endpoint()], TIMEOUT).await
    }

    /// The process's id.
    pub fn pid(&self) -> u32 {
        self.processes[0].id()
    }

    /// The log, by lines.
    pub fn log(&self) -> Vec<String> {
        self.processes[0].log()
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.processes[0].signal(signal)
    }

    /// Limits the number of open files and connections of the process.
    #[cfg(target_os = "linux")]
    pub fn limit_open_files(&self, most: u64) -> Result<()> {
        use rustix::process::{Pid, Resource, Rlimit, prlimit};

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
    pub async fn fails(self) -> Result<(Stopped, ExitStatus, Vec<String>)> {
        let ended = wait_for("the server ends", async || self.processes[0].ended()).await;
        let log = self.log();
        Ok((self.stopped, ended.with_context(|| log.join("\n"))?, log))
    }

    /// Sends SIGTERM, and waits for the end.
    pub fn terminate(self) -> Result<(Stopped, ExitStatus)> {
        self.end(Signal::TERM)
    }

    /// Sends a signal, and waits for the end.
    pub fn end(self, signal: Signal) -> Result<(Stopped, ExitStatus)> {
        self.processes.iter().try_for_each(|process| process.signal(signal))?;
        let statuses = self.processes.iter().map(Process::wait).collect::<Result<Vec<_>>>()?;
        Ok((self.stopped, statuses[0]))
    }
}

/// A server that has stopped and can be restarted.
pub struct Stopped {
    /// Clients use the first.
    members: Vec<Member>,
    launches: Vec<Launch>,
}

impl Stopped {
    fn new(program: &Path, members: Vec<Member>, flags: &[&str]) -> Self {
        let flags: Vec<String> = flags.iter().map(|&flag| flag.to_owned()).collect();
        Self { launches: members.iter().map(|member| member.launch(program, &flags)).collect(), members }
    }

    fn lone(program: &Path, directory: &Path, flags: &[&str]) -> Result<Self> {
        Ok(Self::new(program, vec![Member::new("default", directory)?], flags))
    }

    /// The members of one cluster. Each call puts another one first.
    fn several(size: usize, directory: &Path, flags: &[&str]) -> Result<Self> {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let names = (0..size).map(|number| format!("m{number}"));
        let mut members =
            names.map(|name| Member::new(&name, &directory.join(&name))).collect::<Result<Vec<_>>>()?;
        Member::form_cluster(&mut members);
        members.rotate_left(NEXT.fetch_add(1, Ordering::Relaxed) % size);
        Ok(Self::new(binary(), members, flags))
    }

    /// Restarts it with the same directory and ports.
    pub fn start(self) -> Result<Server> {
        // All members start before one is awaited, since none is ready without a majority.
        let processes = self.launches.iter().map(Launch::spawn).collect::<Result<Vec<_>>>()?;
        processes.iter().try_for_each(Process::ready)?;
        Ok(Server { processes, stopped: self })
    }

    /// Starts another program with the same command line.
    pub fn start_with(mut self, program: &Path) -> Result<Server> {
        program.clone_into(&mut self.launches[0].program);
        self.start()
    }

    /// Runs it again when it must refuse to start. Returns its exit status and its log.
    pub fn refusal(&self) -> Result<(ExitStatus, String)> {
        self.launches[0].spawn()?.refusal()
    }

    /// Its data directory.
    pub fn directory(&self) -> &Path {
        &self.members[0].directory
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
