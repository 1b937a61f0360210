//! Injects the faults of the schedule, and compacts beside them.
//!
//! A fault counts only if its effect was seen: a running process got the signal, a link obstructed traffic, or the server
//! confirmed the request. The next group of faults begins when all servers answer again.
//!
//! Within a group, each [`Layer`] has one fault at a time, and healing it leaves the other layers as they are. Faults of processes and
//! of the network end by the clock, so a change of members can wait for them.

mod damage;
mod membership;
mod targets;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use api::UnaryRequest;
use api::etcdserverpb::{CompactionRequest, DefragmentRequest, MoveLeaderRequest, StatusRequest};
use futures_util::future::{join_all, try_join_all};
use history_checker::edn::string;
use process_harness::{Link, Random, Signal};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, HEARTBEAT};
use crate::requests::{delete, put, revision};
use crate::run::{LIMIT, LONG_LIMIT, Run};
use crate::schedule::{Fault, Layer, Turn, groups};
use crate::{progress, workloads};

/// The time in which a healed cluster must serve again.
const RECOVERY: Duration = Duration::from_secs(40);
/// The writes that a member should miss while it is left out.
const MISSED_WRITES: u64 = 50;
/// The time that a cluster gets to serve at both ends of a cut link.
const DETOUR: Duration = Duration::from_secs(6);
/// About the time that a change of members needs besides its length.
const CHANGE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);

pub(crate) struct Nemesis<'a> {
    run: &'a Rc<Run>,
    cluster: &'a Cluster,
    may_compact: Cell<bool>,
    /// The fault that is in force holds the lock of its layer.
    layers: [Mutex<()>; 3],
    /// When the last fault ended.
    healed: Cell<Instant>,
}

impl<'a> Nemesis<'a> {
    /// Injects faults until the run stops, and leaves the cluster healed.
    ///
    /// # Errors
    /// The cluster does not recover.
    pub(crate) async fn run(run: &'a Rc<Run>, cluster: &'a Cluster) -> Result<()> {
        let nemesis = Self {
            run,
            cluster,
            may_compact: true.into(),
            layers: Default::default(),
            healed: Instant::now().into(),
        };
        tokio::try_join!(nemesis.follow_schedule(), nemesis.keep_compacting())?;
        nemesis.recover().await.map(drop)
    }

    async fn follow_schedule(&self) -> Result<()> {
        let run = self.run;
        // A member that is cut off is sure to have stale data.
        let first = run.options.plants("serializable").then_some(Fault::Partition);
        for mut group in groups(&run.options.faults, run.options.seed, first) {
            for turn in &mut group {
                (turn.delay, turn.length) = (self.stretch(turn.delay), self.stretch(turn.length));
            }
            let calm = std::mem::take(&mut group[0].delay);
            run.rest(calm / 2).await;
            // Watches on a lagging member survive its snapshot only if their history is kept, and hashes need one compacted revision.
            let needs_history =
                |turn: &Turn| matches!(turn.fault, Fault::Snapshot | Fault::Bitflip | Fault::Truncate);
            self.may_compact.set(!group.iter().any(needs_history));
            run.hints.turn.update(|number| number + 1);
            run.rest(calm / 2).await;
            let leader = self.recover().await?;
            if run.is_stopped() {
                break;
            }
            // In this order, a busy machine still begins a fault that is due before it heals the first.
            let turns = group.iter().enumerate().rev();
            let turns =
                turns.map(|(at, turn)| self.take_turn(*turn, (at == 0).then_some(leader), group.len() == 1));
            let injected = Vec::from_iter(try_join_all(turns).await?.into_iter().rev().flatten()).join(", ");
            self.recover().await.with_context(|| format!("after {injected}"))?;
        }
        self.may_compact.set(true);
        Ok(())
    }

