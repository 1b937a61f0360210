//! Servers that the driver starts and stops.
//!
//! A server is one member or a cluster. It has free ports on 127.0.0.1, temporary data directories, and
//! etcd's defaults but for a quota that no row reaches. The driver only ends processes that it has started,
//! by their handles.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api::etcdserverpb::{
    MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, PutRequest, RangeRequest, StatusRequest,
};
use tempfile::TempDir;
use testkit::{Links, Port, Process, Signal, agreed_leader};

use crate::client::{Connection, run_calls};
use crate::conditions::Conditions;
use crate::interrupt;
use crate::procfs::Probe;

/// The limit for the first answer of a server. etcd takes minutes to start with tens of gigabytes.
const START_LIMIT: Duration = Duration::from_secs(900);

/// With this flag, members get peer URLs with TLS.
pub(crate) const PEER_TLS: &str = "--peer-auto-tls";

/// A binary, and how to start it.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    /// The executable.
    pub(crate) binary: PathBuf,
    /// Whether the executable is t4, which has flags of its own and ignores `flags`.
    pub(crate) is_t4: bool,
    /// The directory for data directories; by default the system's temporary directory.
    pub(crate) scratch: Option<PathBuf>,
    /// The number of members.
    pub(crate) members: usize,
    /// Flags beside the defaults.
    pub(crate) flags: Vec<String>,
    /// A command that starts the members, such as `taskset`, with its arguments.
    pub(crate) wrapper: Vec<String>,
    /// The network and the disks.
    pub(crate) conditions: Conditions,
}

/// A running server. It is ended when dropped, and its data are removed.
pub(crate) struct Server {
    program: Program,
    members: Vec<Member>,
    /// The proxies between distant members.
    pub(crate) links: Option<Arc<Links>>,
    /// It is removed after the members have been dropped.
    home: TempDir,
}

/// A member or a replica. While it has a process, that is known to [`interrupt`].
pub(crate) struct Member {
    pub(crate) settings: testkit::Member,
    process: Option<Process>,
    /// The id of a member that was added to a running cluster.
    added: Option<u64>,
    /// The port for HTTP, if the client ports serve only gRPC.
    http: Option<Port>,
    /// They know it by the number of its peer port.
    links: Option<Arc<Links>>,
}

impl Member {
    pub(crate) fn new(mut settings: testkit::Member, links: Option<Arc<Links>>) -> Result<Member> {
        if let Some(links) = &links {
            links.add_front(
                settings.peer.number().into(),
                settings.front.insert(Port::reserve()?),
                &settings.peer,
            )?;
            testkit::Member::form_cluster([&mut settings]);
        }
        Ok(Member { settings, process: None, added: None, http: None, links })
    }

    /// Starts its process. If the driver is interrupted, it removes the directory `removed`.
    pub(crate) fn spawn(&mut self, program: &Program, removed: Option<&Path>) -> Result<()> {
        self.kill();
        let mut launch = self.settings.launch(&program.binary, &program.flags);
        if program.is_t4 {
            // Without a bucket and without peers, t4 syncs its WAL before each response, and runs no
            // consensus.
            launch.arguments = vec![
                "run".to_owned(),
                format!("--data-dir={}", self.settings.directory.display()),
                format!("--listen={}", self.address()),
                format!("--metrics-addr={}", self.settings.peer.address()),
            ];
        }
        let mut launch = program.conditions.apply(launch);
        launch
            .arguments
            .extend(self.http.iter().map(|port| format!("--listen-client-http-urls={}", port.url())));
        if let Some((wrapper, arguments)) = program.wrapper.split_first() {
            launch = launch.through(wrapper, &arguments.iter().map(String::as_str).collect::<Vec<_>>());
        }
        interrupt::remember(self.process.insert(launch.spawn()?).id(), removed);
        Ok(())
    }

    /// Waits for the response to its first request.
    pub(crate) fn await_answer(&self, program: &Program, first: First) -> Result<()> {
        let patience = program.conditions.patience();
        self.process()?.ready_when(START_LIMIT, || {
            run_calls(ask(self.address(), first, patience)).map(|id| self.identify(id)).is_ok()
        })
    }

    fn identify(&self, id: u64) {
        if let Some(links) = &self.links {
            links.identify(id, self.settings.peer.number().into());
        }
    }

