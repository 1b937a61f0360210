//! Carries out an approved plan. A run observes the machines before each step, and checks the result after
//! it.
//!
//! A step *withdraws* access if it installs certificates or revocation lists, removes a member or disables a
//! service. Such steps need no package, and continue on the other machines after one machine has failed.

mod failures;

use std::collections::BTreeSet;
use std::time::Duration;

use super::facts::{Facts, Goal, Hosts, listed};
use super::plan::{Action, Plan, Step, may_restart, plan};
use super::refusals::is_empty;

/// How long a started machine must stay ready before the run continues with the next one.
const PROBATION: Duration = Duration::from_secs(10);
/// How long planning is retried while it fails or yields a plan that was not approved, as it can during an
/// election.
const SETTLING: Duration = Duration::from_secs(30);

pub(super) const UNFINISHED: &str = "The creation of the cluster has not finished";

/// What the folder records about the creation of its cluster.
#[derive(Clone, Copy)]
pub(super) enum Milestone {
    /// The step that creates the cluster is about to be performed.
    Begun,
    /// A machine has data.
    Exists,
    /// Authentication is on.
    Finished,
}

/// Everything that a run observes and changes: the machines, the cluster and the folder. Tests implement it
/// with a model.
pub(super) trait World {
    /// Observes all machines. Fails if the SSH session to a machine is lost, because the machine's lock is
    /// then lost too.
    fn observe(&mut self) -> Result<Facts, String>;
    /// Copies to each of these machines the package that it needs.
    fn upload(&mut self, hosts: &Hosts, facts: &Facts) -> Result<(), String>;
    /// Performs an action on `host`, which is empty for an action on the whole cluster. Changes nothing if
    /// the lock of any machine is lost.
    fn perform(&mut self, action: Action, host: &str, facts: &Facts) -> Result<(), String>;
    /// Puts back the files that [`Action::Restart`] has replaced, and restarts the service if `restarts` is
    /// set.
    fn put_back(&mut self, host: &str, restarts: bool) -> Result<(), String>;
    /// Revokes the certificates of these machines in the folder, and ends the SSH sessions to them. Returns
    /// the new revocation lists for clients and for peers.
    fn revoke(&mut self, hosts: &Hosts) -> Result<[Option<BTreeSet<String>>; 2], String>;
    fn record(&mut self, milestone: Milestone) -> Result<(), String>;
    fn report(&mut self, line: &str);
    /// Waits before the next observation.
    fn pause(&mut self);
    fn now(&self) -> Duration;
}

