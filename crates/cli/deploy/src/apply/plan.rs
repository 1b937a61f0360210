//! The plan: a pure function of the folder and the facts.
//!
//! Each step assumes that the steps before it have succeeded. So only the first step rests on facts alone,
//! and a run performs only that one before it observes and plans again. The steps have this order:
//!
//! 1. Install new certificates on all machines, and then new revocation lists. This needs no quorum.
//! 2. Start the stopped members together, with the new files and package, or create the cluster.
//! 3. Remove dead members, add new ones singly, and remove living ones. Stop and revoke the removed machines,
//!    and start the standbys.
//! 4. Restart the standbys, the followers and the leader: first all for the package, after a snapshot, and
//!    then for the settings.
//! 5. Install the remaining changes that need no restart, such as a new list of machines in the settings.
//!
//! The *package* is the release of Cairn that is to be installed. A machine is *ready* if its server serves
//! linearizable reads. A removed member is *living* if it is ready, and *dead* otherwise. To *leave out* a
//! machine is to record why this run cannot make it match the folder.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::{Data, Facts, Goal, Hosts, Machine, Share, listed};
use super::{fitness, refusals};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    /// Installs the certificate files that a running server reloads.
    Certificates,
    /// Installs both revocation lists.
    Lists,
    /// Installs only the revocation list for clients, which cannot cost the quorum.
    ClientList,
    /// Installs all files, and the package if there is a new one. Starts nothing.
    Prepare,
    /// Like `Start`, with settings that allow a new cluster.
    Create,
    /// Like `Prepare`, and then starts the service, unless it already runs with these files and this package.
    Start,
    /// Like `Start`, for a machine that is not a member yet.
    Join,
    /// Adds the user `root`, and enables authentication.
    Authenticate,
    /// Removes a member from the cluster.
    Remove,
    /// Stops and disables the service of a removed machine.
    Disable,
    /// Revokes the certificates of removed machines in the folder, and installs the revocation lists on all
    /// other machines.
    Revoke,
    Snapshot,
    /// Installs the package, and restarts.
    Upgrade,
    /// Installs all files, and restarts.
    Restart,
    /// Installs all files, and enables the service.
    Files,
}

#[derive(Clone, Debug)]
pub(super) struct Step {
    pub action: Action,
    /// The machines of the step. Empty if the step concerns the cluster as a whole.
    pub hosts: Hosts,
    pub text: String,
}

#[derive(Default)]
pub(super) struct Plan {
    pub steps: Vec<Step>,
    /// For each machine that will still differ from the folder after all steps, the reason. A reason that
    /// concerns the whole cluster has the empty host.
    pub left_out: BTreeMap<String, String>,
    pub notes: Vec<String>,
    /// The removed machines that are neither disabled nor revoked, and do not respond.
    pub absent: Hosts,
}

const MOVE_ASIDE: &str = "To replace that data with the cluster's, stop cairn.service there, move the \
                          subdirectory `member` out of the data directory, empty ETCD_WAL_DIR if it is set, \
                          and run `cairn apply` again";

pub(super) fn plan(goal: &Goal, facts: &Facts) -> Result<Plan, String> {
    refusals::check(goal, facts)?;
    // If SSH reaches too few machines for a safe change, the only possible step is to install the revocation
    // list for clients.
    if let Err(why) = refusals::reach(goal, facts) {
        let Some(step) = client_list(goal, facts).filter(|_| !goal.is_files_only) else { return Err(why) };
        return Ok(Plan { steps: vec![step], left_out: [(String::new(), why)].into(), ..Plan::default() });
    }
    let mut planner = Planner::new(goal, facts);
    planner.leave_out_unusable();
    if goal.is_files_only {
        planner.prepare();
        return Ok(planner.plan);
    }
    planner.certificates();
    planner.start();
    if planner.expects_quorum() {
        // Voters that are not ready are restarted first, because a member that its old settings keep from
        // serving would block all later steps.
        planner.restart_in_order(&Vec::from_iter(planner.voters.difference(&planner.ready).cloned()));
        planner.authenticate();
        planner.change_members();
        planner.revoke();
        planner.start_standbys();
        let mut order = Vec::from_iter(goal.configs.keys().cloned());
        order.sort_by_key(|host| {
            (!goal.standbys.contains(host), facts.server(host).is_some_and(|one| one.is_leader))
        });
        planner.restart_in_order(&order);
        planner.finish();
    }
    // Machines that match the folder can still be unhealthy, so their problems are noted.
    let problems = BTreeSet::from_iter(facts.servers.values().flatten().flat_map(|server| &server.problems));
    if !problems.is_empty() {
        planner.plan.notes.push(format!(
            "The cluster reports problems: {}. Run `cairn status` for details",
            listed(problems)
        ));
    }
    if facts.quorum().is_some_and(|quorum| quorum.alarms.contains("NOSPACE")) {
        planner.plan.notes.push(
            "The NOSPACE alarm is active, so the cluster rejects writes. Once all members have free space \
             below their quota, run `cairn alarm disarm`"
                .to_owned(),
        );
    }
    Ok(planner.plan)
}

