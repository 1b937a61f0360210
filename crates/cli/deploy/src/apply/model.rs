//! A randomized test of `apply`. It generates folders, machines and *jobs*, which are changes that an
//! operator makes. It runs a job once undisturbed, and then with a fault at each of its events. After some of
//! these faults, another operator runs `apply` with a stale copy of the folder. `model/world.rs` asserts that
//! each step is safe. This file asserts that a run follows its plan, and that jobs finish.
//!
//! A job is *sound* if a healthy cluster must be able to finish it. An *event* is a request of the run to the
//! model, such as an observation or a step. The model's server exits or hangs if its log level or binary is
//! named `exits` or `hangs`.

#![allow(clippy::unwrap_used)]

mod examples;
mod guarantees;
mod world;

use std::collections::BTreeSet;
use std::time::Duration;

use testkit::{Random, seeds};

use super::facts::{Config, Data, Goal, Hosts, Package, Tls};
use super::fitness::first_plan;
use super::plan::{Action, Plan};
use super::run::{World as _, outcome, run};
use crate::env_file::{Variables, value};
use crate::folder::settings_digest;
use crate::folder::texts::{JOIN, STANDBYS, STATE};
use world::{Fault, Model, Node};

/// An operator's copy of the cluster folder.
#[derive(Clone, Default)]
struct Operator {
    goal: Goal,
    /// The settings that all machines share.
    shared: Variables,
    tls: Tls,
    /// The revoked certificates of users.
    users: BTreeSet<String>,
    /// All [`contents`] that this folder has ever had.
    known: BTreeSet<String>,
}

/// The parts of a configuration by which the test detects overwritten changes: the digests of the files, and
/// the log level.
fn contents(config: &Config) -> BTreeSet<String> {
    config.digests.values().chain(config.variables.get("ETCD_LOG_LEVEL")).cloned().collect()
}

impl Operator {
    fn set(&mut self, name: &str, value: &str) {
        self.shared.insert(name.to_owned(), value.to_owned());
    }

    fn issue(&mut self, host: &str, number: u64) {
        let serial = format!("{host}-{number}");
        self.goal.holders.insert(serial.clone(), host.to_owned());
        self.goal.configs.entry(host.to_owned()).or_default().digests.insert("peer.crt".to_owned(), serial);
    }

    fn renew(&mut self, number: u64) {
        self.goal.configs.clone().keys().for_each(|host| self.issue(host, number));
    }

    fn revoke(&mut self, host: &str) {
        let serials =
            self.goal.holders.iter().filter(|(_, holder)| *holder == host).map(|(serial, _)| serial.clone());
        self.tls.revoked.as_mut().unwrap().extend(serials);
    }

    fn remove(&mut self, host: &str) {
        self.goal.configs.remove(host);
        self.goal.standbys.remove(host);
        self.goal.history.removed.insert(host.to_owned());
    }

    /// Derives each machine's configuration and records its digests, as reading a real folder does.
    fn derive(&mut self) {
        let members = Vec::from_iter(self.goal.members().cloned()).join(",");
        let standbys = Vec::from_iter(self.goal.standbys.clone()).join(",");
        for (host, config) in &mut self.goal.configs {
            let list = if self.goal.standbys.contains(host) { "ETCD_REPLICA_OF" } else { JOIN };
            config.variables = self.shared.clone();
            config
                .variables
                .extend([(list.to_owned(), members.clone()), (STANDBYS.to_owned(), standbys.clone())]);
            config.digests.insert("peer-ca.crt".to_owned(), format!("{:?}", self.tls.cas));
            config.tls = [
                Tls {
                    cas: [String::new()].into(),
                    issuer: Some(String::new()),
                    revoked: Some(self.users.clone()),
                    ..Tls::default()
                },
                self.tls.clone(),
            ];
            let settings = settings_digest(&config.variables, self.goal.history.is_complete);
            self.goal
                .history
                .written
                .entry(host.clone())
                .or_default()
                .extend(config.digests.values().cloned().chain([settings]));
            self.known.extend(contents(config));
        }
    }
}

