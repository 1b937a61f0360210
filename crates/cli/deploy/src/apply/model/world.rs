//! Machines and a cluster in memory. They perform every action that a run requests, and assert that it was
//! safe.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Operator;
use crate::apply::facts::{
    Config, Data, Facts, Hosts, Machine, Process, SECRET, Server, is_majority, secrets,
};
use crate::apply::plan::Action;
use crate::apply::run::{Milestone, World};
use crate::env_file::{Variables, value};
use crate::folder::settings_digest;
use crate::folder::texts::{JOIN, STATE};

#[derive(Clone, Default)]
pub(super) struct Node {
    pub machine: Machine,
    pub is_off: bool,
    pub lacks_ssh: bool,
    /// Whether the machine's disk is full.
    pub is_full: bool,
    /// Whether the machine cannot work: its ports are in use, its name does not resolve, or its directory is
    /// inaccessible.
    pub is_unfit: bool,
    /// All peer CAs that the process has trusted since its start. Connections that were accepted under any of
    /// them may still be open.
    pub trusted: BTreeSet<String>,
    /// The configuration before the last step, which `put_back` restores.
    earlier: Config,
    /// The simulated time at which the process has finished starting.
    serves_at: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Interruption,
    PowerCut,
    Crash,
    NoSsh,
    /// The SSH session to one machine ends, which releases the run's lock on that machine.
    LostLock,
    FullDisk,
    /// The next step fails at its first command.
    EarlyFailure,
    /// The next step fails once it has installed its files.
    LateFailure,
}

#[derive(Clone, Default)]
pub(super) struct Model {
    pub nodes: BTreeMap<String, Node>,
    pub voters: Hosts,
    pub has_authentication: bool,
    /// Two machines that cannot reach each other.
    pub cut: Hosts,
    pub operator: Operator,
    /// The machines to which this run has an SSH session, and whose lock it holds.
    pub sessions: Hosts,
    /// The fault to inject: the value of `events` at which it happens, its kind, and its host.
    pub fault: Option<(usize, Fault, String)>,
    /// How many events this run has had. An event is a request to the model, before which a fault can be
    /// injected.
    pub events: usize,
    pub has_lost_lock: bool,
    /// The `EarlyFailure` or `LateFailure` that the next step will have.
    pub failure: Option<Fault>,
    /// Whether a step of this run has failed.
    pub has_failed: bool,
    pub performed: BTreeSet<(Action, String)>,
    /// Whether this run has revoked the certificates of machines. That step also installs the revocation
    /// lists, so `Action::Lists` may then be repeated.
    pub has_revoked: bool,
    /// False if a fault has happened since the last observation. A run cannot know of such a fault, so the
    /// quorum is then not asserted.
    is_observed: bool,
    now: u64,
}

impl Model {
    pub(super) fn node(&mut self, host: &str) -> &mut Node {
        self.nodes.entry(host.to_owned()).or_default()
    }

    pub(super) fn start(&mut self, host: &str) {
        self.now += 1;
        let id = self.now;
        let node = self.node(host);
        let Machine { config, binary, process, .. } = &mut node.machine;
        // Tests simulate a broken setting or binary with the values `exits` and `hangs`.
        let exits =
            value(&config.variables, "ETCD_LOG_LEVEL") == "exits" || binary.as_deref() == Some("exits");
        *process = (!exits).then(|| Process {
            id,
            variables: config.variables.clone(),
            is_starting: true,
            ..Process::default()
        });
        node.trusted = config.tls[1].cas.clone();
        // A start lasts 1, 9 or 17 seconds, so that some starts outlast one `pause`.
        node.serves_at = id + 1 + id % 3 * 8;
    }

    fn setting(&self, host: &str, name: &str) -> &str {
        self.nodes[host].machine.process.as_ref().map_or("", |process| value(&process.variables, name))
    }

    fn runs(&self, host: &str) -> bool {
        let node = &self.nodes[host];
        node.machine.process.is_some()
            && self.now >= node.serves_at
            && self.setting(host, "ETCD_LOG_LEVEL") != "hangs"
    }

    fn are_linked(&self, one: &str, other: &str) -> bool {
        let accepts = |one: &str, other: &str| {
            let own = &self.nodes[one].machine.config.tls[1];
            let theirs = &self.nodes[other].machine.config;
            own.cas.contains(theirs.tls[1].issuer.as_ref().unwrap())
                && !own.revoked.as_ref().unwrap().contains(&theirs.digests["peer.crt"])
        };
        let secrets = |host| self.setting(host, "ETCD_CLUSTER_SECRET").split(',');
        self.runs(one)
            && self.runs(other)
            && (one == other || !self.cut.contains(one) || !self.cut.contains(other))
            && accepts(one, other)
            && accepts(other, one)
            && secrets(one).any(|secret| secrets(other).any(|second| secret == second))
    }

