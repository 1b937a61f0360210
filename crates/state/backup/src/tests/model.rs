//! Seeded runs in which everything happens at once, and an oracle that checks the crate's three properties.
//!
//! Three writers with changing and paused leaders, a second cluster with the same id, a pruner and a restorer
//! share a bucket that is slow and loses requests and responses. Keys change, clocks jump, logs are dropped,
//! and stale leaders stop. In every other run, objects are damaged as well. The oracle knows the state of
//! each cluster after each entry, and the true time of that.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::key_range::KeyRange;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use testkit::seeds;
use time_index::RESOLUTION;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, Dice, EPOCH, Process, State, open_snapshot, scratch};
use super::{Bucket, Damage, keys, simulate};
use crate::planted::{Fault, PLANTED};
use crate::{
    Archive, Catalog, Error, Id, Keys, Plan, RestorePoint, Retention, Schedule, Surplus, Until, Wanted,
};

type Checked = Result<(), String>;

macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+));
        }
    };
}

/// The seconds in which faults happen.
const LENGTH: u64 = 900;
const YEAR: i64 = 365 * 86_400;
const RETENTION: Retention = Retention { newest: 4, all: 200, days: 0, weeks: 0 };

struct World {
    seed: u64,
    dice: Dice,
    bucket: Bucket,
    production: Arc<Cluster>,
    processes: RefCell<Vec<Process>>,
    /// The newest key; keys are numbered from 1, and 0 is none.
    key: Cell<u8>,
    other: RefCell<Option<(Arc<Cluster>, Option<Process>)>>,
    /// Production's last entry when the other cluster had decided on its timeline.
    rivalled_at: Cell<Option<u64>>,
    /// The highest entry that production has reported as restorable.
    reported: Cell<u64>,
    /// The damaged objects; none in runs without damage.
    damaged: Option<RefCell<Vec<String>>>,
    digests: RefCell<BTreeMap<String, State>>,
    /// How many requests were served, and how many were refused.
    outcomes: Cell<(u32, u32)>,
}

impl World {
    fn plan(&self) -> Plan {
        Plan {
            schedule: Schedule::Every(90),
            retention: Some(RETENTION),
            drills: Some(Schedule::Every(300)),
            ..super::plan()
        }
    }

    /// A client that has all keys and no troubles. Its requests never wait, so it sees the bucket at one
    /// instant.
    fn oracle(&self) -> Archive {
        self.bucket.archive(keys(1..=self.key.get()))
    }

    fn own_key(&self) -> Keys {
        keys((self.key.get() > 0).then_some(self.key.get()))
    }

    fn restart_all(&self) {
        *self.processes.borrow_mut() = (0..3).map(|id| self.start(id)).collect();
        self.production.elect(self.production.leader());
    }

    fn start(&self, id: usize) -> Process {
        let archive =
            self.bucket.troubled(self.own_key(), self.dice.next(), 60).compressed(self.dice.below(3) == 0);
        self.production.start(id, &archive, &self.plan())
    }

    /// Restarts the leader. It writes its last increment without a quorum, while its successor begins.
    async fn stop_leader(&self) {
        let cluster = &self.production;
        let leader = self.production.leader();
        cluster.write();
        cluster.pause(leader, true);
        cluster.elect((leader + 1) % 3);
        sleep(Duration::from_millis(self.dice.below(5_000))).await;
        self.processes.borrow()[leader].finish();
        sleep(Duration::from_secs(5 + self.dice.below(60))).await;
        cluster.pause(leader, false);
        self.processes.borrow_mut()[leader] = self.start(leader);
    }

    /// Restarts a follower. Its tail is written beside the leader's increments.
    async fn stop_follower(&self) {
        let follower = (self.production.leader() + 1) % 3;
        self.processes.borrow()[follower].finish();
        sleep(Duration::from_secs(self.dice.below(20))).await;
        self.processes.borrow_mut()[follower] = self.start(follower);
    }

