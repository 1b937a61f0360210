//! Seeded runs in which the location is unmounted, moved, emptied, slow, refusing or read-only, while members
//! are replaced, stopped, forced and promoted. A minute after each step, the leader's status must be true.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use api::key_range::KeyRange;
use testkit::seeds;
use tokio::time::sleep;

use super::cluster::{Cluster, Dice, Process};
use super::{Bucket, CLUSTER, Damage, plan, simulate};
use crate::manifest::{MANIFESTS, PUBLISHED};
use crate::planted::{Fault, PLANTED};
use crate::{
    Archive, Catalog, DataOrigin, Keys, Moment, Mounted, Objects, Plan, Schedule, Status, Timeline, Until,
    Wanted,
};

type Checked = Result<(), String>;

macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+));
        }
    };
}

const STEPS: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Location {
    Healthy,
    Slow,
    Refusing,
    ReadOnly,
    Unmounted,
    Moved,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Become(Location),
    /// The share is away for less than the time between two polls.
    Blink,
    Empty,
    /// The newest backup loses its last object in this folder. Only an inventory finds older losses.
    Lose(&'static str),
    /// The oldest full backup of the leader's timeline is deleted, as by a cleanup by age.
    LoseOldestFull,
    Elect,
    /// A member is replaced, and leads at once.
    Replace,
    /// All members drop their logs, as beyond `--backup-log-bytes`.
    DropLogs,
    /// The same, and the last manifest of the former leader arrives after the new one has begun.
    LateManifest,
    StopLeader,
    KillAll,
    Force,
    Promote,
    /// The standby has an empty share of its own at the same path.
    PromoteOnOwnShare,
    /// A copy is promoted with the same URL, and runs beside the cluster.
    Copy,
}

struct Run {
    seed: u64,
    dice: Dice,
    bucket: Bucket,
    is_directory: bool,
    location: Location,
    is_slow: Arc<AtomicBool>,
    is_refusing: Arc<AtomicBool>,
    cluster: Arc<Cluster>,
    beginning: DataOrigin,
    processes: [Option<Process>; 3],
    /// The first revision that this cluster has reported as restorable. A forced or promoted one starts anew.
    first_revision: Option<i64>,
    /// The last entry that it has reported as restorable.
    reported: u64,
    /// Whether objects, or entries that were not backed up, have been destroyed.
    may_have_gaps: bool,
}

impl Run {
    fn new(seed: u64) -> Run {
        let bucket = Bucket::new();
        Run {
            seed,
            dice: Dice::new(!seed),
            cluster: Cluster::new(seed, 0, bucket.began),
            bucket,
            is_directory: !seed.is_multiple_of(3),
            location: Location::Healthy,
            is_slow: Arc::default(),
            is_refusing: Arc::default(),
            beginning: DataOrigin::default(),
            processes: Default::default(),
            first_revision: None,
            reported: 0,
            may_have_gaps: false,
        }
    }

    /// The location as a member sees it.
    fn archive(&self) -> Archive {
        let is_slow = Arc::clone(&self.is_slow);
        let is_refusing = Arc::clone(&self.is_refusing);
        let client = Arc::new(self.bucket.store.client(move || {
            let delay = Duration::from_millis(if is_slow.load(Relaxed) { 40 } else { 0 });
            let is_refused = is_refusing.load(Relaxed);
            async move {
                sleep(delay).await;
                is_refused
            }
        }));
        let root = if self.is_directory { client.directory() } else { Objects::of(client) };
        Archive::of(&root, CLUSTER, Keys::default())
    }

    /// The location without delays or refusals.
    fn oracle(&self) -> Archive {
        self.bucket.archive(Keys::default())
    }

    fn start(&mut self, id: usize) {
        let mut member = self.cluster.member(id);
        member.beginning = self.beginning;
        let plan = Plan { schedule: Schedule::Every(300), ..plan() };
        self.processes[id] = Some(self.cluster.start_as(member, &self.archive(), &plan));
    }

    fn start_all(&mut self) {
        (0..3).for_each(|id| self.start(id));
    }

    fn status(&self) -> Status {
        self.processes[self.cluster.leader()].as_ref().unwrap().control.status()
    }

    fn is_away(&self) -> bool {
        matches!(self.location, Location::Unmounted | Location::Moved)
    }

    fn works(&self) -> bool {
        matches!(self.location, Location::Healthy | Location::Slow)
    }

    fn set_location(&mut self, location: Location) {
        self.location = location;
        self.is_slow.store(location == Location::Slow, Relaxed);
        self.is_refusing.store(location == Location::Refusing, Relaxed);
        self.bucket.store.mount(match location {
            Location::Unmounted => Mounted::MountPoint,
            Location::Moved => Mounted::Nothing,
            Location::ReadOnly => Mounted::ReadOnlyShare,
            Location::Healthy | Location::Slow | Location::Refusing => Mounted::Share,
        });
    }

    fn draw(&self) -> Step {
        use Location::{Healthy, Moved, ReadOnly, Refusing, Slow, Unmounted};
        let mut steps = vec![Step::Elect, Step::Replace, Step::StopLeader, Step::KillAll, Step::DropLogs];
        if self.works() {
            steps.extend([Slow, Refusing, ReadOnly].map(Step::Become));
            steps.extend([
                Step::Empty,
                Step::Lose("full"),
                Step::Lose("log"),
                Step::LoseOldestFull,
                Step::LateManifest,
                Step::Copy,
            ]);
        } else {
            steps.extend([Step::Become(Healthy); 4]);
        }
        if self.is_directory && self.works() {
            steps.extend([
                Step::Become(Unmounted),
                Step::Become(Unmounted),
                Step::Become(Moved),
                Step::Blink,
            ]);
        }
        if self.cluster.number < 2 {
            steps.push(if self.cluster.number == 0 { Step::Force } else { Step::Promote });
        }
        if self.cluster.number == 1 && self.is_directory && self.works() {
            steps.push(Step::PromoteOnOwnShare);
        }
        *self.dice.pick(&steps).unwrap()
    }

    async fn take(&mut self, step: Step) -> Checked {
        let leader = self.cluster.leader();
        let other = (self.cluster.leader() + 1 + self.dice.below(2) as usize) % 3;
        match step {
            Step::Become(location) => self.set_location(location),
            Step::Blink => {
                self.set_location(Location::Unmounted);
                self.cluster.write_for(20).await;
                self.set_location(Location::Healthy);
            }
            Step::Empty => {
                self.may_have_gaps = true;
                self.bucket.store.empty();
            }
            Step::Lose(folder) => {
                let timeline = self.own_timeline().await;
                let objects = timeline.newest().objects().map(|(name, _)| name);
                self.lose(objects.filter(|name| name.starts_with(folder)).max()).await;
            }
            Step::LoseOldestFull => {
                let timeline = self.own_timeline().await;
                let existing = self.bucket.names("full").await;
                let mut fulls = timeline.manifests().map(|manifest| &manifest.full.name);
                self.lose(fulls.find(|name| existing.contains(name)).map(String::as_str)).await;
            }
            Step::Elect => self.cluster.elect(other),
            Step::Replace => {
                self.cluster.drop_log_of(other);
                // A fingerprint reads back to the last request.
                self.may_have_gaps |= !self.cluster.has_log_after(self.reported.saturating_sub(10));
                self.start(other);
                self.cluster.elect(other);
            }
            Step::DropLogs => {
                self.may_have_gaps = true;
                self.cluster.drop_log();
            }
            Step::LateManifest => self.delay_last_manifest(other).await,
            Step::StopLeader => return self.stop_leader(other).await,
            Step::KillAll => {
                self.start_all();
                self.cluster.elect(leader);
            }
            Step::Force | Step::Promote | Step::PromoteOnOwnShare => {
                self.processes = Default::default();
                if matches!(step, Step::PromoteOnOwnShare) {
                    self.bucket.store.replace_share();
                }
                self.cluster = self.cluster.promoted(self.seed, self.cluster.number + 1, false);
                self.beginning = DataOrigin { is_forced: true, ..DataOrigin::default() };
                self.start(0);
                self.beginning = DataOrigin::default();
                (1..3).for_each(|id| self.start(id));
                self.first_revision = None;
            }
            Step::Copy => {
                let copy = self.cluster.promoted(self.seed, 9, true);
                let process = copy.start(0, &self.archive(), &plan());
                copy.write_for(10).await;
                ensure!(
                    process.control.back_up().await.is_err(),
                    "a copy has written to its source's location"
                );
                process.stop().await;
            }
        }
        Ok(())
    }

    /// The timeline that the leader writes. The leader does not check earlier ones.
    async fn own_timeline(&self) -> Timeline {
        let timelines = Catalog::load(&self.oracle()).await.unwrap().timelines();
        timelines.into_iter().find(|one| Some(one.id) == self.status().timeline).unwrap()
    }

    async fn lose(&mut self, object: Option<&str>) {
        if let Some(name) = object {
            self.may_have_gaps = true;
            self.bucket.damage(name, Damage::Delete).await;
        }
    }

    async fn delay_last_manifest(&mut self, successor: usize) {
        let leader = self.cluster.leader();
        let process = self.processes[leader].take().unwrap();
        for _ in 0..2 {
            self.cluster.write();
            process.control.flush().await.unwrap();
        }
        drop(process);
        let catalog = Catalog::load(&self.oracle()).await.unwrap();
        let file = catalog.latest().last().unwrap().end.name.file;
        let mut delayed = Vec::new();
        for name in [MANIFESTS, PUBLISHED].map(|folder| format!("{folder}/{file}")) {
            delayed.push((self.bucket.damage(&name, Damage::Delete).await, name));
        }
        self.may_have_gaps = true;
        self.cluster.drop_log();
        self.cluster.elect(successor);
        self.start(leader);
        self.cluster.write_for(15).await;
        for (bytes, name) in delayed {
            self.bucket.put(&name, bytes).await;
        }
    }

    /// A planned stop saves the last writes, or says that it could not.
    async fn stop_leader(&mut self, successor: usize) -> Checked {
        let leader = self.cluster.leader();
        self.cluster.write();
        let applied = self.cluster.index();
        if self.processes[leader].take().unwrap().stop().await.is_none() {
            let catalog = Catalog::load(&self.oracle()).await.unwrap();
            let is_saved = catalog.latest().any(|timeline| timeline.last().index >= applied);
            ensure!(is_saved && !self.is_away(), "a stop has lost its last writes silently");
        }
        self.start(leader);
        self.cluster.elect(successor);
        Ok(())
    }

    async fn check(&mut self) -> Checked {
        let strays = self.bucket.store.strays().await;
        ensure!(strays.is_empty(), "written beside the share: {strays:?}");
        let status = self.status();
        ensure!(status.conflicts.is_empty(), "one cluster is taken for two");
        ensure!(
            status.error.is_none() == self.works(),
            "the location is {:?}, but {status:?}",
            self.location
        );
        let blames_retention =
            status.retention_error.as_ref().is_some_and(|why| why.contains("--start-over"));
        ensure!(!blames_retention, "an absent share is reported as a failure of the retention");
        ensure!(status.newest.is_some() || !self.works(), "no backup is reported: {status:?}");
        let Some((oldest, newest)) = status.oldest.zip(status.newest) else { return Ok(()) };
        for moment in [oldest, newest] {
            self.restore(&status, moment).await?;
        }
        let is_apart = |gap: &crate::Gap| gap.last < oldest.revision || newest.revision < gap.first;
        ensure!(status.gaps.iter().all(is_apart), "a revision is both restorable and in a gap: {status:?}");
        self.reported = newest.index;
        let first = *self.first_revision.get_or_insert(oldest.revision);
        if self.works() { self.check_gaps(&status, first..newest.revision).await } else { Ok(()) }
    }

    async fn restore(&self, status: &Status, moment: Moment) -> Checked {
        let wanted = Wanted { timeline: status.timeline, until: Until::Entry(moment.index) };
        let found = crate::get(&self.oracle(), wanted, &KeyRange::all()).await;
        let (_, pairs) = found.map_err(|error| format!("{moment:?} is reported, but {error}"))?;
        ensure!(pairs == self.cluster.state(moment.index).unwrap().keys, "{moment:?} restores other keys");
        Ok(())
    }

    /// Each revision can be restored or lies in a reported gap, and a listing shows the same gaps.
    async fn check_gaps(&self, status: &Status, revisions: std::ops::Range<i64>) -> Checked {
        let catalog = Catalog::load(&self.oracle()).await.unwrap();
        let timelines = catalog.timelines();
        let ranges = Vec::from_iter(timelines.iter().flat_map(|one| one.ranges(&catalog.defects(one))));
        for revision in revisions {
            let is_restorable =
                ranges.iter().any(|(from, to)| (from.revision..=to.revision).contains(&revision));
            let is_reported = status.gaps.iter().any(|gap| (gap.first..=gap.last).contains(&revision));
            ensure!(
                is_restorable || self.may_have_gaps,
                "revision {revision} is lost, although a member had it"
            );
            ensure!(
                is_restorable || is_reported,
                "revision {revision} is in no reported gap: {:?}",
                status.gaps
            );
        }
        ensure!(status.gaps.is_empty() || self.may_have_gaps, "gaps without a cause: {:?}", status.gaps);
        let own = timelines.iter().find(|one| Some(one.id) == status.timeline).unwrap();
        let revisions = |gaps: &[crate::Gap]| Vec::from_iter(gaps.iter().map(|gap| (gap.first, gap.last)));
        let listed = own.gaps(&catalog.known_defects(own));
        ensure!(
            revisions(&listed) == revisions(&status.gaps),
            "listed {listed:?}, reported {:?}",
            status.gaps
        );
        Ok(())
    }
}

fn run(seed: u64) -> Checked {
    simulate(async || {
        let mut run = Run::new(seed);
        run.start_all();
        run.cluster.write_for(20).await;
        run.check().await?;
        let mut taken = Vec::new();
        for number in 1..=STEPS {
            let step = if number == STEPS { Step::Become(Location::Healthy) } else { run.draw() };
            taken.push(step);
            let checked = async {
                run.take(step).await?;
                run.cluster.write_for(56).await;
                run.check().await
            };
            checked.await.map_err(|why| format!("after {taken:?}: {why}"))?;
        }
        Ok(())
    })
}

#[test]
fn the_status_is_true_a_minute_after_each_fault_of_the_location() {
    seeds::each(0..40, |seed| run(seed).unwrap());
}

#[test]
#[ignore = "long: it searches for planted bugs"]
fn the_model_finds_each_planted_fault_of_outages() {
    for (fault, symptom) in [
        (Fault::MissingMeansEmptied, "written beside the share"),
        (Fault::WritesUnguarded, "written beside the share"),
        (Fault::PollsOnlyMarker, "is reported, but"),
        (Fault::ForgetsGaps, "is in no reported gap"),
        (Fault::ReadsOnlyOwnLog, "although a member had it"),
        (Fault::UnknownMeansRival, "is taken for two"),
        (Fault::CopyWritesToSource, "a copy has written"),
    ] {
        PLANTED.set(Some(fault));
        let found = (0..40).find(|seed| run(*seed).is_err_and(|why| why.contains(symptom)));
        println!("{fault:?}: seed {found:?}");
        assert!(found.is_some(), "{fault:?} was not found");
    }
}