    /// The machines that reach the leader. The model's leader is the voter that is linked to the most
    /// machines, provided that these include a majority of the voters.
    fn served(&self) -> Hosts {
        let reached = |one: &String| {
            Hosts::from_iter(self.nodes.keys().filter(|other| self.are_linked(one, other)).cloned())
        };
        let votes = |host: &String| self.nodes[host].machine.data == Data::Member;
        let all = self.voters.iter().filter(|host| votes(host)).map(reached);
        all.filter(|reached| is_majority(&self.voters, |host| reached.contains(host) && votes(host)))
            .max_by_key(Hosts::len)
            .unwrap_or_default()
    }

    /// Simulates what the servers do by themselves: creating the cluster, joining it, and exiting after their
    /// removal.
    fn advance(&mut self) {
        for host in Vec::from_iter(
            self.nodes
                .keys()
                .filter(|host| self.runs(host) && self.nodes[*host].machine.data == Data::None)
                .cloned(),
        ) {
            let served = self.served();
            let listed = Hosts::from_iter(self.setting(&host, JOIN).split(',').map(str::to_owned));
            let is_initial_member = |one: &String| {
                self.runs(one)
                    && self.nodes[one].machine.data == Data::None
                    && self.setting(one, STATE) == "new"
            };
            if !self.setting(&host, "ETCD_REPLICA_OF").is_empty() {
                self.node(&host).machine.data =
                    if served.contains(&host) { Data::Replica } else { Data::None };
            } else if served.contains(&host)
                && served.is_superset(&self.voters)
                && !listed.is_disjoint(&self.voters)
            {
                self.node(&host).machine.data = Data::Member;
                self.voters.insert(host);
            } else if listed.iter().all(is_initial_member) {
                assert!(self.voters.is_empty(), "a second cluster");
                listed.iter().for_each(|one| self.node(one).machine.data = Data::Member);
                self.voters = listed;
            }
        }
        for host in self.served() {
            let is_voter = self.voters.contains(&host);
            let machine = &mut self.node(&host).machine;
            machine.process.as_mut().unwrap().is_starting = machine.data == Data::None;
            machine.process.take_if(|_| machine.data == Data::Member && !is_voter);
        }
    }

    /// Injects a fault at `host`.
    pub(super) fn suffer(&mut self, fault: Fault, host: &str) {
        self.is_observed = false;
        self.has_lost_lock |= matches!(fault, Fault::LostLock) && self.sessions.contains(host);
        let node = self.node(host);
        match fault {
            Fault::Interruption | Fault::LostLock => {}
            Fault::FullDisk => node.is_full = true,
            Fault::EarlyFailure | Fault::LateFailure => self.failure = Some(fault),
            Fault::PowerCut => (node.is_off, node.machine.process) = (true, None),
            Fault::Crash => node.machine.process = None,
            Fault::NoSsh => node.lacks_ssh = true,
        }
    }

    pub(super) fn accepts_ssh(&self, host: &str) -> bool {
        !self.nodes[host].is_off && !self.nodes[host].lacks_ssh
    }

    /// Counts one request to the model, and injects the planned fault if it is due. Fails if the run is
    /// interrupted or has lost a lock.
    fn event(&mut self) -> Result<(), String> {
        self.events += 1;
        match self.fault.clone() {
            Some((at, Fault::Interruption, _)) if at <= self.events => return Err("interrupted".to_owned()),
            Some((at, fault, host)) if at == self.events => self.suffer(fault, &host),
            _ => {}
        }
        self.has_lost_lock |= self.sessions.iter().any(|host| !self.accepts_ssh(host));
        if self.has_lost_lock { Err("a lock is lost".to_owned()) } else { Ok(()) }
    }

    /// Runs `change`, and asserts the invariants that every change must keep. The second argument of `change`
    /// is false if the step is to fail halfway.
    fn guarded(&mut self, host: &str, change: impl FnOnce(&mut Model, bool)) -> Result<(), String> {
        self.event()?;
        let failure = self.failure.take();
        self.has_failed |= failure.is_some();
        if matches!(failure, Some(Fault::EarlyFailure)) {
            return Err("a command has failed".to_owned());
        }
        let served = self.served();
        let voters = self.voters.clone();
        change(self, failure.is_none());
        let is_restarted = self.voters.contains(host) && served.contains(host) && !self.runs(host);
        assert!(
            !is_restarted || voters.len() >= 3 || self.operator.goal.members().count() < 3,
            "an avoidable outage"
        );
        if self.is_observed && voters.len() >= 3 && !served.is_empty() {
            assert!(!self.served().is_empty(), "the quorum is lost at {host}");
            assert!(
                !is_restarted || served.is_superset(&voters),
                "{host} is the second voter that does not serve"
            );
        }
        failure.map_or(Ok(()), |_| Err("a command has failed".to_owned()))
    }

