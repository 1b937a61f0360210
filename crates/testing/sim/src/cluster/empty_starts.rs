//! A run in which machines without data start, stop and are cut off in any order beside the backups of their
//! cluster, until an operator restores or retires these. They have `--join` or `--initial-cluster`.
//!
//! The table of starts, the search, the check of the peers and the members are the shipped ones. The bucket
//! is a model.
//!
//! | invariant | planted bugs that break it |
//! |---|---|
//! | no machine founds a cluster unless it has read that there are no backups, or is told to ignore them | `survivors-ignored`, `silence-ends-the-wait`, `any-founder-is-followed` |
//! | all machines vote in the end, also one that boots after the others have written backups | `late-founder-waits` |

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use clock::Clock as _;
use controllers::joining::{Applicant, ClusterToJoin, check_backups, find_cluster};
use controllers::start::{Directory, Flags, Step, StepResult, next_step};

use super::applicants::{CLUSTER, Joining, SearchHost};
use super::checks::{Checked, ensure};
use super::event::Event;
use super::healing;
use super::network::peer_url;
use super::operator::SIZE;
use super::plan::{MILLISECOND, Plan, SECOND};
use super::world::World;

/// The flags and the bucket of all machines.
pub(crate) struct Site {
    has_join: bool,
    has_backups: Cell<bool>,
    /// The machine that never reaches the bucket. The others reach it at first, and then only at times.
    blind: Option<usize>,
    /// That machine, if it has `--ignore-unreadable-backups`.
    ignores: Option<usize>,
}

impl Site {
    /// The start of a machine without data, until it has a cluster.
    pub(crate) async fn start(
        &self,
        machine: usize,
        applicant: &Applicant,
        host: &SearchHost,
    ) -> ClusterToJoin {
        let flags = Flags { has_join: self.has_join, has_backup_url: true, ..Flags::default() };
        let others = Vec::from_iter((0..SIZE).filter(|other| *other != machine).map(peer_url));
        let mut cluster = ClusterToJoin::Bootstrap((0..SIZE).map(|at| format!("m{at}")).collect());
        let mut answer = None;
        let mut outages = applicant.process << 1;
        loop {
            answer = match next_step(&Directory::default(), flags, answer.as_ref()) {
                Step::Search => {
                    if self.has_join {
                        cluster = find_cluster(applicant, CLUSTER, &[peer_url(machine)], host).await;
                    }
                    Some(if matches!(cluster, ClusterToJoin::Bootstrap(_)) {
                        StepResult::NoCluster
                    } else {
                        StepResult::Admitted
                    })
                }
                Step::ReadBackups => {
                    host.sleep(Duration::from_micros(applicant.process % (2 * SECOND))).await;
                    let fails = self.blind == Some(machine) || outages & 1 == 1;
                    outages >>= 1;
                    let read = if fails {
                        Err(backup::Error::local(""))
                    } else {
                        Ok(self.has_backups.get().then(String::new))
                    };
                    let read = read
                        .or_else(|error| if self.ignores == Some(machine) { Ok(None) } else { Err(error) });
                    Some(check_backups(read, CLUSTER, &others, host).await)
                }
                Step::AwaitRestore | Step::AwaitBackups => {
                    host.sleep(Duration::from_secs(1)).await;
                    None
                }
                _ => return cluster,
            };
        }
    }
}

pub(crate) fn run(seed: u64) -> Checked {
    let [has_join, has_blind, is_restored] = [1, 2, 4].map(|bit| seed & bit != 0);
    let blind = has_blind.then_some(seed as usize % SIZE);
    let ignores = blind.filter(|_| seed & 8 == 0);
    let site = Rc::new(Site { has_join, has_backups: true.into(), blind, ignores });
    let plan = Plan { clients: 0, ..Plan::quiet(seed, SIZE) };
    let joining = Joining { founders: SIZE, site: Some(Rc::clone(&site)), ..Joining::default() };
    let mut world = healing::world(plan, seed, joining);
    world.env.queue.at(SECOND / 5, Event::KeepAlive);
    world.start_beside_backups(ignores)?;
    (0..SIZE).for_each(|machine| world.isolate(machine, false));
    if is_restored && has_join && !has_blind {
        world.restore(0, "backups");
    } else {
        site.has_backups.set(false);
        // With `--join`, a first start needs all machines.
        // A blind founder waits for a quorum of the others, so it is the only one that may be late.
        let late = (!has_join).then(|| world.env.random.below(SIZE));
        let late = late.map(|late| blind.filter(|_| ignores.is_none()).unwrap_or(late));
        late.into_iter().for_each(|machine| world.joins().stop_machine(machine));
        world.run_until(late, |world| !world.writable_logs().is_empty())?;
        site.has_backups.set(true);
    }
    world.run_until(None, |world| world.joins().all_names_vote())
}

impl World {
    fn start_beside_backups(&mut self, ignores: Option<usize>) -> Checked {
        for _ in 0..20 {
            let machine: usize = self.env.random.below(SIZE);
            match self.env.random.pick(&["start", "start", "start", "start", "stop", "cut", "heal", "heal"]) {
                "start" => self.boot_all(machine..machine + 1),
                "stop" => self.joins().stop_machine(machine),
                "cut" => self.isolate(machine, true),
                _ => (0..SIZE).for_each(|machine| self.isolate(machine, false)),
            }
            let time = self.env.random.pick(&[50 * MILLISECOND, SECOND, 4 * SECOND]);
            self.run_for(time)?;
            let founder = (0..SIZE).find(|at| Some(*at) != ignores && self.slots[*at].identity.is_some());
            ensure!(founder.is_none(), "machine {founder:?} founds a cluster beside its backups");
        }
        Ok(())
    }

    /// Runs all machines but the `late` one until the cluster has come so far.
    fn run_until(&mut self, late: Option<usize>, is_done: impl Fn(&mut World) -> bool) -> Checked {
        let deadline = self.env.now() + 180 * SECOND;
        while !is_done(self) {
            ensure!(self.env.now() < deadline, "machines wait without end{}", self.describe_members());
            (0..SIZE).filter(|at| Some(*at) != late).for_each(|at| self.boot_all(at..at + 1));
            self.run_for(200 * MILLISECOND)?;
        }
        Ok(())
    }
}
