//! Rows for replicas: what they cost the leader, how far they lag, and how many watchers one serves.

use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testkit::{Start, member_flags};

use super::subject::{Settings, Subject};
use super::{kv, watch};
use crate::client::run_calls;
use crate::interrupt;
use crate::metric::{Metric, Sample};
use crate::process::{First, Program, ask, free_address};
use crate::procfs::Probe;

/// Puts per second that seven servers on two cores sustain. A saturated leader makes larger batches, and so seems cheaper.
pub(super) const LIGHT_RATE: f64 = 1_000.0;
/// If the leader's own events take longer, in seconds at p99, the machine is saturated and the lag has no meaning.
const SATURATED: f64 = 0.1;
/// The limit for a replica to become current.
const START_LIMIT: Duration = Duration::from_secs(120);

/// Replicas below the leader. They are ended and removed when this is dropped.
struct Tree {
    program: Program,
    home: tempfile::TempDir,
    leader: SocketAddr,
    replicas: Vec<Replica>,
}

struct Replica {
    client: SocketAddr,
    peer: SocketAddr,
    data: PathBuf,
    child: Child,
}

impl Tree {
    /// Starts a replica of the replica `source`, or of the leader, and waits until it is current.
    fn add(&mut self, source: Option<usize>) -> Result<&Replica> {
        let (client, peer, name) = (free_address()?, free_address()?, format!("r{}", self.replicas.len()));
        let (data, source) =
            (self.home.path().join(&name), source.map_or(self.leader, |at| self.replicas[at].peer));
        let (client_url, peer_url) = (format!("http://{client}"), format!("http://{peer}"));
        let mut arguments = member_flags(&name, &data, &client_url, &peer_url, &format!("{name}={peer_url}"));
        arguments.extend(self.program.flags.iter().cloned().chain([format!("--replica-of=http://{source}")]));
        let log = Stdio::from(File::create(data.with_extension("log"))?);
        let child = Start { program: self.program.binary.clone(), arguments, environment: Vec::new(), log }
            .spawn()?;
        interrupt::remember(child.id(), None);
        self.replicas.push(Replica { client, peer, data, child });
        let (replica, begun) = (self.replicas.last_mut().context("it was added")?, Instant::now());
        while run_calls(ask(client, First::Read)).is_err() {
            let is_starting = replica.child.try_wait()?.is_none() && begun.elapsed() < START_LIMIT;
            ensure!(
                is_starting,
                "a replica does not start: {}",
                std::fs::read_to_string(replica.data.with_extension("log"))?
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(replica)
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        for Replica { child, .. } in &mut self.replicas {
            interrupt::forget(child.id());
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Runs a row on members that have a secret. Its clients use the leader alone, and its probe measures the leader alone.
fn with_tree(
    subject: &mut Subject<'_>,
    row: impl FnOnce(&mut Subject<'_>, &mut Tree) -> Result<Sample>,
) -> Result<Sample> {
    let server = subject.own_server()?;
    let home = tempfile::TempDir::with_prefix_in("replicas-", server.home())?;
    let secret = home.path().join("secret");
    std::fs::write(&secret, "the-secret-of-the-benchmark")?;
    let flags = [server.program().flags.clone(), vec![format!("--cluster-secret-file={}", secret.display())]]
        .concat();
    let before = server.start_with(flags)?;
    let leader = server.leader()?;
    let mut tree = Tree {
        program: server.program().clone(),
        home,
        leader: server.peer_address(leader),
        replicas: Vec::new(),
    };
    (subject.addresses, subject.probe) = (vec![server.address(leader)], server.member_probe(leader));
    let sample = row(subject, &mut tree);
    drop(tree);
    let server = subject.own_server()?;
    server.start_with(before)?;
    (subject.addresses, subject.probe) = (server.addresses()?, server.probe());
    sample
}

/// The leader's CPU time per put with six replicas in three levels, over that with one.
pub(super) fn tree(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    with_tree(subject, |subject, tree| {
        tree.add(None)?;
        let one = kv::put_at(subject, settings, LIGHT_RATE)?;
        for source in [0, 0, 1, 1, 2] {
            tree.add(Some(source))?;
        }
        let mut six = kv::put_at(subject, settings, LIGHT_RATE)?;
        let ratio = one.get(Metric::PerCpu).zip(six.get(Metric::PerCpu)).map(|(one, six)| one / six);
        six.set(Metric::LeaderCost, ratio);
        Ok(six)
    })
}

/// The time from a put to its event three levels down, less that at the leader, for each level.
pub(super) fn lag(subject: &mut Subject<'_>, settings: &Settings, rate: f64) -> Result<Sample> {
    with_tree(subject, |subject, tree| {
        tree.add(None)?;
        tree.add(Some(0))?;
        let (leader, lowest) = (subject.address(), tree.add(Some(1))?.client);
        let above = watch::all_keys_at(subject, settings, leader, rate)?;
        let mut below = watch::all_keys_at(subject, settings, lowest, rate)?;
        if above.get(Metric::P99).is_none_or(|p99| p99 > SATURATED) {
            return Ok(below);
        }
        for (latency, lag) in [(Metric::P50, Metric::LagP50), (Metric::P99, Metric::LagP99)] {
            let added =
                below.get(latency).zip(above.get(latency)).map(|(below, above)| (below - above).max(0.0));
            below.set(lag, added.map(|added| added / 3.0));
        }
        Ok(below)
    })
}

/// The events, the CPU time and the memory of one replica with many watchers.
pub(super) fn watchers(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    with_tree(subject, |subject, tree| {
        let Replica { client, data, child, .. } = tree.add(None)?;
        subject.probe = Probe { pids: vec![child.id()], data_dirs: vec![data.clone()] };
        watch::crowd_at(subject, settings, *client)
    })
}