impl Model {
    /// Creates empty machines, and a folder that lists them.
    fn new(members: usize, standbys: usize) -> Model {
        let mut model = Model::default();
        let operator = &mut model.operator;
        operator.tls = Tls {
            cas: ["ca".to_owned()].into(),
            issuer: Some("ca".to_owned()),
            revoked: Some([].into()),
            has_expired: false,
        };
        operator.set(STATE, "existing");
        operator.set("ETCD_CLUSTER_SECRET", "s3cret");
        operator.set("ETCD_LISTEN_CLIENT_URLS", "https://0.0.0.0:2379");
        operator.set("ETCD_PEER_TRUSTED_CA_FILE", "/etc/cairn/peer-ca.crt");
        (operator.goal.creates, operator.goal.packages) = (true, vec![Package::default()]);
        (0..members + standbys).for_each(|number| model.add(number >= members));
        model
    }

    fn add(&mut self, is_standby: bool) {
        let host = format!("m{}", self.nodes.len());
        self.node(&host);
        self.operator.issue(&host, 0);
        self.operator.goal.standbys.extend(is_standby.then_some(host));
    }

    /// Draws a random job, and changes the folder or the machines for it. Returns whether the job is sound.
    fn draw_job(&mut self, random: &mut Random) -> bool {
        let number = random.next_u64();
        let operator = &mut self.operator;
        let host = random.pick(&Vec::from_iter(operator.goal.configs.keys().cloned()));
        let size = operator.goal.members().count();
        let is_standby = operator.goal.standbys.contains(&host);
        let mut is_sound = true;
        match random.below(18) {
            0 => operator.renew(number),
            1 => operator.goal.packages[0].binary = number.to_string(),
            2 => self.add(random.one_in(2)),
            3 if size > 1 => operator.remove(&host),
            // A machine is replaced by a new one. In job 5 its certificates are also revoked, and in job 6 it
            // has lost power.
            job @ 4..=6 if size > 1 => {
                operator.remove(&host);
                if job == 5 {
                    operator.revoke(&host);
                    operator.goal.revoked.insert(host.clone());
                } else if job == 6 {
                    self.suffer(Fault::PowerCut, &host);
                }
                self.add(is_standby);
                is_sound = size > 2;
                if job == 5 && random.one_in(2) {
                    let other = self.operator.goal.members().next().cloned().unwrap();
                    self.suffer(Fault::Crash, &other);
                    is_sound = false;
                }
            }
            7 => {
                operator.revoke(&host);
                operator.issue(&host, number);
            }
            // A machine is wiped, and the operator gives up its data with `--overwrite`.
            8 => {
                operator.goal.overwrite.insert(host.clone());
                *self.node(&host) = Node::default();
                is_sound = size > 2;
            }
            9 => {
                operator.set("ETCD_LOG_LEVEL", random.pick(&["exits", "hangs"]));
                is_sound = false;
            }
            10 => (operator.goal.packages[0].binary, is_sound) = ("exits".to_owned(), false),
            // The next round of a rotation of the cluster secret. Two rounds in one run must be refused.
            11 => {
                let old = value(&operator.shared, "ETCD_CLUSTER_SECRET").to_owned();
                operator.set(
                    "ETCD_CLUSTER_SECRET",
                    old.split_once(',').map_or(&format!("s3cret{number},{old}"), |(new, _)| new),
                );
            }
            // The next round of a replacement of the CA: add the new CA, sign with it, or drop the old CA.
            12 => {
                let newest = operator.tls.cas.last().cloned().unwrap();
                match operator.tls.cas.len() {
                    1 => _ = operator.tls.cas.insert(newest + "+"),
                    _ if operator.tls.issuer.replace(newest.clone()) == Some(newest) => {
                        _ = operator.tls.cas.pop_first()
                    }
                    _ => operator.renew(number),
                }
            }
            // The secret or the CA is replaced at once, which must be refused.
            13 => {
                match random.one_in(2) {
                    true => operator.set("ETCD_CLUSTER_SECRET", "other s3cret"),
                    false => {
                        (operator.tls.cas, operator.tls.issuer) =
                            ([number.to_string()].into(), Some(number.to_string()))
                    }
                }
                operator.renew(number);
                is_sound = false;
            }
            14 => self.nodes.values_mut().for_each(|node| node.machine.process = None),
            // The data seem to be gone. Either all machines are off and the folder lists new ones instead
            // (`is_moved`), or all data disks are unmounted.
            15 if operator.goal.exists => {
                let is_moved = random.one_in(2);
                (operator.goal.exists, operator.goal.creates, is_sound) = (random.one_in(2), true, false);
                operator.goal.overwrite.clear();
                for host in Vec::from_iter(operator.goal.configs.keys().cloned()) {
                    self.suffer(if is_moved { Fault::PowerCut } else { Fault::Crash }, &host);
                    if is_moved {
                        self.operator.remove(&host);
                        self.add(false);
                    } else {
                        self.node(&host).machine.data = Data::None;
                    }
                }
            }
            16 => _ = operator.users.insert(number.to_string()),
            _ => operator.set("ETCD_LOG_LEVEL", &number.to_string()),
        }
        is_sound
    }