    /// Its client address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.settings.client.address()
    }

    /// Access to its metrics in `/proc` and on disk.
    pub(crate) fn probe(&self) -> Probe {
        Probe {
            pids: self.process.iter().map(Process::id).collect(),
            data_dirs: vec![self.settings.directory.clone()],
        }
    }

    fn process(&self) -> Result<&Process> {
        self.process.as_ref().context("the member does not run")
    }

    pub(crate) fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            // Before the process is dropped, after which its id may be reused.
            interrupt::forget(process.id());
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The request whose answer ends the measurement of a start.
#[derive(Clone, Copy, Debug)]
pub(crate) enum First {
    /// A linearizable read.
    Read,
    /// A put.
    Put,
}

impl Server {
    /// Starts `program` on empty directories, and waits until every member answers a linearizable read.
    ///
    /// # Errors
    /// It cannot be started, exits, or does not answer in time. The message has its log.
    pub(crate) fn start(program: &Program) -> Result<Server> {
        let home = match &program.scratch {
            Some(dir) => TempDir::with_prefix_in("benches-", dir)?,
            None => TempDir::with_prefix("benches-")?,
        };
        let links = program.conditions.distance.clone().map(Links::over).transpose()?.map(Arc::new);
        let mut server = Server { program: program.clone(), members: Vec::new(), links, home };
        for _ in 0..program.members {
            server.members.push(server.next_member()?);
        }
        testkit::Member::form_cluster(server.members.iter_mut().map(|member| &mut member.settings));
        server.start_again(First::Read)?;
        Ok(server)
    }

    fn next_member(&self) -> Result<Member> {
        let client = Port::reserve()?;
        let peer = Port::reserve()?;
        let number = self.size();
        let name = format!("m{number}");
        let data = self.home().join(format!("data{number}"));
        let log = Some(self.home().join(format!("log{number}")));
        let peer_tls = self.program.flags.iter().any(|flag| flag == PEER_TLS);
        let settings =
            testkit::Member { log, peer_tls, ..testkit::Member::on_ports(&name, &data, client, peer) };
        Member::new(settings, self.links.clone())
    }

    /// The directory with the data of all members.
    pub(crate) fn home(&self) -> &Path {
        self.home.path()
    }

    /// Starts again with these flags beside the defaults. Returns those of before.
    pub(crate) fn start_with(&mut self, flags: Vec<String>) -> Result<Vec<String>> {
        let before = std::mem::replace(&mut self.program.flags, flags);
        self.start_again(First::Read).map(|_| before)
    }

    /// Starts again with a TLS port for each member, and with these further flags, which name its
    /// certificates. With `http_apart`, HTTP gets a port of its own.
    pub(crate) fn add_tls_ports(&mut self, flags: Vec<String>, http_apart: bool) -> Result<()> {
        for member in &mut self.members {
            member.settings.secure = Some(Port::reserve()?);
            member.http = http_apart.then(Port::reserve).transpose()?;
        }
        self.program.flags.extend(flags);
        self.start_again(First::Read).map(drop)
    }