/// Runs until no step is left, and returns the final, empty plan. Each approved step is performed at most
/// once.
pub(super) fn run(
    world: &mut dyn World,
    goal: &Goal,
    approved: &Plan,
    timeout: Duration,
) -> Result<Plan, String> {
    let goal = &mut goal.clone();
    let mut performed_steps = Vec::new();
    let mut last_progress = world.now();
    let mut has_uploaded = false;
    let mut is_existence_recorded = goal.exists;
    let mut is_creating = goal.history.is_creating;
    loop {
        let facts = world.observe()?;
        let mut plan =
            match plan(goal, &facts).and_then(|plan| require_approved(plan, &performed_steps, approved)) {
                Ok(plan) => plan,
                Err(why) if world.now() > last_progress + SETTLING => return Err(why),
                Err(_) => {
                    world.pause();
                    continue;
                }
            };
        // The folder records the cluster as soon as a machine shows a sign of it, so that it is never created
        // twice.
        if !is_existence_recorded && !is_empty(goal, &facts) {
            world.record(Milestone::Exists)?;
            is_existence_recorded = true;
        }
        if is_creating && facts.quorum().is_some_and(|quorum| quorum.has_authentication == Some(true)) {
            world.record(Milestone::Finished)?;
            is_creating = false;
        }
        if plan.steps.is_empty() {
            return Ok(plan);
        }
        let step = plan.steps.remove(0);
        let may_install = !step.action.withdraws() && step.action != Action::Revoke;
        // All packages are uploaded once, before the first step that may install one. An upload is slow, so
        // the machines are then observed again.
        if may_install && !std::mem::replace(&mut has_uploaded, true) {
            let planned = |host: &&String| approved.steps.iter().any(|step| step.hosts.contains(*host));
            let outdated = goal.reached(&facts).filter(|(.., machine)| goal.new_package(machine).is_some());
            let hosts = Hosts::from_iter(outdated.map(|(host, ..)| host).filter(planned).cloned());
            if !hosts.is_empty() {
                world.upload(&hosts, &facts)?;
                last_progress = world.now();
                continue;
            }
        }
        if step.action == Action::Create {
            world.record(Milestone::Begun)?;
            is_creating = true;
        }
        // The step is printed in the words that the operator has approved, if the approved plan has it.
        let planned =
            approved.steps.iter().find(|one| (one.action, &one.hosts) == (step.action, &step.hosts));
        let number = performed_steps.len() + 1;
        world.report(&format!("[{number}/{}] {}", number + plan.steps.len(), planned.unwrap_or(&step).text));
        performed_steps.push(step.clone());
        if step.action == Action::Revoke {
            goal.revoke(&step.hosts, &world.revoke(&step.hosts)?);
            let in_use = goal.reached(&facts).filter(|(.., machine)| machine.is_in_use());
            let lists = Step {
                action: Action::Lists,
                hosts: in_use.map(|(host, ..)| host.clone()).collect(),
                ..step
            };
            // `failures::withdraw` performs a step that withdraws access, and goes on if a machine fails.
            failures::withdraw(world, goal, &lists, &facts, approved, &performed_steps, timeout)?;
        } else if step.action.withdraws() {
            failures::withdraw(world, goal, &step, &facts, approved, &performed_steps, timeout)?;
        } else {
            perform_step(world, goal, &step, &facts, timeout)?;
        }
        last_progress = world.now();
    }
}

/// The result of the command. It fails if the final plan *leaves out* a machine, which then still differs
/// from the folder, or if the folder records an unfinished creation.
pub(super) fn outcome(plan: &Plan, is_creating: bool) -> Result<(), String> {
    let lines =
        Vec::from_iter(plan.left_out.values().map(String::as_str).chain(is_creating.then_some(UNFINISHED)));
    if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
}

/// Whether the approval of the step `approved` also permits `step`.
fn covers(approved: &Step, step: &Step) -> bool {
    // An approved start or join also covers the steps for a running machine, because the machine may have
    // come up by itself, with its earlier files. An approval of both revocation lists covers the clients'
    // list alone.
    let is_part = matches!(approved.action, Action::Start | Action::Join)
        && matches!(
            step.action,
            Action::Join | Action::Snapshot | Action::Upgrade | Action::Restart | Action::Files
        )
        || (approved.action, step.action) == (Action::Lists, Action::ClientList);
    (approved.action == step.action || is_part) && approved.hosts.is_superset(&step.hosts)
}

/// Fails if a new plan leaves out a machine, or begins with a step, that the operator has not approved.
fn require_approved(plan: Plan, performed_steps: &[Step], approved: &Plan) -> Result<Plan, String> {
    let new = Vec::from_iter(
        plan.left_out
            .iter()
            .filter(|(host, _)| !approved.left_out.contains_key(*host))
            .map(|(_, why)| why.as_str()),
    );
    if !new.is_empty() {
        return Err(new.join("\n"));
    }
    plan.steps
        .first()
        .and_then(|step| why_not_approved(step, performed_steps, approved))
        .map_or(Ok(plan), Err)
}

/// If a step was not approved, or was already performed, returns the error message for it.
fn why_not_approved(step: &Step, performed_steps: &[Step], approved: &Plan) -> Option<String> {
    if performed_steps.iter().any(|one| one.action == step.action && one.hosts.is_superset(&step.hosts)) {
        Some(format!("a step that was already done is needed again: {}", step.text))
    } else if !approved.steps.iter().any(|one| covers(one, step)) {
        Some(format!("the machines now need a step that was not in the confirmed plan: {}", step.text))
    } else {
        None
    }
}

