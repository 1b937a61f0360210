//! Rows for replicas: what they cost the leader, how far they lag, and how many watchers one serves.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testkit::Links;

use super::subject::{Settings, Subject, revision};
use super::updates::{POD, wait_for};
use super::{kv, watch};
use crate::keys::{key, put_all, value};
use crate::metric::{Metric, Sample};
use crate::process::{First, Member, Program};

/// Puts per second that seven servers on two cores sustain. A saturated leader makes larger batches, and so
/// seems cheaper.
pub(super) const LIGHT_RATE: f64 = 1_000.0;
/// If the leader's own events take longer, in seconds at p99, the machine is saturated and the lag has no
/// meaning.
const SATURATED: f64 = 0.1;

/// Replicas below the leader. They are ended and removed when this is dropped.
struct Tree {
    program: Program,
    /// The leader's peer URL.
    leader: String,
    replicas: Vec<Member>,
    links: Option<Arc<Links>>,
    home: tempfile::TempDir,
}

impl Tree {
    /// Starts a replica of the replica `source`, or of the leader, and waits until it is current.
    fn add(&mut self, source: Option<usize>) -> Result<&Member> {
        let name = format!("r{}", self.replicas.len());
        let data = self.home.path().join(&name);
        let settings = testkit::Member {
            sources: source.map_or(self.leader.clone(), |at| self.replicas[at].settings.advertised()),
            log: Some(data.with_extension("log")),
            ..testkit::Member::new(&name, &data)?
        };
        let mut replica = Member::new(settings, self.links.clone())?;
        replica.spawn(&self.program, None)?;
        replica.await_answer(&self.program, First::Read).context("a replica does not start")?;
        self.replicas.push(replica);
        self.replicas.last().context("it was added")
    }
}

/// Runs a row on members that have a secret. Its clients use the leader alone, and its probe measures the
/// leader alone.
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
        leader: server.member(leader).settings.advertised(),
        replicas: Vec::new(),
        links: server.links.clone(),
    };
    (subject.addresses, subject.probe) = (vec![server.address(leader)], server.member(leader).probe());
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
        let leader = subject.address();
        let lowest = tree.add(Some(1))?.address();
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
        let replica = tree.add(None)?;
        subject.probe = replica.probe();
        watch::crowd_at(subject, settings, replica.address())
    })
}

/// The time from the start of a replica that has missed 40 MB until it has applied them. With etcd, a learner
/// takes its place.
pub(super) fn catch_up(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let measure = |leader, late, start: &mut dyn FnMut() -> Result<()>| {
        // Equal values would be compressed.
        let values = value(4_000 * POD);
        let missed =
            (0..).zip(values.chunks(POD)).map(|(at, one)| (key("missed/", at), values.slice_ref(one)));
        let last = put_all(leader, missed)?;
        let began = Instant::now();
        let mut sample = Sample::default();
        start()?;
        while !revision(late).is_ok_and(|applied| applied >= last) {
            ensure!(began.elapsed() < settings.job_limit(), "it does not catch up");
            std::thread::sleep(Duration::from_millis(20));
        }
        sample.set(Metric::WorkTime, began.elapsed().as_secs_f64());
        Ok(sample)
    };
    if subject.is_cairn {
        return with_tree(subject, |subject, tree| {
            let late = tree.add(None)?.address();
            tree.replicas[0].kill();
            measure(subject.address(), late, &mut || tree.replicas[0].spawn(&tree.program, None))
        });
    }
    let leader = subject.address();
    let server = subject.own_server()?;
    let late = server.add_learner()?;
    wait_for("the start of the learner", settings.job_limit(), || Ok(revision(late).is_ok()))?;
    server.kill_member(1);
    measure(leader, late, &mut || server.spawn(1))
}