/// The step that installs the revocation list for clients. It is possible even when no other step is.
pub(super) fn client_list(goal: &Goal, facts: &Facts) -> Option<Step> {
    let hosts = goal.admitting_users(facts);
    let text = format!("{}: install the revocation list for clients", listed(&hosts));
    (!hosts.is_empty()).then_some(Step { action: Action::ClientList, hosts, text })
}

/// Whether a machine can restart now.
pub(super) fn may_restart(goal: &Goal, facts: &Facts, host: &str) -> bool {
    let planner = Planner::new(goal, facts);
    facts.machine(host).is_some_and(|machine| machine.process.is_none())
        || !planner.voters.contains(host)
        || planner.voters.len() < 3
        || planner.why_others_unready(host).is_none()
}

struct Planner<'a> {
    goal: &'a Goal,
    facts: &'a Facts,
    plan: Plan,
    /// The voters after the steps that are planned so far. Without a quorum, this starts as the listed
    /// members that may have data.
    voters: Hosts,
    /// The machines that are ready after the steps that are planned so far.
    ready: Hosts,
}

impl<'a> Planner<'a> {
    fn new(goal: &'a Goal, facts: &'a Facts) -> Self {
        let may_vote =
            |host: &&String| facts.machine(host).is_none_or(|machine| machine.data == Data::Member);
        let voters = facts
            .quorum()
            .map_or_else(|| goal.members().filter(may_vote).cloned().collect(), |one| one.voters.clone());
        let ready = facts.servers.keys().filter(|host| facts.is_ready(host)).cloned().collect();
        Planner { goal, facts, plan: Plan::default(), voters, ready }
    }

    /// Records the machines that this run cannot change, each with the reason.
    fn leave_out_unusable(&mut self) {
        let Planner { goal, facts, .. } = *self;
        for (host, config) in &goal.configs {
            if let Some(Err(why)) = facts.machines.get(host) {
                let risk = if config.has_revocations() {
                    ". It may still accept revoked certificates until `cairn apply` has updated it"
                } else {
                    ""
                };
                self.leave_out(host, format!("is skipped: {}{risk}", why.trim_end_matches('.')));
            } else if let Some(why) = goal.unfit.get(host) {
                self.leave_out(host, why.clone());
            }
        }
        for host in goal.history.removed.difference(&goal.revoked) {
            if facts.machine(host).is_none() && facts.server(host).is_none() {
                self.plan.absent.insert(host.clone());
                self.plan.notes.push(format!(
                    "{host} was removed from the cluster folder but is unreachable, so its service is not \
                     disabled, and it could join again. Run `cairn apply` when it is back. If it is \
                     permanently lost, run `cairn cert revoke {host}`"
                ));
            }
        }
    }

    /// Plans the steps of `--files-only`.
    fn prepare(&mut self) {
        for (host, config, machine) in self.goal.reached(self.facts) {
            let differs = config.variables != machine.config.variables
                || config.new_files(&machine.config).next().is_some();
            if differs || config.has_new_lists(&machine.config) || self.goal.new_package(machine).is_some() {
                match machine.process {
                    Some(_) => self.leave_out(
                        host,
                        "is running, but --files-only changes only stopped machines. Stop cairn.service \
                         there first"
                            .to_owned(),
                    ),
                    None => self.add(Action::Prepare, [host], "install the files, and start nothing"),
                }
            }
        }
    }