    /// Injects, heals and records a fault if there is time for it, and returns its description. Only the first of a group has a `leader`.
    async fn take_turn(
        &self,
        turn: Turn,
        mut leader: Option<usize>,
        is_alone: bool,
    ) -> Result<Option<String>> {
        let Self { run, cluster, .. } = self;
        let (fault, name) = (turn.fault, turn.fault.name());
        let layer = fault.layer().expect("it has a turn");
        if leader.is_none() {
            run.rest(turn.delay).await;
        }
        let _in_force = self.layers[layer as usize].lock().await;
        if leader.is_none() {
            // A recovery that has only just begun gets some way.
            sleep((turn.length / 5).saturating_sub(self.healed.get().elapsed())).await;
            if matches!(fault, Fault::KillLeader | Fault::PauseLeader | Fault::PartitionLeader) {
                leader = cluster.claimant(run).await;
            }
        }
        // The clients need time to see what the last fault has done.
        let margin = if matches!(fault, Fault::Resize | Fault::Bitflip | Fault::Truncate) {
            CHANGE
        } else {
            LIMIT / 2
        };
        let begun = run.recorder.now();
        if run.is_stopped() || begun + turn.length + margin > run.options.length {
            return Ok(None);
        }
        let mut random = Random::new(turn.seed);
        let mut target = String::new();
        let result = async {
            let targets = self.targets(fault, leader, is_alone, &mut random)?;
            target = Vec::from_iter(targets.iter().map(|&index| cluster.name(index))).join(" ");
            target += if targets == leader.as_slice() { " (leader)" } else { "" };
            self.print(&format!("{name} {target}"));
            self.inject(turn, leader, &targets, random).await
        }
        .await;
        match layer {
            Layer::Processes => {
                run.hints.is_held.set(false);
                cluster.revive()?;
            }
            Layer::Network => cluster.links.heal(),
            Layer::Members if cluster.regular().len() < cluster.members => {
                self.record(fault, &target, begun, Ok(()));
                return result.map(|()| None).with_context(|| format!("during {name} {target}"));
            }
            Layer::Members => {}
        }
        self.healed.set(Instant::now());
        if let Err(error) = &result {
            self.print(&format!("  the fault {name} had no effect: {error:#}"));
        }
        self.record(fault, &target, begun, result);
        Ok(Some(format!("{name} {target}")))
    }

    /// Whether a fault is in force that can hold up a change of members.
    fn is_disturbed(&self) -> bool {
        [Layer::Processes, Layer::Network]
            .iter()
            .any(|layer| self.layers[*layer as usize].try_lock().is_err())
    }

    fn print(&self, text: &str) {
        progress(&format!("{:5.1} s  {text}", self.run.recorder.now().as_secs_f64()));
    }

    /// Lengthens a time as much as the distance has lengthened the election timeout.
    fn stretch(&self, time: Duration) -> Duration {
        time.mul_f64(self.run.options.distance.longest().div_duration_f64(HEARTBEAT).max(1.0))
    }

    fn record(&self, fault: Fault, target: &str, begun: Duration, result: Result<()>) {
        let error = result
            .err()
            .map(|error| format!(", :error {}", string(&format!("{error:#}"))))
            .unwrap_or_default();
        let [name, target] = [fault.name(), target].map(string);
        self.run.recorder.journal(
            "fault",
            &format!("{{:name {name}, :target {target}, :begun {}{error}}}", begun.as_nanos()),
        );
    }

    /// Waits until all servers answer, and returns the leader. A server that has exited is started again, twice at most.
    async fn recover(&self) -> Result<usize> {
        let deadline = Instant::now() + RECOVERY;
        let mut restarts = 0;
        loop {
            if self.cluster.has_stopped_server() {
                restarts += 1;
                ensure!(
                    restarts <= 2,
                    "a server of the test cluster keeps exiting after each restart; see the server logs in \
                     the --out directory"
                );
                self.cluster.revive()?;
            }
            if !self.run.probe().await.contains(&false)
                && let Some(leader) = self.cluster.leader(self.run).await
            {
                return Ok(leader);
            }
            ensure!(
                Instant::now() < deadline,
                "the test cluster did not recover within {RECOVERY:?}: a member does not respond, or there \
                 is no leader"
            );
            self.cluster.record_exits(self.run);
            sleep(POLL).await;
        }
    }