    /// The TLS addresses of all members.
    pub(crate) fn tls_addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().filter_map(|member| member.settings.secure.as_ref()).map(Port::address).collect()
    }

    /// Uses another binary from the next start on, with the same data.
    pub(crate) fn change_program(&mut self, program: &Program) {
        self.program.clone_from(program);
    }

    /// The client addresses of all members. The leader comes first, since a single client uses the first.
    ///
    /// # Errors
    /// There is no leader within a minute.
    pub(crate) fn addresses(&self) -> Result<Vec<SocketAddr>> {
        let mut addresses: Vec<SocketAddr> = self.members.iter().map(Member::address).collect();
        if self.members.len() > 1 {
            addresses.swap(0, self.leader()?);
        }
        Ok(addresses)
    }

    /// The client address of a member.
    pub(crate) fn address(&self, member: usize) -> SocketAddr {
        self.members[member].address()
    }

    /// One of the members.
    pub(crate) fn member(&self, member: usize) -> &Member {
        &self.members[member]
    }

    /// The binary and its flags.
    pub(crate) fn program(&self) -> &Program {
        &self.program
    }

    /// The number of members.
    pub(crate) fn size(&self) -> usize {
        self.members.len()
    }

    /// The leader.
    ///
    /// # Errors
    /// The running members do not agree on one within a minute.
    pub(crate) fn leader(&self) -> Result<usize> {
        let running = || self.members.iter().enumerate().filter(|(_, member)| member.process.is_some());
        let begun = Instant::now();
        while begun.elapsed() < START_LIMIT {
            let statuses: Result<Vec<_>> =
                running().map(|(_, member)| run_calls(status(member.address()))).collect();
            if let Ok(statuses) = statuses
                && let Some(at) = agreed_leader(&statuses)
                && let Some((place, _)) = running().nth(at)
            {
                return Ok(place);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        bail!("the members do not follow one leader:\n{}", self.members[0].process()?.log_tail())
    }

    /// Access to the server's metrics in `/proc` and on disk.
    pub(crate) fn probe(&self) -> Probe {
        Probe {
            pids: self.members.iter().filter_map(|member| member.process.as_ref()).map(Process::id).collect(),
            data_dirs: self.members.iter().map(|member| member.settings.directory.clone()).collect(),
        }
    }

    /// Ends all members with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.members.iter_mut().for_each(Member::kill);
    }

    /// Ends a member with SIGKILL, and waits until its port is closed.
    pub(crate) fn kill_member(&mut self, member: usize) {
        self.members[member].kill();
    }

    /// Adds a learner, starts it, and returns its client address.
    ///
    /// # Errors
    /// The cluster refuses it, or it cannot be started.
    pub(crate) fn add_learner(&mut self) -> Result<SocketAddr> {
        let learner = self.next_member()?;
        let add = MemberAddRequest { peer_ur_ls: vec![learner.settings.advertised()], is_learner: true };
        let at = self.address(self.leader()?);
        let added = run_calls(async { Ok(Connection::open(at).await?.cluster().member_add(add).await?) })?;
        let id = added.into_inner().member.context("the response does not list the new member")?.id;
        let last = self.size();
        learner.identify(id);
        self.members.push(learner);
        let founders = format!(
            "{},{}",
            self.members[last - 1].settings.initial_cluster,
            self.members[last].settings.initial_cluster
        );
        let learner = &mut self.members[last];
        (learner.added, learner.settings.state, learner.settings.initial_cluster) =
            (Some(id), "existing", founders);
        self.spawn(last)?;
        Ok(self.address(last))
    }

    /// Makes the member that was added last a voter.
    ///
    /// # Errors
    /// It does not have all data yet.
    pub(crate) fn promote_last_member(&self) -> Result<()> {
        let id = self.last_added()?;
        let promote = MemberPromoteRequest { id };
        let at = self.address(0);
        run_calls(async { Ok(Connection::open(at).await?.cluster().member_promote(promote).await?) })?;
        Ok(())
    }

    /// Takes the member that was added last out of the cluster, and removes its data.
    ///
    /// # Errors
    /// The cluster refuses, or the data cannot be removed.
    pub(crate) fn remove_last_member(&mut self) -> Result<()> {
        let id = self.last_added()?;
        let remove = MemberRemoveRequest { id };
        let at = self.address(0);
        run_calls(async { Ok(Connection::open(at).await?.cluster().member_remove(remove).await?) })?;
        let last = self.size() - 1;
        self.kill_member(last);
        std::fs::remove_dir_all(&self.members[last].settings.directory)?;
        self.members.pop();
        Ok(())
    }

    fn last_added(&self) -> Result<u64> {
        self.members.last().and_then(|member| member.added).context("no member was added")
    }

    /// Ends a member with SIGTERM.
    ///
    /// # Errors
    /// It has ended by itself, or does not end within a minute.
    pub(crate) fn stop_member(&mut self, member: usize) -> Result<()> {
        self.check_runs(member)?;
        self.signal(member, Signal::TERM)?;
        self.await_exit(member)?;
        self.kill_member(member);
        Ok(())
    }

    /// Waits until a member has exited. Its CPU time can still be read.
    ///
    /// # Errors
    /// It does not end within a minute.
    pub(crate) fn await_exit(&self, member: usize) -> Result<()> {
        self.members[member].process()?.wait().map(drop)
    }

    /// Ends all members with SIGTERM.
    ///
    /// # Errors
    /// One does not exit with 0 within a minute.
    pub(crate) fn stop(&mut self) -> Result<()> {
        for member in &mut self.members {
            let process = member.process()?;
            process.signal(Signal::TERM)?;
            let status = process.wait()?;
            ensure!(status.success(), "the server exited with {status}:\n{}", process.log_tail());
            member.kill();
        }
        Ok(())
    }

    /// Sends a signal to a member.
    ///
    /// # Errors
    /// It is not running.
    pub(crate) fn signal(&self, member: usize, signal: Signal) -> Result<()> {
        self.members[member].process()?.signal(signal)
    }

    /// True if a member has exited. It can be started again then.
    pub(crate) fn has_ended(&mut self, member: usize) -> bool {
        let member = &mut self.members[member];
        if member.process.as_ref().is_some_and(|process| process.ended().is_some()) {
            member.kill();
        }
        member.process.is_none()
    }

    /// Ends all members and removes their data.
    ///
    /// # Errors
    /// A directory cannot be removed.
    pub(crate) fn wipe(&mut self) -> Result<()> {
        self.kill();
        for data_dir in self.probe().data_dirs {
            if data_dir.exists() {
                std::fs::remove_dir_all(data_dir)?;
            }
        }
        Ok(())
    }

    /// Starts all members on their data, and returns the time until all have answered.
    ///
    /// # Errors
    /// Those of [`Server::start`].
    pub(crate) fn start_again(&mut self, first: First) -> Result<Duration> {
        self.kill();
        let begun = Instant::now();
        (0..self.size()).try_for_each(|member| self.spawn(member))?;
        self.members.iter().try_for_each(|member| member.await_answer(&self.program, first))?;
        Ok(begun.elapsed())
    }

    /// Starts a member on its data, and waits until it answers.
    ///
    /// # Errors
    /// Those of [`Server::start`].
    pub(crate) fn start_member(&mut self, member: usize) -> Result<()> {
        self.spawn(member)?;
        self.members[member].await_answer(&self.program, First::Read)
    }

    /// Checks that a member has not ended by itself.
    ///
    /// # Errors
    /// It has. The message has the last lines of its log.
    pub(crate) fn check_runs(&self, member: usize) -> Result<()> {
        if let Some(process) = &self.members[member].process
            && let Some(status) = process.ended()
        {
            bail!("the server exited with {status}:\n{}", process.log_tail());
        }
        Ok(())
    }

    /// Starts a member on its data, without waiting for it.
    pub(crate) fn spawn(&mut self, member: usize) -> Result<()> {
        self.members[member].spawn(&self.program, Some(self.home.path()))
    }
}

