//! Injects the scheduled faults into the test cluster, and concurrently compacts the cluster's old revisions.
//!
//! A fault counts only if its effect was observed: a running process got the signal, a link obstructed
//! traffic, or the server confirmed the request. Faults come in groups of one to three, and the next group
//! begins when all servers respond again.
//!
//! Each fault acts on one [`Layer`]: processes, the network, or the membership. A layer has one fault at a
//! time, and healing it does not affect the other layers. Process and network faults end after a set time, so
//! a membership change that they block can wait until they are healed.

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
use crate::run::{LONG_TIMEOUT, REQUEST_TIMEOUT, Run};
use crate::schedule::{Fault, Layer, ScheduledFault, groups};
use crate::{progress, workloads};

/// The time in which a healed cluster must serve again.
const RECOVERY: Duration = Duration::from_secs(40);
/// How many writes a partitioned or paused member should miss before the fault is healed.
const MISSED_WRITES: u64 = 50;
/// How long [`Fault::Link`] waits for both ends of the cut link to serve again, under a leader that reaches
/// both.
const CUT_LINK_RECOVERY: Duration = Duration::from_secs(6);
/// Roughly how long a membership change needs in addition to the scheduled length of its fault.
const MEMBERSHIP_CHANGE_TIME: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);

pub(crate) struct Nemesis<'a> {
    run: &'a Rc<Run>,
    cluster: &'a Cluster,
    /// False while the current group of faults needs the cluster's old revisions to stay uncompacted.
    may_compact: Cell<bool>,
    /// One lock for each [`Layer`], which the active fault of that layer holds.
    layers: [Mutex<()>; 3],
    /// When the last fault was healed.
    healed: Cell<Instant>,
}