    fn dry_run(&mut self) -> Result<Plan, String> {
        self.first_plan().map(|(_, plan)| plan)
    }

    fn first_plan(&mut self) -> Result<(Goal, Plan), String> {
        self.operator.derive();
        self.sessions =
            self.operator.goal.contacted().filter(|host| self.accepts_ssh(host)).cloned().collect();
        (self.events, self.performed) = (0, BTreeSet::new());
        (self.has_lost_lock, self.has_failed, self.has_revoked, self.failure) = (false, false, false, None);
        let facts = self.observe()?;
        first_plan(&self.operator.goal, &facts)
    }

    /// Runs `apply`, and asserts that it performs only planned steps. After a success, it also asserts that
    /// the machines match the folder.
    fn apply(&mut self) -> Result<(), String> {
        let (goal, approved) = self.first_plan()?;
        let result = run(self, &goal, &approved, Duration::from_secs(40));
        let hosts = |hosts: &Hosts| if hosts.is_empty() { [String::new()].into() } else { hosts.clone() };
        let planned = BTreeSet::from_iter(
            approved
                .steps
                .iter()
                .flat_map(|step| hosts(&step.hosts).into_iter().map(|host| (step.action, host))),
        );
        for (action, host) in self.performed.difference(&planned) {
            // Three kinds of steps need not be in the plan: a snapshot, the clients' half of a planned
            // installation of both revocation lists, and any step but a removal on a machine that was to be
            // started.
            let was_to_start =
                [Action::Start, Action::Join].iter().any(|start| planned.contains(&(*start, host.clone())));
            let is_part_of_lists =
                *action == Action::ClientList && planned.contains(&(Action::Lists, host.clone()));
            assert!(
                *action == Action::Snapshot || is_part_of_lists || *action != Action::Remove && was_to_start
            );
        }
        let plan = result?;
        outcome(&plan, self.operator.goal.history.is_creating)?;
        assert_eq!(self.voters, goal.members().cloned().collect());
        for (host, config) in &self.operator.goal.configs {
            let machine = &self.nodes[host].machine;
            assert!(
                machine.config == *config
                    && machine.is_enabled
                    && machine.binary.as_ref() == Some(&goal.packages[0].binary),
                "{host}"
            );
            assert_eq!(self.nodes[host].trusted, config.tls[1].cas, "{host} has not restarted");
            let process = machine.process.as_ref().filter(|process| !process.is_starting).unwrap();
            assert!(
                ["ETCD_LOG_LEVEL", "ETCD_CLUSTER_SECRET"]
                    .iter()
                    .all(|name| process.variables.get(*name) == config.variables.get(*name))
            );
        }
        assert!(self.has_authentication);
        goal.complete(&mut self.operator.goal.history, &plan.absent);
        for host in goal.history.removed.difference(&goal.revoked) {
            let is_remembered = self.operator.goal.history.removed.contains(host);
            assert!(is_remembered || !self.nodes[host].machine.is_enabled, "{host} is forgotten");
            assert_ne!(
                is_remembered,
                self.operator.goal.revoked.contains(host),
                "{host} and its certificates"
            );
        }
        let Goal { revoked, history, .. } = &mut self.operator.goal;
        revoked.retain(|host| history.removed.contains(host));
        (self.operator.goal.overwrite, self.operator.goal.creates) = (Hosts::new(), false);
        Ok(())
    }