    /// Plans the installation of new certificates and revocation lists, which needs no quorum.
    fn certificates(&mut self) {
        let mut outdated = Vec::new();
        for (host, config, machine) in
            self.goal.reached(self.facts).filter(|(.., machine)| machine.is_in_use())
        {
            let files = config.new_certificates(&machine.config);
            if !files.is_empty() {
                self.add(
                    Action::Certificates,
                    [host],
                    &format!("install {}, without a restart", listed(files)),
                );
                // A running server whose certificate has expired is expected to become ready with the new
                // certificate.
                if machine.process.is_some() && machine.config.tls.iter().any(|tls| tls.has_expired) {
                    self.ready.insert(host.clone());
                }
            }
            outdated.extend(config.has_new_lists(&machine.config).then_some(host));
        }
        if !outdated.is_empty() {
            self.add(Action::Lists, outdated, "install the revocation lists");
            // Machines whose certificates these lists revoke lose their peer connections.
            self.ready = &self.ready - &self.goal.cut_off(self.facts);
        }
    }

    /// Creates the cluster, or starts its stopped members together.
    fn start(&mut self) {
        let Planner { goal, facts, .. } = *self;
        // No machine shows a sign of an existing cluster.
        if refusals::is_empty(goal, facts) {
            self.voters = goal.members().cloned().collect();
            return self.add(
                Action::Create,
                goal.members(),
                "install the files, and create an empty cluster",
            );
        }
        // The cluster is known to be down if every member either responds without a quorum, or is seen to be
        // stopped or starting.
        let is_down = facts.quorum().is_none()
            && goal.members().all(|host| {
                let is_waiting =
                    |machine: &Machine| machine.process.as_ref().is_none_or(|one| one.is_starting);
                facts.server(host).is_some() || facts.machine(host).is_some_and(is_waiting)
            });
        let mut stopped = Vec::new();
        // The IDs of the restores from which the members' data comes. `Hosts` is only a set of strings here.
        let mut origins = Hosts::new();
        for (host, machine) in self.members().filter(|(_, machine)| machine.data == Data::Member) {
            origins.insert(machine.origin.clone());
            // A member that waits for a quorum with outdated settings or an old binary is started again with
            // the others.
            let is_stuck = is_down
                && facts.process(host).is_some_and(|one| one.is_starting)
                && goal.needs_restart(host, machine);
            if self.may_be_member(host) && (machine.process.is_none() || is_stuck) {
                stopped.push(host);
            }
        }
        let unreachable_standby =
            goal.standbys.iter().find(|host| facts.machine(host).is_none() && !goal.revoked.contains(*host));
        let risk = match unreachable_standby {
            _ if facts.quorum().is_some() => None,
            Some(standby) => Some(format!(
                "stays stopped, since the standby {standby} is unreachable and may have been promoted. If \
                 the standby was not promoted, run `sudo systemctl start cairn` on each member"
            )),
            None => (origins.len() > 1).then(|| {
                "stays stopped, since the members' data does not come from the same restore. Keep the \
                 restored data on one member, and move the data of the others aside: see docs/recover.md"
                    .to_owned()
            }),
        };
        match risk {
            Some(risk) => stopped.iter().for_each(|host| self.leave_out(host, risk.clone())),
            None if stopped.is_empty() => {}
            None => self.add(Action::Start, stopped, "install the files, and start with the existing data"),
        }
    }

    /// Whether the cluster has a quorum, or can be expected to have one after the steps planned so far. If
    /// not, all members are left out.
    fn expects_quorum(&mut self) -> bool {
        let facts = self.facts;
        if facts.quorum().is_some() {
            return true;
        }
        for host in &self.goal.history.removed {
            let is_stopped =
                |one: &Machine| one.is_enabled && one.data == Data::Member && one.process.is_none();
            self.plan.notes.extend(facts.machine(host).is_some_and(is_stopped).then(|| {
                format!(
                    "{host} is stopped, but counts towards the quorum until it is removed. If the cluster \
                     has no quorum without it, run `sudo systemctl start cairn` there"
                )
            }));
        }
        // The planned starts or certificates may restore the quorum, and then every running server becomes
        // ready.
        if !self.plan.steps.is_empty() && !self.ready.is_disjoint(&self.voters) {
            self.ready.extend(self.goal.configs.keys().filter(|host| facts.process(host).is_some()).cloned());
            return true;
        }
        for host in self.goal.members() {
            self.leave_out(host, format!("is not ready: {}", facts.why_not_ready(host)));
        }
        self.plan.notes.push(
            "No reachable member has a quorum. Check that this machine can connect to port 2379 of the \
             members. If most members have lost their data, see docs/recover.md"
                .to_owned(),
        );
        false
    }