    async fn cause_faults(&self) {
        let cluster = &self.production;
        let dice = &self.dice;
        let other_at = cluster.time() + 300 + dice.below(600) as i64;
        loop {
            sleep(Duration::from_secs(10 + dice.below(50))).await;
            let leader = cluster.leader();
            let member = dice.below(3) as usize;
            match dice.below(19) {
                16.. => self.stop_follower().await,
                0..3 => cluster.elect(member),
                3..6 => {
                    cluster.pause(leader, true);
                    cluster.elect((leader + 1) % 3);
                    sleep(Duration::from_secs(dice.below(60))).await;
                    cluster.pause(leader, false);
                    if dice.below(2) == 0 {
                        sleep(Duration::from_secs(2)).await;
                        cluster.elect(leader);
                    }
                }
                6 | 7 => {
                    self.key.set(self.key.get() + 1);
                    self.restart_all();
                }
                8 | 9 => {
                    cluster.set_clock(leader, *dice.pick(&[100 * YEAR, -YEAR, -EPOCH]).unwrap());
                    sleep(Duration::from_secs(5 + dice.below(30))).await;
                    cluster.set_clock(leader, 0);
                }
                10 => cluster.drop_log(),
                11 | 12 if self.seed % 4 < 2 => self.stop_leader().await,
                _ => self.damage().await,
            }
            if cluster.time() > other_at && self.other.borrow().is_none() {
                let other = match dice.below(3) {
                    0 => cluster.cloned(self.seed, 1),
                    _ => Cluster::new(self.seed, 1, self.bucket.began),
                };
                let process =
                    other.start(0, &self.bucket.troubled(self.own_key(), dice.next(), 60), &self.plan());
                *self.other.borrow_mut() = Some((other, Some(process)));
            }
        }
    }

    async fn damage(&self) {
        let Some(damaged) = &self.damaged else { return };
        let folder = *self.dice.pick(&["manifest", "manifest", "full", "log"]).unwrap();
        let names = self.bucket.names(folder).await;
        let name = if self.dice.below(3) > 0 && folder == "manifest" {
            names.last()
        } else {
            self.dice.pick(&names)
        };
        if let Some(name) = name.filter(|name| !damaged.borrow().contains(name)) {
            self.bucket.damage(name, *self.dice.pick(&Damage::ALL).unwrap()).await;
            damaged.borrow_mut().push(name.clone());
        }
    }

    async fn write(&self) {
        loop {
            self.production.write_for(5).await;
            (0..self.dice.below(3)).for_each(|_| self.production.administer());
            if let Some((other, Some(process))) = &*self.other.borrow() {
                other.write();
                if process.control.status().timeline.is_some() && self.rivalled_at.get().is_none() {
                    self.rivalled_at.set(Some(self.production.index()));
                }
            }
        }
    }

    async fn prune(&self) {
        let archive = self.bucket.troubled(Keys::default(), self.dice.next(), 8);
        loop {
            sleep(Duration::from_secs(self.dice.below(100))).await;
            let surplus = Surplus::of(&archive, None, RETENTION).await;
            if let Ok(surplus) = surplus {
                let _ = surplus.delete(&archive).await;
            }
        }
    }

    /// Property 1: every request is served exactly, or refused.
    async fn restore(&self) -> Checked {
        let archive = self.bucket.troubled(keys(1..=40), self.dice.next(), 30);
        loop {
            sleep(Duration::from_secs(self.dice.below(8))).await;
            let until = match self.dice.below(5) {
                0 => Until::Revision(self.production.last().revision - self.dice.below(100) as i64),
                1 | 2 => Until::Time(self.production.time() - self.dice.below(400) as i64),
                _ => Until::Newest,
            };
            // One reader is slow, and one sees every state of the bucket.
            let archive = if self.dice.below(4) == 0 { &archive } else { &self.oracle() };
            let (served, refused) = self.outcomes.get();
            let is_served = self.request(archive, until).await?;
            self.outcomes.set((served + u32::from(is_served), refused + u32::from(!is_served)));
        }
    }