/// Performs a step on each of its machines, and verifies the result. After a failed restart, it restores the
/// previous settings. `before` has the facts from before the step.
fn perform_step(
    world: &mut dyn World,
    goal: &Goal,
    step: &Step,
    before: &Facts,
    timeout: Duration,
) -> Result<(), String> {
    if step.hosts.is_empty() {
        return world.perform(step.action, "", before);
    }
    for host in &step.hosts {
        world.perform(step.action, host, before).map_err(|why| format!("{host}: {why}"))?;
    }
    let Err(why) = verify(world, step, before, timeout) else { return Ok(()) };
    match step.hosts.first() {
        Some(host) if step.action == Action::Restart => {
            // A run that has lost a lock changes nothing more.
            let Ok(facts) = world.observe() else { return Err(why) };
            let restarts = may_restart(goal, &facts, host);
            world.report(&format!("      {why}\n      Restoring the previous settings of {host}"));
            let outcome = match world.put_back(host, restarts) {
                Err(error) => format!("The machine's previous settings could not be restored: {error}"),
                Ok(()) if !restarts => {
                    "The machine's previous settings were restored, and take effect at its next start"
                        .to_owned()
                }
                Ok(()) => match verify(world, step, before, timeout) {
                    Ok(()) => {
                        "The machine's previous settings were restored, and it is serving again".to_owned()
                    }
                    Err(why) => format!("The machine's previous settings were restored, but {why}"),
                },
            };
            Err(format!("{why}\n{outcome}"))
        }
        _ => Err(why),
    }
}

/// Waits until started machines have served for a while, and until those with new certificates accept a
/// connection.
fn verify(world: &mut dyn World, step: &Step, before: &Facts, timeout: Duration) -> Result<(), String> {
    let starts = step.action.starts();
    if !starts && !step.action.is_reloaded() {
        return Ok(());
    }
    // After a reload of files, a server has to respond only if it did so before.
    let is_healthy = |facts: &Facts, host: &str| match starts {
        true => facts.is_ready(host),
        false => facts.server(host).is_some() || before.server(host).is_none(),
    };
    let began = world.now();
    // `first` holds the process ID of each host's service at the first observation. A different ID later
    // means that the service has exited.
    let mut first = None;
    let mut ready_since = None;
    let mut reported = began;
    loop {
        let facts = world.observe()?;
        let now = world.now();
        let processes = Vec::from_iter(step.hosts.iter().map(|host| facts.process(host).map(|one| one.id)));
        for ((host, id), first) in
            step.hosts.iter().zip(&processes).zip(first.get_or_insert(processes.clone()))
        {
            if let Some(Err(why)) = facts.machines.get(host) {
                return Err(format!("{host}: {why}"));
            } else if starts && (id.is_none() || id != first) {
                let status = facts.machine(host).map_or("", |machine| &machine.status);
                return Err(format!(
                    "the service on {host} has exited{status}. Run `sudo journalctl -u cairn` there to see \
                     the server log"
                ));
            }
        }
        if let Some((old, new)) =
            before.quorum().zip(facts.quorum()).filter(|(old, new)| !new.alarms.is_subset(&old.alarms))
        {
            return Err(format!(
                "the cluster raised the alarm {} during this step. Run `cairn status` for details",
                listed(new.alarms.difference(&old.alarms))
            ));
        }
        match step.hosts.iter().find(|host| !is_healthy(&facts, host)) {
            None if !starts
                || step.action == Action::Create
                || now >= *ready_since.get_or_insert(now) + PROBATION =>
            {
                return Ok(());
            }
            None => {}
            Some(host) => {
                let why = format!(
                    "{host} is not ready after {} s: {}",
                    (now - began).as_secs(),
                    facts.why_not_ready(host)
                );
                if now > began + timeout {
                    return Err(why);
                } else if now > reported + 2 * PROBATION {
                    world.report(&format!("      {why}"));
                    reported = now;
                }
                ready_since = None;
            }
        }
        world.pause();
    }
}