/// The id of a member, that of its leader, and the term.
async fn status(address: SocketAddr) -> Result<(u64, u64, u64)> {
    let asking = async {
        let mut maintenance = Connection::open(address).await?.maintenance();
        let answer = maintenance.status(StatusRequest {}).await?.into_inner();
        Ok((answer.header.map_or(0, |header| header.member_id), answer.leader, answer.raft_term))
    };
    tokio::time::timeout(Duration::from_secs(1), asking).await?
}

/// Sends the first request, and returns the id of the member.
async fn ask(address: SocketAddr, first: First, patience: Duration) -> Result<u64> {
    let asking = async {
        let mut kv = Connection::open(address).await?.kv();
        let key = bytes::Bytes::from_static(b"benches/first");
        let header = match first {
            First::Read => kv.range(RangeRequest { key, ..Default::default() }).await?.into_inner().header,
            First::Put => {
                let put = PutRequest { key: key.clone(), value: key, ..Default::default() };
                kv.put(put).await?.into_inner().header
            }
        };
        Ok(header.map_or(0, |header| header.member_id))
    };
    tokio::time::timeout(patience, asking).await?
}

/// The first line that a binary prints for `argument`, such as `--version`, and the line with Cairn's own
/// version.
pub(crate) fn version(binary: &Path, argument: &str) -> Option<String> {
    let output = Command::new(binary).arg(argument).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let own = text.lines().skip(1).find(|line| line.to_lowercase().starts_with("cairn"));
    Some(text.lines().take(1).chain(own).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn program(binary: &str) -> Program {
        Program {
            binary: binary.into(),
            is_t4: false,
            scratch: None,
            members: 1,
            flags: Vec::new(),
            wrapper: Vec::new(),
            conditions: Conditions::default(),
        }
    }

    #[test]
    fn a_server_that_ends_at_once_is_an_error_and_not_a_wait() {
        let error = Server::start(&program("/bin/false")).err().unwrap();
        assert!(error.to_string().contains("exited with"), "{error}");
    }

    #[test]
    fn a_missing_binary_is_named() {
        let error = Server::start(&program("/nonexistent/etcd")).err().unwrap();
        assert!(error.to_string().contains("/nonexistent/etcd"), "{error}");
    }
}
