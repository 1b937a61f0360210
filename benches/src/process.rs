//! Servers that the driver starts and stops.
//!
//! A server is one member or a cluster. It has free ports on 127.0.0.1, temporary data directories or some that stay
//! ([`Server::start_in`]), and etcd's defaults but for a quota that no row reaches. The driver only ends processes that it has started, by their handles.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api::etcdserverpb::{
    MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, PutRequest, RangeRequest, StatusRequest,
};
use tempfile::TempDir;
use testkit::{Port, Signal, Start, agreed_leader, member_flags};

use crate::client::{Connection, run_calls};
use crate::interrupt;
use crate::procfs::Probe;

/// The limit for the first answer of a server. etcd takes minutes to start with tens of gigabytes.
const START_LIMIT: Duration = Duration::from_secs(900);

/// The limit for an orderly stop.
const STOP_LIMIT: Duration = Duration::from_secs(60);

/// The file with the addresses of members whose data stay.
const ADDRESSES: &str = "addresses";

/// A binary, and how to start it.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    /// The executable.
    pub(crate) binary: PathBuf,
    /// The directory for data directories; by default the system's temporary directory.
    pub(crate) scratch: Option<PathBuf>,
    /// The number of members.
    pub(crate) members: usize,
    /// Flags beside the defaults.
    pub(crate) flags: Vec<String>,
}

/// A running server. It is ended when dropped, and its data are removed unless they are to stay.
pub(crate) struct Server {
    program: Program,
    home: Home,
    members: Vec<Member>,
}

/// The directory of a server's data and logs.
enum Home {
    Temporary(TempDir),
    Lasting(PathBuf),
}

impl Home {
    fn path(&self) -> &Path {
        match self {
            Home::Temporary(dir) => dir.path(),
            Home::Lasting(path) => path,
        }
    }
}

struct Member {
    client: SocketAddr,
    peer: SocketAddr,
    /// A second client address, with TLS.
    secure: Option<SocketAddr>,
    child: Option<Child>,
    /// The id of a member that was added to a running cluster.
    added: Option<u64>,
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
    /// It cannot be started, exits, or does not answer within a minute. The message has the last lines of its log.
    pub(crate) fn start(program: &Program) -> Result<Server> {
        let home = match &program.scratch {
            Some(dir) => TempDir::with_prefix_in("benches-", dir)?,
            None => TempDir::with_prefix("benches-")?,
        };
        Server::start_at(program, Home::Temporary(home), free_addresses(program.members)?)
    }

    /// Starts `program` on the directories that an earlier run has left in `home`, or on new ones. They stay there.
    ///
    /// The members keep their addresses, since a cluster knows its members by them.
    ///
    /// # Errors
    /// Those of [`Server::start`], and an address that is in use, as while another run uses `home`.
    pub(crate) fn start_in(program: &Program, home: &Path) -> Result<Server> {
        std::fs::create_dir_all(home).with_context(|| format!("cannot make {}", home.display()))?;
        let file = home.join(ADDRESSES);
        let addresses = if file.exists() {
            let text = std::fs::read_to_string(&file)?;
            parse_addresses(&text).with_context(|| format!("{} holds no addresses", file.display()))?
        } else {
            let addresses = free_addresses(program.members)?;
            let lines = addresses.iter().map(|(client, peer)| format!("{client} {peer}\n"));
            std::fs::write(&file, lines.collect::<String>())?;
            addresses
        };
        ensure!(addresses.len() == program.members, "{} has {} members", home.display(), addresses.len());
        for address in addresses.iter().flat_map(|(client, peer)| [client, peer]) {
            TcpListener::bind(address).with_context(|| {
                format!("{address} is a member's address in {}: does another run use it?", home.display())
            })?;
        }
        Server::start_at(program, Home::Lasting(home.to_owned()), addresses)
    }

    fn start_at(program: &Program, home: Home, addresses: Vec<(SocketAddr, SocketAddr)>) -> Result<Server> {
        let members = addresses
            .into_iter()
            .map(|(client, peer)| Member { client, peer, secure: None, child: None, added: None })
            .collect();
        let mut server = Server { program: program.clone(), home, members };
        server.start_again(First::Read)?;
        Ok(server)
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

    /// Starts again with a TLS port for each member, and with these further flags, which name its certificates.
    pub(crate) fn add_tls_ports(&mut self, flags: Vec<String>) -> Result<()> {
        for member in &mut self.members {
            member.secure = Some(free_address()?);
        }
        self.program.flags.extend(flags);
        self.start_again(First::Read).map(drop)
    }

    /// The TLS addresses of all members.
    pub(crate) fn tls_addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().filter_map(|member| member.secure).collect()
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
        let mut addresses: Vec<SocketAddr> = self.members.iter().map(|member| member.client).collect();
        if self.members.len() > 1 {
            addresses.swap(0, self.leader()?);
        }
        Ok(addresses)
    }

    /// The client address of a member.
    pub(crate) fn address(&self, member: usize) -> SocketAddr {
        self.members[member].client
    }