    async fn request(&self, archive: &Archive, until: Until) -> Result<bool, String> {
        let reported = self.reported.get();
        let mut may_be_hidden = true;
        let (found, cluster) = if self.dice.below(if matches!(until, Until::Revision(_)) { 3 } else { 6 })
            == 0
        {
            let work = scratch();
            let file = work.path().join("saved");
            let Ok(found) = crate::save(archive, until.into(), work.path(), &file, &mut |_, _, _| {}).await
            else {
                ensure!(!file.exists(), "a failed save has left a file");
                return Ok(false);
            };
            let shared = open_snapshot(&file);
            let state = State::of(&shared);
            let digest = crate::state_digest(&shared).unwrap();
            let known = self.digests.borrow_mut().insert(digest, state.clone());
            ensure!(
                known.is_none_or(|known| known == state),
                "members with different states would accept each other"
            );
            let cluster = self.whose(&found, |truth| *truth == state)?;
            may_be_hidden = found.hidden_by.is_some();
            (found, cluster)
        } else {
            let range = KeyRange::prefix(&Bytes::from(*self.dice.pick(&["key", "key1", "key7"]).unwrap()));
            let Ok((found, pairs)) = crate::get(archive, until.into(), &range).await else {
                return Ok(false);
            };
            let cluster = self.whose(&found, |truth| has_pairs(truth, &range, &pairs))?;
            (found, cluster)
        };
        let index = found.moment.index;
        let revision = found.moment.revision;
        match until {
            Until::Revision(wanted) => {
                ensure!(revision == wanted, "{until:?} gave revision {revision}");
                // An earlier timeline ends where its backups do, and the other cluster may have the revision
                // too.
                let last = cluster.entries_of(wanted).1.min(reported);
                let is_exact = found.is_latest_timeline && self.other.borrow().is_none() && !may_be_hidden;
                ensure!(index >= last || !is_exact, "{until:?} gave entry {index}, but {last} has it too");
            }
            Until::Time(time) => {
                // A clone has the times of production up to its start.
                let fits = |of: &Cluster| {
                    (of.revision_at(time - RESOLUTION)..=of.revision_at(time + 1)).contains(&revision)
                };
                let is_shared = self
                    .other_cluster()
                    .is_some_and(|other| other.state(index) == cluster.state(index) && fits(&other));
                ensure!(
                    fits(&cluster) || is_shared,
                    "{until:?} gave revision {revision}, not {}",
                    cluster.revision_at(time)
                );
            }
            _ => {
                let is_production_alive = self.rivalled_at.get().is_some_and(|index| index < reported);
                ensure!(cluster.number == 0 || !is_production_alive, "the other cluster has won the restore");
                let is_other = cluster.number == 1 || self.other.borrow().is_some() && !is_production_alive;
                ensure!(
                    index >= reported || is_other,
                    "the newest state has entry {index}, but {reported} was reported"
                );
            }
        }
        Ok(true)
    }

    fn other_cluster(&self) -> Option<Arc<Cluster>> {
        self.other.borrow().as_ref().map(|(other, _)| Arc::clone(other))
    }

    /// The cluster that had the state which was found.
    fn whose(&self, found: &RestorePoint, matches: impl Fn(&State) -> bool) -> Result<Arc<Cluster>, String> {
        let had_it = |cluster: &Arc<Cluster>| {
            cluster
                .state(found.moment.index)
                .is_some_and(|truth| truth.revision == found.moment.revision && matches(&truth))
        };
        let mut clusters: Vec<Arc<Cluster>> =
            [Arc::clone(&self.production)].into_iter().chain(self.other_cluster()).collect();
        clusters.sort_by_key(|cluster| cluster.number != owner(found.timeline));
        clusters
            .into_iter()
            .find(had_it)
            .ok_or_else(|| format!("no cluster ever had the state returned for {found:?}"))
    }

    /// Properties 2 and 3: what is reported or listed can be restored, whatever was pruned.
    async fn inspect(&self) -> Checked {
        let mut checked = None;
        for second in 0.. {
            sleep(Duration::from_secs(1)).await;
            let status = self.processes.borrow()[self.production.leader()].control.status();
            let Some((timeline, newest)) = status.timeline.zip(status.newest) else { continue };
            self.reported.set(newest.index.max(self.reported.get()));
            if self.damaged.is_some() {
                continue;
            }
            if checked.replace((timeline, self.key.get())) != Some((timeline, self.key.get()))
                || second % 40 == 0
            {
                // The newest state is refused while the manifest of a later increment cannot be written.
                let wanted = Wanted { timeline: Some(timeline), until: Until::Entry(newest.index) };
                match crate::get(&self.bucket.archive(self.own_key()), wanted, &KeyRange::all()).await {
                    // A clone has the id of the timeline too.
                    Err(Error::Ambiguous(_)) => {}
                    Err(Error::Key(_)) if self.other.borrow().is_some() => {}
                    found => drop(found.map_err(|error| format!("{newest:?} is reported, but {error}"))?),
                }
            }
            if second % 60 == 0 {
                self.check_listing().await?;
            }
        }
        Ok(())
    }

