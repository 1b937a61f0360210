//! A model of `--restore-if-empty`, which checks the three properties of `unattended`.
//!
//! A cluster loses all its disks again and again, each time at some request to the store or at its response.
//! So do the machines that restore it. A standby may take over instead, and empty machines may start beside
//! the running cluster. The store has outages, and is not always mounted.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use api::key_range::KeyRange;
use testkit::seeds;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::cluster::{Cluster, Dice, Process};
use super::{Bucket, CLUSTER, plan, simulate};
use crate::planted::{Fault, PLANTED};
use crate::{
    Archive, EmptyMachine, Error, Job, Keys, Member, Objects, Parent, Plan, Retention, Schedule, Store,
};

/// Within so many steps, a new leader writes two full backups, increments and manifests, and prunes; and the
/// first restore ends.
const STEPS: u64 = 200;

/// One machine's connection to the store.
#[derive(Default)]
struct Link {
    /// At this step from now, the machine is lost.
    lost_in: AtomicU64,
    lost: Notify,
    is_away: AtomicBool,
}

/// A machine without data.
#[derive(Default)]
pub(super) struct Machine {
    /// The numbers in its name and in its peer URL.
    place: (u64, u64),
    /// The cluster that it reaches.
    reaches: RefCell<Option<(u64, Vec<Member>)>>,
    other_sees_backups: Cell<bool>,
    held: RefCell<Option<String>>,
}

fn member((name, url): (u64, u64)) -> Member {
    Member { name: format!("m{name}"), peer_urls: vec![format!("http://{url}:2380")] }
}

impl EmptyMachine for Machine {
    fn replaces(&self, other: &Member) -> bool {
        let own = member(self.place);
        own.name == other.name || own.peer_urls == other.peer_urls
    }

    async fn cluster_at(&self, url: &str) -> Option<(u64, Vec<Member>)> {
        self.reaches.borrow().clone().filter(|(_, members)| members[0].peer_urls == [url])
    }

    async fn objection(&self) -> Option<String> {
        self.other_sees_backups.get().then(|| "another machine sees backups".to_owned())
    }

    fn hold(&self, reason: &str) -> Result<(), Error> {
        self.held.replace(Some(reason.to_owned()));
        Ok(())
    }

    fn check_not_held(&self) -> Result<(), Error> {
        self.held.borrow().as_ref().map_or(Ok(()), |reason| Err(Error::local(reason)))
    }
}

struct World {
    seed: u64,
    dice: Dice,
    bucket: Bucket,
    /// Every cluster so far, by its number. The fields below describe the last one.
    clusters: Vec<Arc<Cluster>>,
    id: u64,
    place: (u64, u64),
    parent: Option<Parent>,
}

pub(super) fn store(root: Objects) -> Store {
    Store { root, keys: Keys::default(), cluster: None, report: |_| () }
}

impl World {
    fn connect(&self) -> (Arc<Link>, Store) {
        let link = Arc::new(Link::default());
        let shared = Arc::clone(&link);
        let client = self.bucket.store.client(move || {
            let link = Arc::clone(&shared);
            async move {
                if link.lost_in.fetch_sub(1, Relaxed) == 1 {
                    link.lost.notify_one();
                    std::future::pending::<()>().await;
                }
                link.is_away.load(Relaxed)
            }
        });
        (link, store(Objects::of(Arc::new(client))))
    }

    fn cluster(&self) -> &Arc<Cluster> {
        self.clusters.last().unwrap()
    }

    fn start(&self, store: &Store) -> Process {
        let mut source = self.cluster().member(0);
        (source.members, source.beginning.parent) = (vec![member(self.place)], self.parent);
        let plan = Plan {
            schedule: Schedule::Every(45),
            retention: Some(Retention { newest: 1, ..super::KEEPS_ALL }),
            ..plan()
        };
        self.cluster().start_as(source, &Archive::of(&store.root, self.id, Keys::default()), &plan)
    }

    /// The cluster's number and the entry in the name of the last manifest that has reached the store.
    async fn last_published(&self) -> Option<(u8, u64)> {
        let objects = Objects::of(self.bucket.store.clone()).list("").await.unwrap();
        let names = objects
            .iter()
            .filter_map(|one| crate::manifest::ManifestName::parse(one.name.split_once("/manifest/")?.1));
        names.map(|name| (number(name.timeline), name.last)).max()
    }

    /// One attempt of a starting machine. None if it begins an empty cluster.
    async fn attempt(&self, machine: &Machine, store: &Store) -> Result<Option<Parent>, Error> {
        let Some(chosen) = store.unattended(machine).await? else { return Ok(None) };
        let (found, keys) =
            crate::get(&chosen.choice.archive, chosen.choice.wanted, &KeyRange::all()).await?;
        store.confirm(&chosen, machine).await?;
        let state = self.clusters[usize::from(number(found.timeline))].state(found.moment.index).unwrap();
        assert_eq!(keys, state.keys);
        Ok(Some(Parent { timeline: found.timeline, index: found.moment.index, revision: state.revision }))
    }

