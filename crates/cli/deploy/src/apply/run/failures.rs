//! Performs the steps that withdraw access, such as installing a revocation list. These steps continue on the
//! other machines after one machine has failed. No other kind of step runs after a failure.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{World, verify, why_not_approved};
use crate::apply::facts::{Facts, Goal, listed};
use crate::apply::plan::{Action, Plan, Step, client_list, plan};

/// Performs a step that withdraws access. If a machine fails, this performs all remaining steps that withdraw
/// access, and then returns an error. `Action::ClientList`, which installs the revocation list for clients,
/// ends with an error even if it succeeds, because it is planned only when the rest of the change is
/// impossible. `before` has the facts from before the step, and `performed_steps` has the steps that this run
/// has performed.
pub(super) fn withdraw(
    world: &mut dyn World,
    goal: &Goal,
    step: &Step,
    before: &Facts,
    approved: &Plan,
    performed_steps: &[Step],
    timeout: Duration,
) -> Result<(), String> {
    let mut failures = Failures::default();
    failures.perform_step(world, step, before, timeout);
    if failures.hosts.is_empty() && failures.verification_error.is_none() && step.action != Action::ClientList
    {
        return Ok(());
    }
    Err(failures.finish_withdrawals(world, goal, approved, performed_steps.to_vec(), timeout))
}

/// What has gone wrong in the steps that withdraw access.
#[derive(Default)]
struct Failures {
    /// The machines on which a step has failed, each with the error. They count as unreachable from then on.
    hosts: BTreeMap<String, String>,
    /// Set if a machine no longer responds after a step has installed files on it. The same files could stop
    /// the other machines, so from then on only `Action::ClientList` runs.
    verification_error: Option<String>,
}

impl Failures {
    fn perform_step(&mut self, world: &mut dyn World, step: &Step, before: &Facts, timeout: Duration) {
        let mut done = step.clone();
        done.hosts.retain(|host| {
            let result = world.perform(step.action, host, before);
            result.map_err(|why| self.hosts.insert(host.clone(), why)).is_ok()
        });
        if let Err(why) = verify(world, &done, before, timeout) {
            self.verification_error.get_or_insert(why);
        }
    }

    /// Performs the remaining approved steps that withdraw access, as far as the plan still allows them.
    /// Returns the error message of the run.
    fn finish_withdrawals(
        mut self,
        world: &mut dyn World,
        goal: &Goal,
        approved: &Plan,
        mut performed_steps: Vec<Step>,
        timeout: Duration,
    ) -> String {
        // The loop yields the last lines of the message: what remains undone, and where revoked certificates
        // still work.
        let ending = loop {
            let mut facts = match world.observe() {
                Ok(facts) => facts,
                Err(why) => break vec![why],
            };
            let exposed = exposed(goal, &facts);
            facts.machines.extend(self.hosts.iter().map(|(host, why)| (host.clone(), Err(why.clone()))));
            // `left_out` has, by host, the reason why a machine will still differ from the folder. A reason
            // for the whole cluster has the empty host.
            let (next, left_out) = match plan(goal, &facts) {
                Ok(plan) => (plan.steps.into_iter().next(), plan.left_out),
                Err(why) => (None, [(String::new(), why)].into()),
            };
            // The candidates are the plan's next step, and the installation of the revocation list for
            // clients.
            let mut steps = next
                .into_iter()
                .filter(|_| self.verification_error.is_none())
                .chain(client_list(goal, &facts));
            let Some(step) = steps.find(|step| {
                step.action.withdraws() && why_not_approved(step, &performed_steps, approved).is_none()
            }) else {
                let others = left_out.into_iter().filter(|(host, _)| !self.hosts.contains_key(host));
                break others.map(|(_, why)| why).chain(exposed).collect();
            };
            world.report(&format!("[{0}/{0}] {1}", performed_steps.len() + 1, step.text));
            self.perform_step(world, &step, &facts, timeout);
            performed_steps.push(step);
        };
        let ending = ending.join("\n");
        let failures =
            self.hosts.iter().map(|(host, why)| format!("{host}: {why}")).chain(self.verification_error);
        let lines = failures.filter(|line| !ending.contains(line)).chain([ending.clone()]);
        Vec::from_iter(lines).join("\n").trim_end().to_owned()
    }
}

/// Returns sentences that name the machines that still accept revoked certificates, or may do so.
fn exposed(goal: &Goal, facts: &Facts) -> Vec<String> {
    let in_use = goal.reached(facts).filter(|(.., machine)| machine.is_in_use());
    // Index 1 selects the revocation list for peers.
    let for_peers =
        in_use.filter(|(_, config, machine)| config.new_revocations(&machine.config, 1).next().is_some());
    // `admitting_users` returns the machines that still accept a user's revoked certificate. The function
    // `listed` joins names with commas.
    let places = [
        ("users", listed(goal.admitting_users(facts))),
        ("machines", listed(for_peers.map(|(host, ..)| host))),
    ];
    let places = places.into_iter().filter(|(_, hosts)| !hosts.is_empty());
    let unknown = goal
        .configs
        .iter()
        .filter(|(host, config)| facts.machine(host).is_none() && config.has_revocations());
    let unknown = listed(unknown.map(|(host, _)| host));
    let unknown =
        (!unknown.is_empty()).then(|| format!("Revoked certificates may still be accepted by {unknown}."));
    places
        .map(|(whose, hosts)| format!("The revoked certificates of {whose} are still accepted by {hosts}."))
        .chain(unknown)
        .collect()
}