    /// The peer address of a member.
    pub(crate) fn peer_address(&self, member: usize) -> SocketAddr {
        self.members[member].peer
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
        let running = || self.members.iter().enumerate().filter(|(_, member)| member.child.is_some());
        let begun = Instant::now();
        while begun.elapsed() < START_LIMIT {
            let statuses: Result<Vec<_>> =
                running().map(|(_, member)| run_calls(status(member.client))).collect();
            if let Ok(statuses) = statuses
                && let Some(at) = agreed_leader(&statuses)
                && let Some((place, _)) = running().nth(at)
            {
                return Ok(place);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        bail!("the members do not follow one leader: {}", self.last_words(0))
    }

    /// Access to the server's metrics in `/proc` and on disk.
    pub(crate) fn probe(&self) -> Probe {
        Probe {
            pids: self.members.iter().filter_map(|member| Some(member.child.as_ref()?.id())).collect(),
            data_dirs: (0..self.size()).map(|member| self.data_dir(member)).collect(),
        }
    }

    /// The same for one member.
    pub(crate) fn member_probe(&self, member: usize) -> Probe {
        Probe {
            pids: self.members[member].child.iter().map(Child::id).collect(),
            data_dirs: vec![self.data_dir(member)],
        }
    }

    /// Ends all members with SIGKILL.
    pub(crate) fn kill(&mut self) {
        (0..self.size()).for_each(|member| self.kill_member(member));
    }

    /// Ends a member with SIGKILL, and waits until its port is closed.
    pub(crate) fn kill_member(&mut self, member: usize) {
        if let Some(mut child) = self.members[member].child.take() {
            // Removed from the list first: after the wait, its process id may be reused.
            interrupt::forget(child.id());
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Adds a learner, starts it, and returns its client address.
    ///
    /// # Errors
    /// The cluster refuses it, or it cannot be started.
    pub(crate) fn add_learner(&mut self) -> Result<SocketAddr> {
        let (client, peer) = (free_address()?, free_address()?);
        let add = MemberAddRequest { peer_ur_ls: vec![format!("http://{peer}")], is_learner: true };
        let at = self.address(self.leader()?);
        let added = run_calls(async { Ok(Connection::open(at).await?.cluster().member_add(add).await?) })?;
        let id = added.into_inner().member.context("the response does not list the new member")?.id;
        self.members.push(Member { client, peer, secure: None, child: None, added: Some(id) });
        self.spawn(self.size() - 1)?;
        Ok(client)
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
        std::fs::remove_dir_all(self.data_dir(last))?;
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
        self.signal(member, Signal::TERM).context("the server exited unexpectedly")?;
        let begun = Instant::now();
        while !self.has_ended(member)? {
            ensure!(begun.elapsed() < STOP_LIMIT, "the server does not exit: {}", self.last_words(member));
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Sends a signal to a member.
    ///
    /// # Errors
    /// It is not running.
    pub(crate) fn signal(&self, member: usize, signal: Signal) -> Result<()> {
        let child = self.members[member].child.as_ref().context("the member does not run")?;
        testkit::signal(child.id(), signal)
    }

    /// True if a member has exited. It can be started again then.
    ///
    /// # Errors
    /// The system refuses the query.
    pub(crate) fn has_ended(&mut self, member: usize) -> Result<bool> {
        let Some(child) = &mut self.members[member].child else { return Ok(true) };
        if child.try_wait()?.is_none() {
            return Ok(false);
        }
        interrupt::forget(child.id());
        self.members[member].child = None;
        Ok(true)
    }

    /// Ends all members and removes their data.
    ///
    /// # Errors
    /// A directory cannot be removed.
    pub(crate) fn wipe(&mut self) -> Result<()> {
        self.kill();
        for data_dir in (0..self.size()).map(|member| self.data_dir(member)) {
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
        for member in 0..self.size() {
            self.spawn(member)?;
        }
        for member in 0..self.size() {
            self.await_answer(member, begun, first)?;
        }
        Ok(begun.elapsed())
    }

    /// Starts a member on its data, and waits until it answers.
    ///
    /// # Errors
    /// Those of [`Server::start`].
    pub(crate) fn start_member(&mut self, member: usize) -> Result<()> {
        let begun = Instant::now();
        self.spawn(member)?;
        self.await_answer(member, begun, First::Read)
    }

    /// Checks that a member has not ended by itself.
    ///
    /// # Errors
    /// It has. The message has the last lines of its log.
    pub(crate) fn check_runs(&mut self, member: usize) -> Result<()> {
        let child = self.members[member].child.as_mut();
        if let Some(status) = child.map(Child::try_wait).transpose()?.flatten() {
            bail!("the server exited with {status}: {}", self.last_words(member));
        }
        Ok(())
    }

    fn await_answer(&mut self, member: usize, begun: Instant, first: First) -> Result<()> {
        while run_calls(ask(self.members[member].client, first)).is_err() {
            self.check_runs(member)?;
            if begun.elapsed() > START_LIMIT {
                bail!("the server does not respond: {}", self.last_words(member));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    fn spawn(&mut self, member: usize) -> Result<()> {
        let log = File::options().create(true).append(true).open(self.log(member))?;
        let start = Start {
            program: self.program.binary.clone(),
            arguments: self.arguments(member),
            environment: Vec::new(),
            log: Stdio::from(log),
        };
        let child = start.spawn()?;
        let removed = match &self.home {
            Home::Temporary(dir) => Some(dir.path()),
            Home::Lasting(_) => None,
        };
        interrupt::remember(child.id(), removed);
        self.members[member].child = Some(child);
        Ok(())
    }

    fn arguments(&self, member: usize) -> Vec<String> {
        let Member { client, peer, secure, added, .. } = self.members[member];
        let members = self.members.iter().enumerate();
        let cluster: Vec<String> =
            members.map(|(number, member)| format!("{}=http://{}", self.name(number), member.peer)).collect();
        let secure = secure.map(|secure| format!(",https://{secure}")).unwrap_or_default();
        let (client, peer) = (format!("http://{client}{secure}"), format!("http://{peer}"));
        let data = self.data_dir(member);
        let mut arguments = member_flags(&self.name(member), &data, &client, &peer, &cluster.join(","));
        if added.is_some() {
            arguments.push("--initial-cluster-state=existing".to_owned());
        }
        arguments.extend(self.program.flags.iter().cloned());
        arguments
    }

    fn name(&self, member: usize) -> String {
        if self.size() == 1 { "default".to_owned() } else { format!("m{member}") }
    }

    fn data_dir(&self, member: usize) -> PathBuf {
        self.home.path().join(format!("data{member}"))
    }

    fn log(&self, member: usize) -> PathBuf {
        self.home.path().join(format!("log{member}"))
    }

    fn last_words(&self, member: usize) -> String {
        let log = std::fs::read_to_string(self.log(member)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().rev().take(3).collect();
        lines.into_iter().rev().collect::<Vec<_>>().join(" | ")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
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

/// Sends the first request, with a timeout of a second.
pub(crate) async fn ask(address: SocketAddr, first: First) -> Result<()> {
    let asking = async {
        let mut kv = Connection::open(address).await?.kv();
        let key = bytes::Bytes::from_static(b"benches/first");
        match first {
            First::Read => drop(kv.range(RangeRequest { key, ..Default::default() }).await?),
            First::Put => {
                drop(kv.put(PutRequest { key: key.clone(), value: key, ..Default::default() }).await?);
            }
        }
        Ok(())
    };
    tokio::time::timeout(Duration::from_secs(1), asking).await?
}

/// A free address, which nobody else gets while this process runs, also while the member is down.
pub(crate) fn free_address() -> Result<SocketAddr> {
    let port = Port::reserve()?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.number()));
    std::mem::forget(port);
    Ok(address)
}

/// Client and peer addresses for new members.
fn free_addresses(members: usize) -> Result<Vec<(SocketAddr, SocketAddr)>> {
    (0..members).map(|_| Ok((free_address()?, free_address()?))).collect()
}

/// A line for each member: its client address and its peer address.
fn parse_addresses(text: &str) -> Option<Vec<(SocketAddr, SocketAddr)>> {
    let member = |line: &str| {
        let (client, peer) = line.split_once(' ')?;
        Some((client.parse().ok()?, peer.parse().ok()?))
    };
    text.lines().map(member).collect()
}

/// The first line of `--version`, and the line with Cairn's own version.
pub(crate) fn version(binary: &Path) -> Option<String> {
    let output = Command::new(binary).arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let own = text.lines().skip(1).find(|line| line.to_lowercase().starts_with("cairn"));
    Some(text.lines().take(1).chain(own).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn program(binary: &str) -> Program {
        Program { binary: binary.into(), scratch: None, members: 1, flags: Vec::new() }
    }

    #[test]
    fn members_whose_data_stay_keep_their_addresses_and_share_them_with_nobody() {
        let home = tempfile::tempdir().unwrap();
        let error =
            |home: &Path| format!("{:#}", Server::start_in(&program("/bin/false"), home).err().unwrap());
        let ends = || {
            let error = error(home.path());
            assert!(error.contains("exited with"), "{error}");
        };
        ends();
        let text = std::fs::read_to_string(home.path().join(ADDRESSES)).unwrap();
        ends();
        assert_eq!(std::fs::read_to_string(home.path().join(ADDRESSES)).unwrap(), text);
        let (client, _) = parse_addresses(&text).unwrap()[0];
        let _taken = TcpListener::bind(client).unwrap();
        assert!(error(home.path()).contains("does another run use it?"), "{}", error(home.path()));
        std::fs::write(home.path().join(ADDRESSES), "nonsense").unwrap();
        assert!(error(home.path()).contains("holds no addresses"));
    }

    #[test]
    fn free_addresses_differ_and_can_be_bound() {
        let (one, other) = (free_address().unwrap(), free_address().unwrap());
        assert_ne!(one, other);
        TcpListener::bind(one).unwrap();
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