    fn authenticate(&mut self) {
        let is_on = self.facts.quorum().and_then(|quorum| quorum.has_authentication);
        if self.goal.creates && is_on != Some(true) {
            self.add(Action::Authenticate, [], "add the user root, and enable authentication");
        } else if is_on == Some(false) {
            self.plan.notes.push(
                "Authentication is off. To enable it, run `cairn apply --create`, which keeps the existing \
                 data"
                    .to_owned(),
            );
        }
    }

    /// Removes dead members, adds new ones, and then removes living ones.
    fn change_members(&mut self) {
        let Planner { goal, facts, .. } = *self;
        let leaving = goal.history.removed.iter().filter(|host| self.may_be_member(host));
        let (living, mut dead): (Vec<_>, Vec<_>) = leaving.partition(|host| self.ready.contains(*host));
        let mut new = Vec::new();
        for (host, machine) in self.members() {
            // The cases are by the machine's data, whether its server runs, and whether it is a voter.
            match (machine.data, machine.process.is_some(), self.voters.contains(host)) {
                _ if goal.unfit.contains_key(host) => {}
                _ if self.has_step(host, &[Action::Create, Action::Start]) => {
                    _ = self.voters.insert(host.clone())
                }
                (Data::Member, _, true) => {}
                (Data::None, false, true) if !goal.overwrite.contains(host) => {
                    self.leave_out(
                        host,
                        format!(
                            "is a member without data. Mount its data disk. If the data is lost, pass \
                             --overwrite {host} to replace the member"
                        ),
                    );
                }
                // With `--overwrite`, a member that has lost its data is removed, and then joins again.
                (Data::None, false, true) => {
                    [&mut dead, &mut new].into_iter().for_each(|list| list.push(host))
                }
                (Data::None, ..) => new.push(host),
                // This is a learner that is still joining.
                (Data::Member, true, _) if self.may_be_member(host) => new.push(host),
                (Data::Replica, true, _) if self.ready.contains(host) => new.push(host),
                _ => self.leave_out(
                    host,
                    format!("has data that belongs to no current member of the cluster. {MOVE_ASIDE}"),
                ),
            }
        }
        for host in dead {
            let others = self.voters.iter().filter(|other| *other != host).cloned().collect();
            // A dead member may be removed although others are not ready, if the remaining voters can elect a
            // leader.
            let is_safe = facts.could_elect(&others, |other| self.ready.contains(other));
            self.remove(
                host,
                self.why_others_unready(host).filter(|_| !is_safe),
                "remove the member, which does not serve",
            );
        }
        // A machine that is already joining goes first, because a cluster accepts one learner at a time.
        new.sort_by_key(|host| !self.may_be_member(host));
        for host in new {
            match self.why_others_unready(host) {
                Some(why) => self.leave_out(host, format!("cannot join while {why}")),
                None if !goal.members().any(|other| other != host && self.voters.contains(other)) => {
                    self.leave_out(
                        host,
                        "cannot join, since the cluster folder lists none of the current members. Keep one \
                         current member among the hosts of `cairn init` until the new members have joined"
                            .to_owned(),
                    );
                }
                None => {
                    self.voters.insert(host.clone());
                    self.add(Action::Join, [host], "install the files, and join as a member");
                }
            }
        }
        for host in living {
            let not_joined = goal
                .members()
                .find(|other| !self.voters.contains(*other))
                .map(|other| format!("{other} has not joined"));
            self.remove(host, not_joined.or(self.why_others_unready(host)), "remove the member");
        }
        for host in &goal.history.removed {
            match facts.machine(host) {
                _ if self.voters.contains(host) || goal.revoked.contains(host) => {}
                Some(machine) if goal.owns(machine) && (machine.is_enabled || machine.process.is_some()) => {
                    self.add(Action::Disable, [host], "stop and disable the service, and keep the data");
                }
                None if facts.server(host).is_some() => self.leave_out(
                    host,
                    "was removed from the cluster folder and is still running, but SSH does not reach it. \
                     Run `sudo systemctl disable --now cairn` there"
                        .to_owned(),
                ),
                _ => {}
            }
        }
    }

    /// Plans the revocation of the removed machines that are stopped. An unreachable machine keeps its
    /// certificates: it may be in a lost region, and needs them to learn of a promotion.
    fn revoke(&mut self) {
        let Planner { goal, facts, .. } = *self;
        let is_stopped = |host: &&String| {
            self.has_step(host, &[Action::Disable])
                || !self.voters.contains(*host)
                    && facts.machine(host).is_some()
                    && facts.server(host).is_none()
        };
        let hosts = Vec::from_iter(goal.history.removed.difference(&goal.revoked).filter(is_stopped));
        if !hosts.is_empty() {
            self.add(Action::Revoke, hosts, "revoke the certificates");
        }
    }

