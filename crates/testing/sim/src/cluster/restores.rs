//! A run in which machines with `--join` and `--restore-if-empty` start, stop and are cut off in any order,
//! and lose all disks twice.
//!
//! The table of starts, the search and the members are the shipped ones. The bucket is a model: it has
//! backups once a cluster has served, and reading it takes seconds and often fails. A restore is that of
//! [`super::operator`].
//!
//! | invariant | planted bugs that break it |
//! |---|---|
//! | all disks belong to one log, whether their machines run or not | `every-founder-restores` |
//! | no empty cluster begins beside backups | `bootstrap-beside-restore` |
//! | all machines vote in the end, and one that loses its disk then joins the others | `bootstrap-without-all` |

use controllers::joining::ClusterToJoin;

use super::applicants::Joining;
use super::checks::{Checked, ensure};
use super::event::Event;
use super::healing;
use super::network::peer_url;
use super::operator::SIZE;
use super::plan::{MILLISECOND, Plan, SECOND};
use super::world::World;

pub(crate) fn run(seed: u64) -> Checked {
    let plan = Plan { clients: 0, ..Plan::quiet(seed, SIZE) };
    let joining = Joining { founders: SIZE, has_backups: Some(seed.is_multiple_of(2)), ..Joining::default() };
    let mut world = healing::world(plan, seed, joining);
    world.env.queue.at(SECOND / 5, Event::KeepAlive);
    for _ in 0..3 {
        let had_backups = world.joining().has_backups == Some(true);
        let mut log = None;
        world.start_in_any_order(&mut log)?;
        ensure!((log != Some(0)) == had_backups, "the machines run log {log:?}; backups: {had_backups}");
        let machine = world.env.random.below(SIZE);
        world.empty(machine);
        world.start_in_any_order(&mut log)?;
        (0..SIZE).for_each(|machine| world.empty(machine));
    }
    Ok(())
}

impl World {
    /// Starts, stops and cuts off machines, and then runs all until they vote. `log` is the first one that
    /// any disk has had.
    fn start_in_any_order(&mut self, log: &mut Option<usize>) -> Checked {
        for _ in 0..20 {
            let machine: usize = self.env.random.below(SIZE);
            match self.env.random.pick(&["start", "start", "start", "start", "stop", "cut", "heal", "heal"]) {
                "start" => self.boot_all(machine..machine + 1),
                "stop" => self.joins().stop_machine(machine),
                "cut" => self.isolate(machine, true),
                _ => (0..SIZE).for_each(|machine| self.isolate(machine, false)),
            }
            for _ in 0..self.env.random.pick(&[1, 5, 20, 80]) {
                self.run_with_one_log(log)?;
            }
        }
        (0..SIZE).for_each(|machine| self.isolate(machine, false));
        let deadline = self.env.now() + 180 * SECOND;
        while !self.joins().all_names_vote() || self.writable_logs().is_empty() {
            ensure!(self.env.now() < deadline, "not all machines vote{}", self.describe_members());
            self.boot_all(0..SIZE);
            self.run_with_one_log(log)?;
        }
        // The followers learn what the leader knows.
        (0..40).try_for_each(|_| self.run_with_one_log(log))
    }

    /// Runs for a moment.
    fn run_with_one_log(&mut self, log: &mut Option<usize>) -> Checked {
        self.run_for(50 * MILLISECOND)?;
        for slot in self.slots.iter().filter(|slot| slot.identity.is_some()) {
            ensure!(
                *log.get_or_insert(slot.history) == slot.history,
                "there are two clusters{}",
                self.describe_members()
            );
        }
        if !self.writable_logs().is_empty() {
            self.joining().has_backups = Some(true);
        }
        Ok(())
    }

    /// Continues the start of a machine that has tried to read the backups.
    pub(crate) fn end_restore(&mut self, machine: usize, founders: Vec<String>) -> Checked {
        let is_readable = !self.env.random.one_in(3);
        if is_readable && self.joining().has_backups == Some(false) {
            return self.joins().start_member(machine, ClusterToJoin::Bootstrap(founders));
        }
        if is_readable {
            self.restore(machine, &self.env.now().to_string());
            self.slots[machine].identity.as_mut().expect("it was restored").founders[0].peer_urls =
                vec![peer_url(machine)];
        }
        self.boot_all(machine..machine + 1);
        Ok(())
    }
}