    /// Returns when the fault is to be healed, or with the reason why it had no effect.
    async fn inject(
        &self,
        turn: Turn,
        leader: Option<usize>,
        targets: &[usize],
        mut random: Random,
    ) -> Result<()> {
        let Self { run, cluster, .. } = self;
        let links = &cluster.links;
        let (target, leader) = (targets[0], leader.context("no member was the leader"));
        let others: Vec<usize> = (0..cluster.size()).filter(|other| !targets.contains(other)).collect();
        let cut = |pairs: Vec<_>| {
            pairs.into_iter().for_each(|(one, other)| links.set_both(one, other, Link::Stalled))
        };
        let obstructions = links.obstructions();
        match turn.fault {
            Fault::Kill | Fault::KillLeader | Fault::KillAll => {
                cluster.kill(run, targets)?;
                sleep(turn.length / 3).await;
                return Ok(());
            }
            Fault::KillDefrag => {
                // The first defragmentation shows how long the second will take.
                let begun = Instant::now();
                self.ask(target, DefragmentRequest {}).await?;
                let delay = begun.elapsed() * (20 + random.below(70)) / 100;
                sleep(turn.length / 10).await;
                let _ = timeout(delay, self.ask(target, DefragmentRequest {})).await;
                return cluster.kill(run, targets);
            }
            Fault::KillCompact => {
                // Without later writes, the member must recover its revision although no key has it.
                run.hints.is_held.set(true);
                let written = revision(self.ask(target, put(&run.key("last"), "")).await?.header);
                self.compact(target, written, true).await?;
                sleep(POLL).await;
                let last = revision(self.ask(target, delete(&run.key("last"))).await?.header);
                workloads::record_revision(run).await;
                // The response comes before the work, which is short since little is left.
                self.compact(target, last, false).await?;
                sleep(Duration::from_millis(random.below(100))).await;
                return cluster.kill(run, targets);
            }
            Fault::Pause | Fault::PauseLeader | Fault::PauseAll => {
                cluster.signal(targets, Signal::STOP)?;
                self.hold(turn).await;
                return Ok(());
            }
            Fault::Snapshot => return self.leave_behind(target, leader?).await,
            Fault::Compact | Fault::Overlap => unreachable!("it has no turn"),
            Fault::Defrag => return self.ask(target, DefragmentRequest {}).await.map(drop),
            Fault::Transfer => {
                return self
                    .ask(leader?, MoveLeaderRequest { target_id: cluster.id(target) })
                    .await
                    .map(drop);
            }
            Fault::Replace => return self.replace(targets).await,
            Fault::Resize => return self.resize(turn, targets).await,
            Fault::Bitflip | Fault::Truncate => return self.damage(turn, targets, random).await,
            Fault::Partition | Fault::PartitionLeader | Fault::Split => {
                cut(targets::between(targets, &others))
            }
            Fault::Ring => cut(targets::across_ring(targets)),
            Fault::Bridge => {
                let (left, right) = others.split_at(others.len() / 2);
                cut(targets::between(left, right));
            }
            Fault::Link => {
                links.set_both(target, targets[1], Link::Stalled);
                let left = run.options.length.saturating_sub(run.recorder.now() + turn.length + LIMIT / 2);
                // etcd does not recover while the link is cut, and that is no violation.
                let _ = timeout(self.stretch(DETOUR).min(left), async {
                    while run.probe().await.contains(&false) {
                        sleep(POLL).await;
                    }
                })
                .await;
            }
            Fault::OneWay if random.one_in(2) => {
                others.iter().for_each(|&other| links.set(target, other, Link::Stalled))
            }
            Fault::OneWay => others.iter().for_each(|&other| links.set(other, target, Link::Stalled)),
            Fault::Slow => {
                let delay = Duration::from_millis(20 + random.below(130));
                links.set_around(target, cluster.size(), Link::Slow(delay));
            }
        }
        self.hold(turn).await;
        ensure!(links.obstructions() > obstructions, "no peer traffic used the affected connections");
        Ok(())
    }