    async fn check_listing(&self) -> Checked {
        let archive = self.oracle();
        let range = KeyRange::all();
        let catalog = Catalog::load(&archive).await.unwrap();
        ensure!(catalog.broken.is_empty(), "without damage: {:?}", catalog.broken);
        for timeline in catalog.timelines() {
            let defects = catalog.defects(&timeline);
            ensure!(defects.is_empty(), "a kept backup has lost objects: {defects:?}");
            let ranges = timeline.ranges(&defects);
            let (from, to) = self.dice.pick(&ranges).ok_or("a timeline has no restorable moment")?;
            let until = Until::Entry(from.index + self.dice.below(to.index - from.index + 1));
            let found = crate::get(&archive, Wanted { timeline: Some(timeline.id), until }, &range).await;
            let (found, pairs) = found.map_err(|error| format!("{until:?} is listed, but {error}"))?;
            self.whose(&found, |truth| has_pairs(truth, &range, &pairs))?;
        }
        Ok(())
    }

    /// `verify --all` names damage in whatever is listed.
    async fn check_verification(&self) -> Checked {
        let archive = self.oracle();
        let entries = Catalog::load(&archive).await.unwrap().timelines();
        let listed =
            entries.iter().flat_map(|timeline| timeline.manifests()).flat_map(|manifest| manifest.objects());
        let listed: Vec<&str> = listed.map(|(name, _)| name).collect();
        let is_damaged = self
            .damaged
            .iter()
            .any(|damaged| damaged.borrow().iter().any(|name| listed.contains(&name.as_str())));
        let verified = crate::verify(&archive, (None, true), scratch().path(), &mut |_, _, _| {}).await;
        let problems = verified.map_or_else(|error| vec![error.to_string()], |verified| verified.problems);
        ensure!(!is_damaged || !problems.is_empty(), "verify has missed damage");
        // A writer may be unable to publish the manifest of its last increment.
        let is_pending = |problem: &String| problem.contains("was never written");
        ensure!(self.damaged.is_some() || problems.iter().all(is_pending), "verify reports {problems:?}");
        Ok(())
    }

    /// Once the faults have ended and the operator has followed the advice, the newest key restores
    /// everything.
    async fn check_recovery(&self) -> Checked {
        self.bucket.calm();
        for member in 0..3 {
            self.production.pause(member, false);
            self.production.set_clock(member, 0);
        }
        self.other.borrow_mut().iter_mut().for_each(|(_, process)| *process = None);
        self.production.write();
        sleep(Duration::from_secs(700)).await;
        if self.production.postponed.lock().contains_key(&crate::Job::Drill) {
            // The wait after two leaders have died during a drill.
            sleep(Duration::from_secs(2_400)).await;
        }
        let control = Arc::clone(&self.processes.borrow()[self.production.leader()].control);
        for timeline in control.status().conflicts {
            crate::retire(&self.oracle(), timeline, |_| {}).await.map_err(|error| error.to_string())?;
        }
        sleep(Duration::from_secs(30)).await;
        let status = control.status();
        ensure!(status.problem().is_none() && status.drilled.is_some(), "no recovery: {status:?}");
        // If no manifest of another timeline can be read, nothing shows that it is older. The operator must
        // choose then.
        let catalog = Catalog::load(&self.oracle()).await.unwrap();
        let is_readable = |timeline| catalog.entries.iter().any(|entry| entry.name.timeline == timeline);
        let must_choose = catalog.broken_heads().any(|(name, _)| !is_readable(name.timeline));
        let wanted = Wanted { timeline: status.timeline.filter(|_| must_choose), until: Until::Newest };
        let found = crate::get(&self.bucket.archive(self.own_key()), wanted, &KeyRange::all()).await;
        let (found, pairs) = found.map_err(|error| format!("no recovery: {error}"))?;
        ensure!(
            found.moment.index == self.production.index() && pairs == self.production.last().keys,
            "{found:?}"
        );
        Ok(())
    }
}