    fn remove(&mut self, host: &String, blocker: Option<String>, text: &str) {
        match blocker {
            Some(why) => self.leave_out(host, format!("cannot be removed while {why}")),
            None => {
                self.voters.remove(host);
                self.add(Action::Remove, [host], text);
            }
        }
    }

    fn start_standbys(&mut self) {
        let goal = self.goal;
        for (host, _, machine) in goal.reached(self.facts).filter(|(host, ..)| goal.standbys.contains(*host))
        {
            if matches!(machine.data, Data::Member | Data::Outdated) {
                self.leave_out(
                    host,
                    format!(
                        "has the data of a former member, but is listed as a standby. That data may have \
                         writes that the cluster lacks. {MOVE_ASIDE}"
                    ),
                );
            } else if machine.process.as_ref().is_none_or(|one| one.is_starting)
                && !goal.unfit.contains_key(host)
            {
                self.add(Action::Start, [host], "install the files, and start as a standby");
            }
        }
    }

    /// Plans rolling restarts of the machines in `order`, one after the other. All machines are first
    /// restarted for the package, and only then for the settings, since an older release may not know the new
    /// settings.
    fn restart_in_order(&mut self, order: &[String]) {
        let Planner { goal, facts, .. } = *self;
        for (action, host) in [Action::Upgrade, Action::Restart]
            .into_iter()
            .flat_map(|action| order.iter().map(move |host| (action, host)))
        {
            let is_done = self.has_step(host, &[Action::Create, Action::Start, Action::Join, action])
                || self.plan.left_out.contains_key(host);
            let is_restartable = |machine: &&Machine| {
                goal.configs.contains_key(host) && machine.process.is_some() && machine.data != Data::None
            };
            let Some(machine) = facts.machine(host).filter(is_restartable).filter(|_| !is_done) else {
                continue;
            };
            let mut text = match (action, goal.new_package(machine), goal.changes(host, machine)) {
                (Action::Upgrade, Some(package), _) => {
                    let version = facts.server(host).map_or("the package", |server| &server.version);
                    format!("replace {version} by {}, and restart", package.path)
                }
                (Action::Restart, _, changes) if !changes.is_empty() => {
                    format!("restart with {}", listed(changes))
                }
                _ => continue,
            };
            if self.voters.contains(host) {
                if let Some(why) = self.why_others_unready(host) {
                    // A voter that is not ready is not left out here, because `plan` calls this function
                    // again after the removal of dead members.
                    if self.ready.contains(host) {
                        self.leave_out(host, format!("cannot restart while {why}"));
                    }
                    continue;
                }
                if self.voters.len() < 3 && goal.members().count() >= 3 && self.ready.contains(host) {
                    self.leave_out(
                        host,
                        "is not restarted until a third member has joined, since the cluster would lose its \
                         quorum"
                            .to_owned(),
                    );
                    continue;
                }
                text += if self.voters.len() < 3 {
                    ". The cluster is UNAVAILABLE during the restart"
                } else {
                    ""
                };
            }
            if action == Action::Upgrade
                && !facts.has_snapshot
                && !self.plan.steps.iter().any(|step| step.action == Action::Snapshot)
            {
                self.add(Action::Snapshot, [], "save a snapshot in the cluster folder");
            }
            self.add(action, [host], &text);
        }
    }

    /// Plans the remaining changes that need no restart, and leaves out the machines that will not be ready.
    fn finish(&mut self) {
        for (host, config, machine) in self.goal.reached(self.facts) {
            let is_written = self.has_step(host, &[Action::Start, Action::Join, Action::Restart])
                || self.plan.left_out.contains_key(host);
            let has_other_files =
                config.new_files(&machine.config).count() > config.new_certificates(&machine.config).len();
            if !self.ready.contains(host) {
                self.leave_out(host, format!("is not ready: {}", self.facts.why_not_ready(host)));
            } else if self.has_step(host, &[Action::Create]) {
                self.add(Action::Files, [host], "set ETCD_INITIAL_CLUSTER_STATE=existing, without a restart");
            } else if !is_written && (has_other_files || config.variables != machine.config.variables) {
                self.add(Action::Files, [host], "update the files, without a restart");
            } else if !is_written && !machine.is_enabled {
                self.add(Action::Files, [host], "enable the service");
            }
            self.plan.notes.extend(
                (machine.share == Share::Unmounted).then(|| format!("{host} {}", fitness::unmounted(config))),
            );
        }
        for host in self.goal.revoked.difference(&self.goal.history.removed) {
            self.plan.notes.push(format!(
                "{host} has revoked certificates, but the cluster folder still lists it. Run `cairn init \
                 --remove {host}`, and then `cairn apply`"
            ));
        }
    }