    /// Lets a fault last. A member that is left out has stale data only once the others have written without it, which
    /// takes longer on a busy machine.
    async fn hold(&self, turn: Turn) {
        let writes = &self.run.hints.writes;
        let goal = writes.get() + MISSED_WRITES;
        sleep(turn.length).await;
        let leaves_one_out = matches!(
            turn.fault,
            Fault::Partition | Fault::PartitionLeader | Fault::PauseLeader | Fault::Split
        );
        if leaves_one_out && self.cluster.members >= 3 {
            let deadline =
                (self.run.recorder.now() + 2 * self.run.limit()).min(self.run.options.length - LIMIT / 2);
            // Beside another fault, the others may have no quorum.
            let is_alone = || self.layers.iter().filter(|layer| layer.try_lock().is_err()).count() == 1;
            while writes.get() < goal && is_alone() && self.run.recorder.now() < deadline {
                sleep(POLL).await;
            }
        }
    }

    async fn ask<Q: UnaryRequest>(&self, index: usize, request: Q) -> Result<Q::Response> {
        let result =
            async { self.run.connect(index).await?.ask_within(request, 2 * self.run.limit()).await }.await;
        result.map_err(|error| anyhow!("{error}"))
    }

    /// Cuts off a follower, and fills the log until the leader has dropped the entries that the follower needs.
    async fn leave_behind(&self, follower: usize, leader: usize) -> Result<()> {
        self.cluster.links.set_around(follower, self.cluster.size(), Link::Refused);
        let applied =
            async || self.ask(leader, StatusRequest {}).await.map(|status| status.raft_applied_index);
        // A leader may keep entries for a follower until it has been silent for a while.
        sleep(self.stretch(LIMIT * 3 / 4)).await;
        let goal = applied().await?.saturating_add(self.cluster.log_length(leader));
        let deadline = Instant::now() + LONG_LIMIT;
        let nothing = delete(&self.run.key("nothing"));
        while applied().await? < goal {
            ensure!(
                Instant::now() < deadline && !self.run.is_stopped(),
                "the leader's Raft log grew too slowly to force a snapshot transfer"
            );
            join_all((0..100).map(|_| self.ask(leader, nothing.clone()))).await;
        }
        Ok(())
    }

    /// Compacts about once a second: at a deletion, or shortly before the current revision.
    async fn keep_compacting(&self) -> Result<()> {
        let Self { run, cluster, .. } = self;
        let mut random = Random::new(run.options.seed).fork();
        loop {
            run.rest(Duration::from_millis(500 + random.below(1_000))).await;
            if run.is_stopped() {
                return Ok(());
            }
            let index = random.below(cluster.members);
            let distance = random.below(100);
            let at_deletion = random.one_in(2) && run.hints.deleted.get() > run.hints.compacted.get();
            if !run.options.faults.contains(&Fault::Compact) {
                continue;
            }
            let Ok(status) = self.ask(index, StatusRequest {}).await else { continue };
            let at = if at_deletion { run.hints.deleted.get() } else { revision(status.header) - distance };
            if self.may_compact.get() && at > run.hints.compacted.get() {
                let begun = run.recorder.now();
                self.record(
                    Fault::Compact,
                    &format!("revision {at}"),
                    begun,
                    self.compact(index, at, true).await,
                );
            }
        }
    }

    async fn compact(&self, index: usize, revision: i64, physical: bool) -> Result<()> {
        self.ask(index, CompactionRequest { revision, physical }).await?;
        self.run.hints.compacted.update(|known| known.max(revision));
        Ok(())
    }
}
