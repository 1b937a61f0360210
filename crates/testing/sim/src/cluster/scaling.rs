//! A StatefulSet that shrinks and grows, and keeps its volumes. Each pod has a `--rejoin-token` of its own.
//!
//! A removed member must stay out while its container restarts, and must vote again once it has a new pod.

use controllers::joining::removed;
use controllers::membership;
use datadir::DataDir;

use super::applicants::{Joining, Outcome};
use super::checks::{Checked, ensure};
use super::event::Event;
use super::member::data_dir;
use super::plan::SECOND;
use super::world::World;
use super::{controller_host, healing};
use crate::Random;

/// Scales down and up twice.
pub(crate) fn run(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x5ca1_ed00);
    let (founders, fewer) = [(5, 3), (5, 3), (3, 1)][random.below(3) as usize];
    let joining = Joining { founders, ..Joining::default() };
    let mut world = healing::world(healing::plan(seed, founders), seed, joining);
    world.env.rejoin_tokens.fill("first".to_owned());
    world.begin();
    world.until(15 * SECOND)?;
    for _ in 0..2 {
        healing::wait_until_all_names_vote(&mut world)?;
        for machine in (fewer..founders).rev() {
            // This pod does not learn of its removal. One of two voters is needed for its own.
            if machine > 1 && random.one_in(2) {
                world.joins().stop_machine(machine);
            }
            world.remove_member(machine)?;
        }
        world.run_for(20 * SECOND)?;
        let conf = world.env.checks.conf_at(world.env.checks.last());
        ensure!(
            conf.voters.len() == fewer && conf.learners.is_empty(),
            "a removed pod has returned: {conf:?}"
        );

        // All pods are new if the StatefulSet was scaled to zero in between.
        for machine in if random.one_in(2) { 0 } else { fewer }..founders {
            world.joins().stop_machine(machine);
            world.env.rejoin_tokens[machine] = random.next_u64().to_string();
            world.env.queue.after(random.below(5 * SECOND), Event::Start(machine));
        }
        for _ in 0..random.below(4) {
            world.run_for(random.below(8 * SECOND))?;
            let machine = random.below(founders as u64) as usize;
            world.joins().stop_machine(machine);
            world.env.queue.after(SECOND, Event::Start(machine));
        }
    }
    healing::wait_until_all_names_vote(&mut world)?;
    world.clients_stopped = true;
    world.run_for(15 * SECOND)?;
    world.verifier().check_final_state()?;
    world.verifier().check_linearizability().map(drop)
}

impl World {
    /// Runs `work` on the data directory of a machine whose member does not run, if that has a token.
    pub(crate) fn with_token<T>(
        &mut self,
        machine: usize,
        work: impl FnOnce(&DataDir, &str) -> T,
    ) -> Option<T> {
        let token = Some(&self.env.rejoin_tokens[machine]).filter(|token| !token.is_empty())?;
        let slot = &mut self.slots[machine];
        slot.disk = slot.disk.restart();
        Some(work(&data_dir(&slot.disk), token))
    }

    /// The ID of the removed member in whose place the machine may join.
    pub(crate) fn predecessor(&mut self, machine: usize) -> Option<u64> {
        self.with_token(machine, |dir, token| removed::predecessor(&dir.state().ok()?, token)).flatten()
    }

    /// Starts a process that asks the other machines whether its member was removed.
    pub(crate) fn confirm_removal(&mut self, machine: usize) -> Checked {
        let id = self.predecessor(machine).expect("the step needs one");
        let name = self.joining().name(machine);
        let settings = controller_host::settings(&self.env.plan, machine, Some(&name));
        self.joins().begin_search(machine, None, async move |host| {
            Outcome::Removal(removed::is_confirmed(host, &settings, id).await)
        })
    }

    /// Requests the removal of a machine's member until it is committed.
    fn remove_member(&mut self, machine: usize) -> Checked {
        let id = self.slots[machine].identity.as_ref().expect("every machine votes").id;
        let deadline = self.env.now() + 60 * SECOND;
        while self.env.checks.conf_at(self.env.checks.last()).voters.contains(&raft::NodeId(id)) {
            ensure!(self.env.now() < deadline, "member {id:x} is not removed{}", self.describe_members());
            if let Some(leader) = self.leader() {
                self.run_as_admin(leader, async move |thread| drop(membership::remove(thread, id).await));
            }
            self.run_for(2 * SECOND)?;
        }
        Ok(())
    }
}