    /// If the voters other than `host` are not all ready and connected, returns the reason.
    fn why_others_unready(&self, host: &str) -> Option<String> {
        let others = || self.voters.iter().filter(|other| *other != host);
        if let Some(other) = others().find(|other| !self.ready.contains(*other)) {
            return Some(format!(
                "{other} is not ready. Get {other} running first. If {other} is permanently lost, run `cairn \
                 init --remove {other}`, and then `cairn apply`"
            ));
        }
        let ready_now = || others().filter(|other| self.facts.is_ready(other));
        ready_now().find_map(|one| {
            let other = ready_now().find(|other| {
                self.facts.server(one).is_some_and(|server| server.disconnected.contains(*other))
            })?;
            Some(format!(
                "{one} has no peer connection to {other}. Check the network and the peer port, 2380"
            ))
        })
    }

    fn members(&self) -> impl Iterator<Item = (&'a String, &'a Machine)> + use<'a> {
        let facts = self.facts;
        self.goal.members().filter_map(move |host| Some((host, facts.machine(host)?)))
    }

    /// Whether `host` is a voter or a learner. Without a quorum to query, this is assumed unless the machine
    /// is known to have no member's data.
    fn may_be_member(&self, host: &str) -> bool {
        let may_have_data = self.facts.machine(host).is_none_or(|machine| machine.data == Data::Member);
        self.facts.quorum().map_or(may_have_data, |quorum| quorum.members.contains_key(host))
    }

    fn has_step(&self, host: &str, actions: &[Action]) -> bool {
        self.plan.steps.iter().any(|step| actions.contains(&step.action) && step.hosts.contains(host))
    }

    fn add<'h>(&mut self, action: Action, hosts: impl IntoIterator<Item = &'h String>, text: &str) {
        let hosts = Hosts::from_iter(hosts.into_iter().cloned());
        let mut text =
            format!("{}: {text}", if hosts.is_empty() { "cluster".to_owned() } else { listed(&hosts) });
        if matches!(action, Action::Prepare | Action::Create | Action::Start | Action::Join) {
            // The new packages and the changes that the step's text names.
            let mut extras = Hosts::new();
            for (host, _, machine) in self.goal.reached(self.facts).filter(|(host, ..)| hosts.contains(*host))
            {
                extras.extend(self.goal.new_package(machine).map(|package| package.path.clone()));
                extras.extend(self.goal.changes(host, machine).into_iter().filter(|_| machine.is_in_use()));
            }
            text.extend((!extras.is_empty()).then(|| format!(", with {}", listed(extras))));
        }
        if action.starts() {
            self.ready.extend(hosts.clone());
        }
        self.plan.steps.push(Step { action, hosts, text });
    }

    fn leave_out(&mut self, host: &str, why: String) {
        self.plan.left_out.entry(host.to_owned()).or_insert(format!("{host} {why}"));
    }
}

impl Action {
    /// Whether this action starts or restarts the service on a machine. A service that already runs with the
    /// right settings is left alone, because it may be copying the cluster's data.
    pub(super) fn restarts(self, goal: &Goal, host: &str, machine: &Machine) -> bool {
        self.starts()
            && (self == Action::Create || machine.process.is_none() || goal.needs_restart(host, machine))
    }

    /// Whether the action only replaces files that a running server reloads.
    pub(super) fn is_reloaded(self) -> bool {
        matches!(self, Action::Certificates | Action::Lists | Action::ClientList)
    }

    /// Whether the action takes away the access of a machine or a user, or prepares that, as new certificates
    /// do before the old ones are revoked. Such a step needs no package, and is performed even after another
    /// machine has failed.
    pub(super) fn withdraws(self) -> bool {
        self.is_reloaded() || matches!(self, Action::Remove | Action::Disable)
    }

    /// Whether the action's machines must be ready afterwards.
    pub(super) fn starts(self) -> bool {
        matches!(self, Action::Create | Action::Start | Action::Join | Action::Upgrade | Action::Restart)
    }
}