    /// Runs the next cluster until it is lost. Returns the machine that waits to replace it, if there is one.
    async fn run_cluster(&mut self, steps: u64, is_visited: bool) -> Option<Machine> {
        self.clusters.push(Cluster::new(self.seed, self.clusters.len() as u8, self.bucket.began));
        while self.cluster().last().revision <= 1 {
            self.cluster().write();
        }
        let (link, store) = self.connect();
        let mut process = self.start(&store);
        let mut replacement = None;
        if is_visited {
            let machine = self.start_beside(&link).await;
            if machine.replaces(&member(self.place)) {
                replacement = Some(machine);
            } else {
                if self.dice.below(2) == 0 {
                    process.control.flush().await.unwrap();
                    let own = process.control.status().timeline.unwrap();
                    assert_eq!(store.forecast(self.id, own).await.unwrap(), None);
                }
                drop(process);
                let during_reboot = self.attempt(&machine, &self.connect().1).await;
                assert!(during_reboot.is_err(), "a second cluster beside one that it has seen");
                self.cluster().elect(0);
                process = self.start(&store);
            }
        }
        link.lost_in.store(steps, Relaxed);
        tokio::select! {
            biased;
            () = link.lost.notified() => drop(process),
            () = self.cluster().write_for(9_999) => unreachable!(),
        }
        let both = [Job::Full, Job::Pruning, Job::Full, Job::Pruning];
        assert!(steps < STEPS || self.cluster().completed.lock().starts_with(&both), "too few steps");
        replacement
    }

    /// Starts an empty machine beside the running cluster, which shows itself at its peer URL, in the store,
    /// or in both.
    async fn start_beside(&self, link: &Link) -> Machine {
        let dice = &self.dice;
        let (name, url) = self.place;
        let machine =
            Machine { place: *dice.pick(&[(name, 99), (99, 99), (99, 99)]).unwrap(), ..Machine::default() };
        self.cluster().fails_fulls.store(dice.below(3) == 0, Relaxed);
        sleep(Duration::from_secs(2 + dice.below(100))).await;
        let outage = dice.below(3);
        if outage > 0 {
            link.is_away.store(true, Relaxed);
            sleep(Duration::from_secs(dice.below(600))).await;
            link.is_away.store(outage == 2, Relaxed);
        }
        if outage == 2 || dice.below(3) == 0 {
            machine.reaches.replace(Some((self.id, vec![member((name, url))])));
        }
        for _ in 0..2 {
            let beside = self.attempt(&machine, &self.connect().1).await;
            assert!(beside.is_err(), "a second cluster beside one that responds");
        }
        link.is_away.store(false, Relaxed);
        self.cluster().fails_fulls.store(false, Relaxed);
        machine.reaches.take();
        machine
    }

    /// Starts a machine until it has a cluster. The first start is lost at this step.
    async fn come_back(&mut self, machine: Machine, steps: u64) {
        let expected = self.last_published().await;
        let check = |found: Option<Parent>| {
            assert!(found.is_some() || expected.is_none(), "empty by accident");
            assert_eq!(found.map(|at| (number(at.timeline), at.index)), expected);
        };
        let bare = Bucket::new();
        machine.other_sees_backups.set(expected.is_some() && self.dice.below(2) == 0);
        bare.store.capacity.store(u64::from(!machine.other_sees_backups.get()), Relaxed);
        let _ = self.attempt(&machine, &store(Objects::of(bare.store))).await.map(check);
        let (link, store) = self.connect();
        link.lost_in.store(steps, Relaxed);
        tokio::select! {
            biased;
            () = link.lost.notified() => assert!(steps < STEPS || self.clusters.len() > 1, "too few steps"),
            () = async {
                sleep(Duration::from_secs(self.dice.below(200))).await;
                link.is_away.store(true, Relaxed);
                std::future::pending().await
            } => {}
            found = self.attempt(&machine, &store) => drop(found.map(check)),
        }
        self.parent = self.attempt(&machine, &self.connect().1).await.expect("it waits without end");
        check(self.parent);
        (self.place, self.id) = (machine.place, CLUSTER + machine.place.1 % 3);
    }
}

fn number(timeline: crate::Id) -> u8 {
    u8::from_str_radix(&timeline.to_string()[14..], 16).unwrap()
}

/// Of any [`STEPS`] seeds in a row, one loses the first two clusters and the first restores at each step.
fn run(seed: u64) {
    simulate(async || {
        let dice = Dice::new(seed);
        let bucket = Bucket::new();
        let mut world =
            World { seed, dice, bucket, clusters: Vec::new(), id: CLUSTER, place: (0, 0), parent: None };
        for life in 0..5 {
            let steps = 1 + if life < 2 {
                (seed * 77 + life * STEPS / 2) % STEPS
            } else {
                world.dice.below(STEPS / 2)
            };
            let replacement = world.run_cluster(steps, life >= 2 && world.dice.below(2) == 0).await;
            let has_backup =
                world.last_published().await.is_some_and(|(number, _)| u64::from(number) == life);
            if life > 0 && has_backup && world.dice.below(3) == 0 {
                // A promoted standby keeps the cluster's ID.
                (world.place, world.parent) = ((10 + life, 10 + life), None);
                continue;
            }
            let rebuilt = Machine { place: (world.dice.below(2), world.dice.below(3)), ..Machine::default() };
            world.come_back(replacement.unwrap_or(rebuilt), steps).await;
        }
    });
}

#[test]
fn an_unattended_restore_has_its_three_properties() {
    seeds::each(0..STEPS, run);
}

#[test]
fn the_model_of_losses_finds_each_planted_fault() {
    for (fault, symptom) in [
        (Fault::TrustsEmptyFolder, "empty by accident"),
        (Fault::TrustsSilentWriter, "beside one that responds"),
        (Fault::ForgetsRunningCluster, "beside one that it has seen"),
        (Fault::AwaitsDeadLeader, "it waits without end"),
    ] {
        PLANTED.set(Some(fault));
        let panic = (0..STEPS).find_map(|seed| std::panic::catch_unwind(|| run(seed)).err()).expect(symptom);
        let why =
            panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        assert!(why.unwrap().contains(symptom), "{fault:?}: {why:?}");
    }
}