    /// Masks the variables as a machine's report does: a value that the folder does not have appears only as
    /// a digest, which `stand_in` imitates.
    fn seal(&self, variables: &mut Variables) {
        let configs = || self.operator.goal.configs.values();
        let stand_in = |text: &str| {
            format!("#{}", String::from_iter(text.bytes().rev().map(|byte| format!("{byte:x}"))))
        };
        for (name, text) in variables.iter_mut().filter(|(name, text)| *name != STATE && !text.is_empty()) {
            if configs().any(|config| value(&config.variables, name) == text) {
                continue;
            }
            let is_known = |item: &str| {
                name == SECRET
                    && configs()
                        .any(|config| secrets(value(&config.variables, SECRET)).any(|own| own == item))
            };
            *text = Vec::from_iter(
                secrets(text).map(|item| if is_known(item) { item.to_owned() } else { stand_in(item) }),
            )
            .join(",");
        }
    }

    /// Installs the files of `action` on a machine, and restarts its server if necessary. `seen` is the
    /// machine as the run has observed it. `finishes` is false if the step fails after installing the files.
    fn change(&mut self, action: Action, host: &str, seen: &Machine, finishes: bool) {
        assert!(self.sessions.contains(host), "{host} is not locked");
        assert!(!self.nodes[host].is_unfit, "{host} cannot work");
        let goal = &self.operator.goal;
        let old = self.nodes[host].machine.config.clone();
        let wanted = &goal.configs[host];
        let mut new = old.clone();
        match action {
            Action::Certificates => {
                for name in wanted.new_certificates(&old) {
                    new.digests.insert(name.to_owned(), wanted.digests[name].clone());
                    match name {
                        "peer.crt" => new.tls[1].issuer = wanted.tls[1].issuer.clone(),
                        _ => new.tls[1].cas = wanted.tls[1].cas.clone(),
                    }
                }
            }
            Action::Lists => (0..2).for_each(|at| new.tls[at].revoked = wanted.tls[at].revoked.clone()),
            Action::ClientList => new.tls[0].revoked = wanted.tls[0].revoked.clone(),
            Action::Upgrade => {}
            _ => new = wanted.clone(),
        }
        new.variables.extend((action == Action::Create).then(|| (STATE.to_owned(), "new".to_owned())));
        for lost in super::contents(&old).difference(&super::contents(&new)) {
            assert!(
                self.operator.known.contains(lost) || goal.overwrite.contains(host),
                "{host} loses another operator's {lost}"
            );
        }
        let [before, after] = [&old, &new].map(|config| config.tls[1].revoked.clone().unwrap_or_default());
        assert!(before.is_subset(&after), "a list gets shorter");
        for machine in
            goal.configs.keys().map(|other| &self.nodes[other].machine).filter(|machine| machine.is_in_use())
        {
            assert!(
                action != Action::Lists || !(&after - &before).contains(&machine.config.digests["peer.crt"]),
                "a list precedes a certificate"
            );
        }
        let installs = action.starts() && action != Action::Restart;
        let binary = goal.new_package(seen).filter(|_| installs && finishes).map(|one| one.binary.clone());
        let restarts = action.restarts(goal, host, seen);
        let node = self.node(host);
        (node.earlier, node.machine.config, node.machine.binary) = (old, new, binary.or(seen.binary.clone()));
        node.machine.is_enabled |= finishes && !action.is_reloaded() && action != Action::Upgrade;
        node.trusted.extend(node.machine.config.tls[1].cas.clone());
        if let Some(process) = &mut node.machine.process {
            process.has_old_files |= restarts && action != Action::Upgrade;
        }
        if restarts && finishes {
            self.start(host);
        }
    }
}