fn has_pairs(truth: &State, range: &KeyRange, pairs: &[KeyValue]) -> bool {
    truth.keys.iter().filter(|pair| range.contains(&pair.key)).eq(pairs)
}

/// The number of the cluster that drew an id.
fn owner(id: Id) -> u8 {
    u8::from_str_radix(&id.to_string()[14..], 16).unwrap()
}

/// Returns how many requests were served, and how many were refused.
fn run(seed: u64) -> Result<(u32, u32), String> {
    // A backup has about five increments here.
    crate::segments::TEST_LENGTH.set([3, 2, 24][(seed % 3) as usize]);
    simulate(async || {
        let bucket = Bucket::new();
        let world = World {
            seed,
            dice: Dice::new(!seed),
            production: Cluster::new(seed, 0, bucket.began),
            bucket,
            processes: RefCell::default(),
            key: Cell::new(0),
            other: RefCell::default(),
            rivalled_at: Cell::default(),
            reported: Cell::default(),
            damaged: (seed % 2 == 1).then(RefCell::default),
            digests: RefCell::default(),
            outcomes: Cell::default(),
        };
        world.restart_all();
        let (began, at) =
            (Instant::now(), |began: Instant| move |why| format!("after {:?}: {why}", began.elapsed()));
        tokio::select! {
            biased;
            () = sleep(Duration::from_secs(LENGTH)) => {}
            checked = world.inspect() => checked.map_err(at(began))?,
            checked = world.restore() => checked.map_err(at(began))?,
            () = world.cause_faults() => {}
            () = world.write() => {}
            () = world.prune() => {}
        }
        world.check_verification().await?;
        world.check_recovery().await?;
        Ok(world.outcomes.get())
    })
}

#[test]
fn the_three_properties_hold_under_concurrent_faults() {
    let mut served = 0;
    let mut refused = 0;
    let sample = seeds::Sample::of(0..8);
    // These seeds have found bugs.
    let known = [38, 106, 134, 152].into_iter().filter(|_| !sample.is_replay);
    let mut failures = Vec::new();
    for seed in sample.seeds.chain(known) {
        match run(seed) {
            Ok(outcomes) => (served, refused) = (served + outcomes.0, refused + outcomes.1),
            Err(why) => {
                eprintln!("SEED={seed}: {why}");
                failures.push(seed);
            }
        }
    }
    assert!(failures.is_empty(), "failed seeds: {failures:?}");
    assert!(
        served > refused / 2 || sample.is_replay,
        "refusing everything is no way to be exact: {served} served, {refused} refused"
    );
}

#[test]
#[ignore = "long: it searches for planted bugs"]
fn the_model_finds_each_planted_fault() {
    // The search begins at a seed that is known to find the fault, which saves time.
    let faults = [
        (Fault::SkipsReplacedManifest, 17, "was reported"),
        (Fault::PrunesPendingObjects, 18, "is missing"),
        (Fault::IgnoresRestoredState, 0, "would accept each other"),
        (Fault::KeepsChainAfterKeyChange, 0, "is encrypted with the key"),
        (Fault::LastLifeWins, 11, "has won the restore"),
        (Fault::HighestCounterWins, 0, "was reported"),
        (Fault::SkipsDamagedManifest, 43, "was reported"),
        (Fault::FallsBackInGap, 0, "gave revision"),
        (Fault::TrustsWrongClock, 0, "gave revision"),
        (Fault::StopsAtFirstState, 2, "has it too"),
        (Fault::VerifiesOnlyNewest, 81, "has missed damage"),
        (Fault::GetsValuesAsText, 0, "no cluster ever had"),
    ];
    for (fault, first, symptom) in faults {
        PLANTED.set(Some(fault));
        let found = (first..first + 40).find(|seed| run(*seed).is_err_and(|why| why.contains(symptom)));
        println!("{fault:?}: seed {found:?}");
        let seed = found.unwrap_or_else(|| panic!("{fault:?} was not found"));
        PLANTED.set(None);
        assert_eq!(run(seed).err(), None, "seed {seed} also fails without {fault:?}");
    }
}