    /// Ends the fault of `host`, whose state before the fault was `earlier`, and lets some time pass.
    fn heal(&mut self, host: &str, earlier: &Node) {
        let node = self.node(host);
        let boots = node.is_off && !earlier.is_off && node.machine.is_enabled;
        (node.is_off, node.lacks_ssh, node.is_full) = (earlier.is_off, earlier.lacks_ssh, false);
        if boots {
            self.start(host);
        }
        (0..3).for_each(|_| self.pause());
    }
}

#[test]
fn no_fault_makes_a_run_unsafe_and_the_next_run_finishes() {
    let mut resumed = 0;
    let mut refused = 0;
    let sample = seeds::each(0..300, |seed| {
        let random = &mut Random::new(seed);
        let mut model = Model::new(random.pick(&[1, 2, 3, 3, 3, 3, 4, 5]), random.pick(&[0, 0, 1, 2]));
        let mut stale = model.operator.clone();
        let mut is_sound = true;
        for _ in 0..random.below(8) {
            let steps = model.dry_run().unwrap().steps;
            model.apply().unwrap();
            assert_eq!(
                model.performed.len(),
                steps.iter().map(|step| step.hosts.len().max(1)).sum::<usize>(),
                "{steps:#?}"
            );
            assert!(model.dry_run().unwrap().steps.is_empty());
            (stale, is_sound) = (model.operator.clone(), model.draw_job(random));
            if !is_sound {
                break;
            }
        }
        let hosts = Vec::from_iter(model.operator.goal.contacted().cloned());
        let faults = [Fault::PowerCut, Fault::Crash, Fault::NoSsh];
        match random.below(6) {
            0 if is_sound => is_sound = model.draw_job(random),
            1 | 2 => model.suffer(random.pick(&faults), &random.pick(&hosts)),
            3 => model.cut = [random.pick(&hosts), random.pick(&hosts)].into(),
            _ => {}
        }
        let mut undisturbed = model.clone();
        let finishes = undisturbed.apply().is_ok() && is_sound && model.cut.is_empty();
        for event in 1..=undisturbed.events {
            let of_the_run = [
                Fault::Interruption,
                Fault::LostLock,
                Fault::FullDisk,
                Fault::EarlyFailure,
                Fault::LateFailure,
            ];
            for fault in [random.pick(&of_the_run), random.pick(&faults)] {
                let mut world = model.clone();
                let host = random.pick(&hosts);
                world.fault = Some((event, fault, host.clone()));
                let _ = world.apply();
                world.fault = None;
                let mut has_stale_operator_written = false;
                if random.one_in(2) {
                    let own = std::mem::replace(&mut world.operator, stale.clone());
                    world.operator.set("ETCD_LOG_LEVEL", "rival");
                    refused += u64::from(world.apply().is_err_and(|why| why.contains("newest copy")));
                    (world.operator, has_stale_operator_written) = (own, !world.performed.is_empty());
                } else {
                    let _ = world.apply();
                }
                world.heal(&host, &model.nodes[&host]);
                // If a dry run advises starting the machine, and it ran before the fault, the operator starts
                // it.
                let advice = world.dry_run().map_or_else(|why| why, |plan| plan.notes.concat());
                if (advice.contains("First start")
                    || advice.contains(&format!("{host} is stopped, but counts")))
                    && model.nodes[&host].machine.process.is_some()
                {
                    world.start(&host);
                    world.heal(&host, &model.nodes[&host]);
                }
                match world.apply() {
                    Ok(()) => resumed += 1,
                    Err(why) => {
                        assert!(
                            !finishes || has_stale_operator_written,
                            "{fault:?} of {host} at {event}: {why}"
                        )
                    }
                }
            }
        }
    });
    sample.reached("resumed jobs", resumed, 2_500);
    sample.reached("refusals of a stale folder", refused, 500);
}