impl World for Model {
    fn observe(&mut self) -> Result<Facts, String> {
        self.event()?;
        self.is_observed = true;
        let served = self.served();
        let mut facts = Facts {
            has_snapshot: self.performed.contains(&(Action::Snapshot, String::new())),
            ..Facts::default()
        };
        for host in self.operator.goal.contacted() {
            let mut machine = Machine { accepts: [true; 2], ..self.nodes[host].machine.clone() };
            machine.settings =
                settings_digest(&machine.config.variables, self.operator.goal.history.is_complete);
            self.seal(&mut machine.config.variables);
            machine.process.iter_mut().for_each(|process| self.seal(&mut process.variables));
            let server = machine.process.as_ref().filter(|process| !process.is_starting).map(|_| Server {
                is_replica: machine.data == Data::Replica,
                is_leader: served.first() == Some(host),
                is_ready: served.contains(host),
                members: self.voters.iter().map(|voter| (voter.clone(), 1)).collect(),
                voters: self.voters.clone(),
                disconnected: self
                    .voters
                    .iter()
                    .filter(|other| !self.are_linked(host, other))
                    .cloned()
                    .collect(),
                has_authentication: Some(self.has_authentication),
                ..Server::default()
            });
            facts.servers.insert(host.clone(), server.ok_or("no response".to_owned()));
            facts.machines.insert(
                host.clone(),
                self.sessions.contains(host).then_some(machine).ok_or("no route".to_owned()),
            );
        }
        Ok(facts)
    }

    fn upload(&mut self, hosts: &Hosts, _: &Facts) -> Result<(), String> {
        self.event()?;
        hosts
            .iter()
            .find(|host| self.nodes[*host].is_full)
            .map_or(Ok(()), |host| Err(format!("{host}: no space")))
    }

    fn perform(&mut self, action: Action, host: &str, facts: &Facts) -> Result<(), String> {
        assert!(!self.has_failed || action.withdraws(), "{action:?} follows a failure");
        if action != Action::Remove && self.nodes.get(host).is_some_and(|node| node.is_full) {
            self.has_failed = true;
            return Err("no space".to_owned());
        }
        self.guarded(host, |model, finishes| {
            let is_part_of_revocation = model.has_revoked && action == Action::Lists;
            assert!(
                is_part_of_revocation || model.performed.insert((action, host.to_owned())),
                "{action:?} is repeated"
            );
            let goal = &model.operator.goal;
            match action {
                Action::Authenticate => {
                    assert!(goal.creates, "only --create enables authentication");
                    model.has_authentication |= finishes;
                }
                Action::Snapshot => {}
                Action::Remove => {
                    let is_emptied =
                        goal.overwrite.contains(host) && model.nodes[host].machine.data == Data::None;
                    assert!((goal.history.removed.contains(host) || is_emptied) && facts.quorum().is_some());
                    assert!(model.voters.remove(host));
                    model.node(host).machine.process = None;
                }
                Action::Disable => {
                    assert!(goal.history.removed.contains(host) && !model.voters.contains(host));
                    let machine = &mut model.node(host).machine;
                    (machine.is_enabled, machine.process) = (false, None);
                }
                _ => {
                    let seen = facts.machine(host).unwrap();
                    let is_initial_member = action == Action::Create && model.voters.is_empty();
                    assert!(
                        !action.starts()
                            || seen.data != Data::None
                            || facts.quorum().is_some()
                            || is_initial_member,
                        "{host} starts empty"
                    );
                    model.change(action, host, seen, finishes);
                }
            }
        })
    }

    fn put_back(&mut self, host: &str, restarts: bool) -> Result<(), String> {
        self.guarded(host, |model, finishes| {
            model.node(host).machine.config = model.nodes[host].earlier.clone();
            if restarts && finishes {
                model.start(host);
            }
        })
    }

    fn revoke(&mut self, hosts: &Hosts) -> Result<[Option<BTreeSet<String>>; 2], String> {
        self.event()?;
        for host in hosts {
            let machine = &self.nodes[host].machine;
            assert!(self.operator.goal.history.removed.contains(host) && !self.voters.contains(host));
            assert!(!machine.is_enabled && machine.process.is_none(), "{host} is not stopped");
            assert!(self.sessions.remove(host), "{host} is unreachable");
            self.performed.insert((Action::Revoke, host.clone()));
            self.operator.revoke(host);
            self.operator.goal.revoked.insert(host.clone());
        }
        self.has_revoked = true;
        self.operator.derive();
        Ok([Some(self.operator.users.clone()), self.operator.tls.revoked.clone()])
    }

    fn record(&mut self, milestone: Milestone) -> Result<(), String> {
        self.event()?;
        let goal = &mut self.operator.goal;
        match milestone {
            Milestone::Begun => goal.history.is_creating = true,
            Milestone::Exists => goal.exists = true,
            Milestone::Finished => goal.history.is_creating = false,
        }
        Ok(())
    }

    fn report(&mut self, line: &str) {
        assert!(!line.contains("s3cret"), "{line}");
    }

    fn pause(&mut self) {
        self.now += 11;
        self.advance();
    }

    fn now(&self) -> Duration {
        Duration::from_secs(self.now)
    }
}