impl<'a> Nemesis<'a> {
    /// Injects faults until the run stops, and leaves the cluster healed.
    ///
    /// # Errors
    /// Fails if the cluster does not recover.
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
        // With planted serializable reads, a partition comes first: the member that it cuts off is sure to
        // serve stale data.
        let first = run.options.plants("serializable").then_some(Fault::Partition);
        for mut group in groups(&run.options.faults, run.options.seed, first) {
            for scheduled in &mut group {
                (scheduled.delay, scheduled.length) =
                    (self.scale_for_distance(scheduled.delay), self.scale_for_distance(scheduled.length));
            }
            // The first fault's delay is the healthy time before the group. Halfway through it, the clients
            // and the compaction prepare for the group.
            let healthy_time = std::mem::take(&mut group[0].delay);
            run.sleep_unless_stopped(healthy_time / 2).await;
            // Compaction pauses for the three faults below. With `Snapshot`, the watches on the lagging
            // member continue after the snapshot only if the revisions that they have missed still exist.
            // With `Bitflip` and `Truncate`, the hash of the damaged member is comparable only if all members
            // have the same compacted revision.
            let needs_history = |scheduled: &ScheduledFault| {
                matches!(scheduled.fault, Fault::Snapshot | Fault::Bitflip | Fault::Truncate)
            };
            self.may_compact.set(!group.iter().any(needs_history));
            run.hints.fault_group.update(|number| number + 1);
            run.sleep_unless_stopped(healthy_time / 2).await;
            let leader = self.recover().await?;
            if run.is_stopped() {
                break;
            }
            // On a busy machine, the start of a later fault and the healing of the first fault can become due
            // at the same time. The two faults overlap only if the later one starts before that healing, so
            // the futures are polled in reverse order.
            let injections = group.iter().enumerate().rev();
            let injections = injections.map(|(at, scheduled)| {
                self.run_fault(*scheduled, (at == 0).then_some(leader), group.len() == 1)
            });
            let injected =
                Vec::from_iter(try_join_all(injections).await?.into_iter().rev().flatten()).join(", ");
            self.recover().await.with_context(|| format!("after {injected}"))?;
        }
        self.may_compact.set(true);
        Ok(())
    }

    /// Injects, heals and records a fault, and returns its description. Returns `None` if too little of the
    /// run is left. `leader` is set only for the first fault of a group, and `is_alone` is true if the group
    /// has no other fault.
    async fn run_fault(
        &self,
        scheduled: ScheduledFault,
        mut leader: Option<usize>,
        is_alone: bool,
    ) -> Result<Option<String>> {
        let Self { run, cluster, .. } = self;
        let fault = scheduled.fault;
        let name = scheduled.fault.name();
        // Only `Compact` and `Overlap` have no layer, and the schedule never contains them.
        let layer = fault.layer().expect("it has a turn");
        if leader.is_none() {
            run.sleep_unless_stopped(scheduled.delay).await;
        }
        let _layer_lock = self.layers[layer as usize].lock().await;
        if leader.is_none() {
            // If a fault has only just been healed, the recovery gets a little time to make progress before
            // the next fault hits it.
            sleep((scheduled.length / 5).saturating_sub(self.healed.get().elapsed())).await;
            if matches!(fault, Fault::KillLeader | Fault::PauseLeader | Fault::PartitionLeader) {
                leader = cluster.claimed_leader(run).await;
            }
        }
        // The run must not end with the fault, because the clients need time to observe its effects.
        let margin = if matches!(fault, Fault::Resize | Fault::Bitflip | Fault::Truncate) {
            MEMBERSHIP_CHANGE_TIME
        } else {
            REQUEST_TIMEOUT / 2
        };
        let begun = run.recorder.now();
        if run.is_stopped() || begun + scheduled.length + margin > run.options.length {
            return Ok(None);
        }
        let mut random = Random::new(scheduled.seed);
        let mut target = String::new();
        let result = async {
            let targets = self.targets(fault, leader, is_alone, &mut random)?;
            target = Vec::from_iter(targets.iter().map(|&index| cluster.name(index))).join(" ");
            target += if targets == leader.as_slice() { " (leader)" } else { "" };
            self.print(&format!("{name} {target}"));
            self.inject(scheduled, leader, &targets, random).await
        }
        .await;
        match layer {
            Layer::Processes => {
                run.hints.are_clients_paused.set(false);
                cluster.resume_all()?;
            }
            Layer::Network => cluster.links.heal(),
            // The membership change has left a member missing, which cannot be healed. The fault has had an
            // effect and is recorded as such, and the error of the change ends the run.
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

    /// Whether a process or network fault is active. Such a fault can delay a membership change.
    fn is_disturbed(&self) -> bool {
        [Layer::Processes, Layer::Network]
            .iter()
            .any(|layer| self.layers[*layer as usize].try_lock().is_err())
    }

    fn print(&self, text: &str) {
        progress(&format!("{:5.1} s  {text}", self.run.recorder.now().as_secs_f64()));
    }

    /// Scales a duration for the simulated distance between members (`--round-trip`). The heartbeat interval
    /// and the election timeout grow by the ratio of the longest round trip to [`HEARTBEAT`], and the
    /// duration grows by the same ratio.
    fn scale_for_distance(&self, time: Duration) -> Duration {
        time.mul_f64(self.run.options.distance.longest().div_duration_f64(HEARTBEAT).max(1.0))
    }

    /// Writes a fault to the journal. An error in `result` is the reason why the fault had no effect.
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

    /// Waits until all servers respond, and returns the leader. A server that has exited is restarted, at
    /// most twice.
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
                self.cluster.resume_all()?;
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

    /// Injects a fault, and returns when it is time to heal it. An error is the reason why the fault had no
    /// effect.
    async fn inject(
        &self,
        scheduled: ScheduledFault,
        leader: Option<usize>,
        targets: &[usize],
        mut random: Random,
    ) -> Result<()> {
        let Self { run, cluster, .. } = self;
        let links = &cluster.links;
        let target = targets[0];
        let leader = leader.context("no member was the leader");
        let others: Vec<usize> = (0..cluster.size()).filter(|other| !targets.contains(other)).collect();
        let cut = |pairs: Vec<_>| {
            pairs.into_iter().for_each(|(one, other)| links.set_both(one, other, Link::Stalled))
        };
        // The proxies between the members count how often they block or delay traffic. An increase shows that
        // a network fault had an effect.
        let obstructions = links.obstructions();
        match scheduled.fault {
            Fault::Kill | Fault::KillLeader | Fault::KillAll => {
                cluster.kill(run, targets)?;
                sleep(scheduled.length / 3).await;
                return Ok(());
            }
            Fault::KillDefrag => {
                // The first defragmentation shows how long the second will take, so that the member can be
                // killed after 20% to 90% of the second.
                let begun = Instant::now();
                self.call(target, DefragmentRequest {}).await?;
                let delay = begun.elapsed() * (20 + random.below(70)) / 100;
                sleep(scheduled.length / 10).await;
                let _ = timeout(delay, self.call(target, DefragmentRequest {})).await;
                return cluster.kill(run, targets);
            }
            Fault::KillCompact => {
                // The clients pause, so that the last write is a deletion that is compacted away. The
                // restarted member must then recover its revision although no key has that revision.
                run.hints.are_clients_paused.set(true);
                let written = revision(self.call(target, put(&run.key("last"), "")).await?.header);
                self.compact(target, written, true).await?;
                sleep(POLL).await;
                let last = revision(self.call(target, delete(&run.key("last"))).await?.header);
                workloads::record_revision(run).await;
                // The kill should interrupt the second compaction. Without `physical`, the member responds
                // before it removes anything. The first compaction has left little to remove, so the kill
                // must follow soon.
                self.compact(target, last, false).await?;
                sleep(Duration::from_millis(random.below(100))).await;
                return cluster.kill(run, targets);
            }
            Fault::Pause | Fault::PauseLeader | Fault::PauseAll => {
                cluster.signal(targets, Signal::STOP)?;
                self.hold(scheduled).await;
                return Ok(());
            }
            Fault::Snapshot => return self.force_snapshot(target, leader?).await,
            Fault::Compact | Fault::Overlap => unreachable!("it has no turn"),
            Fault::Defrag => return self.call(target, DefragmentRequest {}).await.map(drop),
            Fault::Transfer => {
                return self
                    .call(leader?, MoveLeaderRequest { target_id: cluster.id(target) })
                    .await
                    .map(drop);
            }
            Fault::Replace => return self.replace(targets).await,
            Fault::Resize => return self.resize(scheduled, targets).await,
            Fault::Bitflip | Fault::Truncate => return self.damage(scheduled, targets, random).await,
            Fault::Partition | Fault::PartitionLeader | Fault::Split => {
                cut(targets::between(targets, &others))
            }
            Fault::Ring => cut(targets::across_ring(targets)),
            Fault::Bridge => {
                let (left, right) = others.split_at(others.len() / 2);
                cut(targets::between(left, right));
            }
            // The link stays cut until all servers respond again, or until the time is up.
            Fault::Link => {
                links.set_both(target, targets[1], Link::Stalled);
                let left = run
                    .options
                    .length
                    .saturating_sub(run.recorder.now() + scheduled.length + REQUEST_TIMEOUT / 2);
                // A timeout is ignored: etcd's servers do not recover while the link is cut, and that is no
                // violation.
                let _ = timeout(self.scale_for_distance(CUT_LINK_RECOVERY).min(left), async {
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
        self.hold(scheduled).await;
        ensure!(links.obstructions() > obstructions, "no peer traffic used the affected connections");
        Ok(())
    }

    /// Keeps a fault active for its length. If the fault isolates a member, also waits until that member has
    /// missed [`MISSED_WRITES`] writes and so has stale data, which takes longer on a busy machine.
    async fn hold(&self, scheduled: ScheduledFault) {
        let writes = &self.run.hints.writes;
        let goal = writes.get() + MISSED_WRITES;
        sleep(scheduled.length).await;
        let isolates_member = matches!(
            scheduled.fault,
            Fault::Partition | Fault::PartitionLeader | Fault::PauseLeader | Fault::Split
        );
        if isolates_member && self.cluster.members >= 3 {
            let deadline = (self.run.recorder.now() + 2 * self.run.request_timeout())
                .min(self.run.options.length - REQUEST_TIMEOUT / 2);
            // While a second fault is active, the other members may have no quorum, so waiting for writes is
            // pointless.
            let is_alone = || self.layers.iter().filter(|layer| layer.try_lock().is_err()).count() == 1;
            while writes.get() < goal && is_alone() && self.run.recorder.now() < deadline {
                sleep(POLL).await;
            }
        }
    }

    /// Sends a request to the server `index`, with twice the clients' timeout.
    async fn call<Q: UnaryRequest>(&self, index: usize, request: Q) -> Result<Q::Response> {
        let result = async {
            self.run.connect(index).await?.call_within(request, 2 * self.run.request_timeout()).await
        }
        .await;
        result.map_err(|error| anyhow!("{error}"))
    }

    /// Cuts off a follower, and grows the Raft log until the leader has dropped the entries that the follower
    /// needs.
    async fn force_snapshot(&self, follower: usize, leader: usize) -> Result<()> {
        self.cluster.links.set_around(follower, self.cluster.size(), Link::Refused);
        let applied =
            async || self.call(leader, StatusRequest {}).await.map(|status| status.raft_applied_index);
        // A leader may keep entries for a follower until that follower has been unreachable for a while.
        sleep(self.scale_for_distance(REQUEST_TIMEOUT * 3 / 4)).await;
        let goal = applied().await?.saturating_add(self.cluster.entries_until_compaction(leader));
        let deadline = Instant::now() + LONG_TIMEOUT;
        let no_op_write = delete(&self.run.key("nothing"));
        while applied().await? < goal {
            ensure!(
                Instant::now() < deadline && !self.run.is_stopped(),
                "the leader's Raft log grew too slowly to force a snapshot transfer"
            );
            join_all((0..100).map(|_| self.call(leader, no_op_write.clone()))).await;
        }
        Ok(())
    }

    /// Compacts about once a second until the run stops: at the revision of a deletion, or shortly before the
    /// current revision.
    async fn keep_compacting(&self) -> Result<()> {
        let Self { run, cluster, .. } = self;
        let mut random = Random::new(run.options.seed).fork();
        loop {
            run.sleep_unless_stopped(Duration::from_millis(500 + random.below(1_000))).await;
            if run.is_stopped() {
                return Ok(());
            }
            let index = random.below(cluster.members);
            let distance = random.below(100);
            let at_deletion = random.one_in(2) && run.hints.deleted.get() > run.hints.compacted.get();
            if !run.options.faults.contains(&Fault::Compact) {
                continue;
            }
            let Ok(status) = self.call(index, StatusRequest {}).await else { continue };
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
        self.call(index, CompactionRequest { revision, physical }).await?;
        self.run.hints.compacted.update(|known| known.max(revision));
        Ok(())
    }
}
