//! Decides which machines bootstrap a cluster and which join it, where all machines have the same command
//! line. The machines that bootstrap it are its *initial members*.
//!
//! [`decide`] uses one round of probes:
//!
//! - A member of a cluster that has served clients responds: join that cluster.
//! - A former member responds, which is a replica since its cluster moved to other machines: become a replica
//!   too.
//! - Every address of `--join` responds, and no machine there has data: the first machines bootstrap the
//!   cluster.
//! - Anything else: wait and probe again.
//!
//! An entry of `--join` without a port means port 2380. If this machine uses another peer port, 2380 is only
//! a *guess*, since a second cluster may run on the same hosts. Such a machine waits, and does not enter a
//! cluster that it has found only by a guess.
//!
//! The cluster cannot split. All initial members write the same first entries under the same IDs, because the
//! log entries and the IDs follow from the command line. So a machine that bootstraps later creates the same
//! cluster. The only danger is an initial member that votes, loses its disk and bootstraps again. But then
//! another machine has the cluster's data. If that machine responds as a member of a cluster that has served,
//! the empty machine joins instead. If it does not respond, the empty machine waits. So the first start needs
//! all machines, and a quorum is enough from then on.
//!
//! With `--restore-if-empty`, only the machine at the first address restores the backups, since two machines
//! could find different states. It then serves alone, and the others join it. If there are no backups, it
//! bootstraps. The other initial members bootstrap once their probes find that it has become a member.
//!
//! One unsafe case is left, as in etcd: a disk that is lost after its member's first vote, and before all
//! initial members know that the cluster serves.

use std::collections::BTreeSet;

use apply::Member;
use serde::{Deserialize, Serialize};

/// A cluster, as one of its members describes it.
#[derive(Clone, Debug)]
pub struct ClusterInfo {
    /// The cluster's id.
    pub cluster_id: u64,
    /// All members.
    pub members: Vec<Member>,
}

impl ClusterInfo {
    /// Whether the cluster has served clients. A member publishes its client URLs when it begins to serve.
    pub fn has_served(&self) -> bool {
        self.members.iter().any(|member| !member.client_urls.is_empty())
    }
}

/// What a probe of one address finds.
#[derive(Clone, Debug)]
pub enum Probe {
    /// No response.
    Unreachable,
    /// No response, because of the described fault of the address.
    Misaddressed(String),
    /// A machine without data.
    Applicant(Applicant),
    /// A member.
    Member(ClusterInfo),
    /// A replica that was a member until its cluster moved to the members at these peer URLs.
    FormerMember(Vec<String>),
}

impl Probe {
    /// Whether the response comes from the machine without data that has this process number.
    pub(crate) fn is_from(&self, process: u64) -> bool {
        matches!(self, Probe::Applicant(applicant) if applicant.process == process)
    }

    pub(crate) fn member(&self) -> Option<&ClusterInfo> {
        match self {
            Probe::Member(cluster_info) => Some(cluster_info),
            Probe::Unreachable | Probe::Misaddressed(_) | Probe::Applicant(_) | Probe::FormerMember(_) => {
                None
            }
        }
    }
}

/// A machine without data, as it describes itself in response to a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    /// A random number, by which a process recognises its own address.
    pub process: u64,
    /// The name that the member will have.
    pub name: String,
    /// The addresses of `--join`. Those of the initial members come first.
    pub addresses: Vec<String>,
    /// The addresses whose entries have no port, if this machine uses another peer port than the default one.
    #[serde(skip)]
    pub guessed: Vec<String>,
    /// The number of initial members. The name of the field is part of the wire format.
    pub founders: usize,
    /// `--initial-cluster-token`.
    pub token: String,
    /// `--restore-if-empty`.
    pub restore_if_empty: bool,
    /// With `--restore-if-empty`, this machine's reason against starting an empty cluster: it sees backups,
    /// cannot read them, or has not read them yet. The first machine of `--join` starts no empty cluster
    /// while another one objects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub objection: Option<String>,
}

impl Applicant {
    /// The settings that must be equal on all machines.
    fn settings(&self) -> (&[String], usize, &str) {
        (&self.addresses, self.founders, &self.token)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Bootstrap the cluster, whose initial members have these names.
    Bootstrap(Vec<String>),
    /// Join the cluster whose members respond.
    Join,
    /// Become a replica of the members at these peer URLs.
    Follow(Vec<String>),
    /// Probe again, for this reason.
    Wait(String),
}

/// Decides what a machine without data does next. `probes` has one result for each address, and `cluster_id`
/// is the ID of the cluster that the initial members would bootstrap.
pub(crate) fn decide(own: &Applicant, cluster_id: u64, probes: &[Probe]) -> Decision {
    let serving = probes.iter().filter_map(Probe::member).filter(|cluster_info| cluster_info.has_served());
    let serving: BTreeSet<u64> = serving.map(|cluster_info| cluster_info.cluster_id).collect();
    if serving.len() > 1 {
        let ids: Vec<String> = serving.iter().map(|id| format!("{id:x}")).collect();
        return Decision::Wait(format!("--join names members of different clusters: {}", ids.join(", ")));
    }
    // The first address at which a cluster was found only by guessing the port.
    let mut guess = None;
    for (url, probe) in own.addresses.iter().zip(probes) {
        let decision = match probe {
            Probe::Member(cluster_info) if cluster_info.has_served() => Decision::Join,
            Probe::FormerMember(members) if serving.is_empty() => Decision::Follow(members.clone()),
            _ => continue,
        };
        if !own.guessed.contains(url) || is_guess_confirmed(own, probe, probes) {
            return decision;
        }
        guess.get_or_insert(url);
    }
    if let Some(url) = guess {
        return Decision::Wait(format!(
            "a cluster runs at {url}, but that entry of --join has no port, and this machine uses another peer \
             port. Write a port into each entry, as in HOST:PORT: 2380 to join that cluster, or this machine's \
             peer port for a separate cluster"
        ));
    }
    match initial_member_names(own, cluster_id, probes) {
        Ok(names) => Decision::Bootstrap(names),
        Err(reason) => Decision::Wait(reason),
    }
}

/// Whether the cluster that was `found` at a guessed address is the one that the operator means. That is so
/// if a guessed address leads to this machine too, as behind a port mapping, or if that cluster has a member
/// at this machine's address.
fn is_guess_confirmed(own: &Applicant, found: &Probe, probes: &[Probe]) -> bool {
    let members = found.member().map_or(&[][..], |cluster_info| &cluster_info.members);
    let confirms = |url: &String| {
        own.guessed.contains(url) || members.iter().any(|member| member.peer_urls.contains(url))
    };
    own.addresses.iter().zip(probes).any(|(url, probe)| probe.is_from(own.process) && confirms(url))
}

/// The names of the initial members, if this machine may bootstrap now. Otherwise the reason to wait.
fn initial_member_names(own: &Applicant, cluster_id: u64, probes: &[Probe]) -> Result<Vec<String>, String> {
    let mut missing = Vec::new();
    let mut names = Vec::new();
    let mut processes = Vec::new();
    for (url, probe) in own.addresses.iter().zip(probes) {
        match probe {
            // Planted: bootstrap-without-all.
            Probe::Unreachable if planted::is("bootstrap-without-all") => names.push(url.clone()),
            Probe::Unreachable | Probe::FormerMember(_) => missing.push(url.clone()),
            Probe::Misaddressed(why) => missing.push(format!("{url} ({why})")),
            Probe::Applicant(other) if other.settings() != own.settings() => {
                return Err(format!(
                    "{url} was started with another --join, --cluster-size or --initial-cluster-token; \
                     give all machines the same values"
                ));
            }
            Probe::Applicant(other) if other.restore_if_empty != own.restore_if_empty => {
                return Err(format!(
                    "either {url} or this machine lacks --restore-if-empty; set the flag on all machines or on none"
                ));
            }
            Probe::Applicant(other) if processes.contains(&other.process) => {
                return Err(format!(
                    "{url} leads to the same machine as another address of --join; list each machine once"
                ));
            }
            Probe::Applicant(other) => {
                processes.push(other.process);
                names.push(other.name.clone());
            }
            Probe::Member(cluster_info) if cluster_info.cluster_id != cluster_id => {
                return Err(format!(
                    "{url} already has the data of another cluster, {:x}, which has not served clients yet",
                    cluster_info.cluster_id
                ));
            }
            Probe::Member(cluster_info) => {
                // A member that has just started may not have read all initial members from its log yet.
                // Without their names this machine would write other first entries.
                let initial_member =
                    cluster_info.members.iter().find(|member| member.peer_urls.contains(url));
                let too_early = || format!("{url} has just started, and has not loaded its member list yet");
                names.push(initial_member.ok_or_else(too_early)?.name.clone());
            }
        }
    }
    if !missing.is_empty() {
        return Err(format!(
            "the first start needs all machines of --join; no response from {}",
            missing.join(", ")
        ));
    }
    let mut seen = BTreeSet::new();
    if let Some(name) = names.iter().find(|name| !seen.insert(name.as_str())) {
        return Err(format!("two machines have the name {name:?}; give each its own with --name"));
    }
    // `founders` is the number of initial members, whose addresses come first.
    let is_initial_member = probes[..own.founders].iter().any(|probe| probe.is_from(own.process));
    if !is_initial_member {
        return Err("this machine will join once the initial members, which are the first machines in \
                    --join, serve clients"
            .to_owned());
    }
    // With `--restore-if-empty`, the other machines wait until the first one has become a member.
    let is_its_turn = probes[0].is_from(own.process) || probes[0].member().is_some();
    if own.restore_if_empty && !is_its_turn && !planted::is("bootstrap-beside-restore") {
        return Err(format!(
            "{}, the first machine in --join, is reading the backups; its server log has the details",
            own.addresses[0]
        ));
    }
    names.truncate(own.founders);
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use testkit::Random;

    const CLUSTER: u64 = 7;
    const FOREIGN: u64 = 8;

    /// The contents of a machine's disk.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Data {
        cluster: u64,
        /// It holds acknowledged writes.
        acknowledged: bool,
        /// Its member list says that the cluster serves.
        has_served: bool,
    }

    #[derive(Clone, Debug)]
    struct Machine {
        up: bool,
        process: u64,
        data: Option<Data>,
        /// It has bootstrapped the cluster, so it may have voted.
        has_bootstrapped: bool,
    }

    struct World {
        rng: Random,
        machines: Vec<Machine>,
        founders: usize,
        /// This machine uses the name of the first one.
        impostor: Option<usize>,
        processes: u64,
        serves: bool,
    }

    impl World {
        fn new(seed: u64) -> World {
            let mut rng = Random::new(seed);
            let founders = [1, 3, 3, 5][rng.below(4)];
            let many = founders + rng.below(3);
            let machine = |process| Machine { up: false, process, data: None, has_bootstrapped: false };
            let mut machines: Vec<Machine> = (0..many as u64).map(machine).collect();
            if rng.one_in(6) {
                // The disk was used before, and its data was not deleted.
                let at = rng.below(many);
                machines[at].data = Some(Data { cluster: FOREIGN, acknowledged: true, has_served: true });
            }
            let impostor = (many > founders && rng.one_in(4)).then(|| many - 1);
            World { rng, machines, founders, impostor, processes: 100, serves: false }
        }

        fn applicant(&self, at: usize) -> Applicant {
            let name = if self.impostor == Some(at) { 0 } else { at };
            Applicant {
                process: self.machines[at].process,
                name: format!("m{name}"),
                addresses: (0..self.machines.len()).map(|at| format!("http://m{at}:2380")).collect(),
                guessed: Vec::new(),
                founders: self.founders,
                token: "t".to_owned(),
                restore_if_empty: false,
                objection: None,
            }
        }

        /// The result of a probe. DNS may not resolve the address, or resolve it to the other machine with
        /// this name.
        fn probe(&mut self, address: usize, calm: bool) -> Probe {
            if !calm && self.rng.one_in(3) {
                return Probe::Unreachable;
            }
            let at = self.impostor.filter(|_| address == 0 && self.rng.one_in(2)).unwrap_or(address);
            let machine = &self.machines[at];
            match machine.data {
                _ if !machine.up => Probe::Unreachable,
                None => Probe::Applicant(self.applicant(at)),
                Some(data) => {
                    let client_urls = if data.has_served { vec!["http://c:2379".to_owned()] } else { vec![] };
                    let member = |initial_member: usize| Member {
                        id: initial_member as u64 + 1,
                        name: format!("m{initial_member}"),
                        peer_urls: vec![format!("http://m{initial_member}:2380")],
                        client_urls: client_urls.clone(),
                        ..Member::default()
                    };
                    let members = (0..self.founders).map(member).collect();
                    Probe::Member(ClusterInfo { cluster_id: data.cluster, members })
                }
            }
        }

        /// A machine without data probes all addresses once, and acts on it.
        fn probe_all(&mut self, at: usize, calm: bool) -> Decision {
            let probes: Vec<Probe> =
                (0..self.machines.len()).map(|address| self.probe(address, calm)).collect();
            let decision = decide(&self.applicant(at), CLUSTER, &probes);
            match decision {
                Decision::Bootstrap(_) => {
                    let alive = self
                        .machines
                        .iter()
                        .any(|machine| machine.data.is_some_and(|data| data.acknowledged));
                    let machine = &mut self.machines[at];
                    assert!(
                        !(alive && machine.has_bootstrapped),
                        "m{at} bootstraps again beside what is acknowledged"
                    );
                    machine.has_bootstrapped = true;
                    machine.data = Some(Data { cluster: CLUSTER, acknowledged: false, has_served: false });
                }
                Decision::Join => {
                    let served = probes
                        .iter()
                        .filter_map(Probe::member)
                        .find(|cluster_info| cluster_info.has_served());
                    let cluster = served.map_or(0, |cluster_info| cluster_info.cluster_id);
                    self.machines[at].data = Some(Data { cluster, acknowledged: true, has_served: true });
                }
                Decision::Wait(_) | Decision::Follow(_) => {}
            }
            decision
        }

        /// A quorum of initial members elects a leader, serves, and acknowledges writes.
        fn elect(&mut self) {
            let takes_part = |machine: &&mut Machine| {
                machine.up && machine.data.is_some_and(|data| data.cluster == CLUSTER)
            };
            let founders = self.founders;
            let quorum = raft::quorum::majority(founders);
            if self.machines[..founders].iter_mut().filter(takes_part).count() < quorum {
                return;
            }
            self.serves = true;
            for machine in self.machines[..founders].iter_mut().filter(takes_part).take(quorum) {
                machine.data = Some(Data { cluster: CLUSTER, acknowledged: true, has_served: true });
            }
        }

        fn step(&mut self) {
            let at = self.rng.below(self.machines.len());
            self.processes += 1;
            let process = self.processes;
            match self.rng.below(12) {
                0 => self.machines[at].up = false,
                // A disk is lost.
                1 if self.serves => {
                    let machine = &mut self.machines[at];
                    (machine.data, machine.process) = (None, process);
                }
                2 => self.elect(),
                3..=5 => {
                    let machine = &mut self.machines[at];
                    if !machine.up {
                        (machine.up, machine.process) = (true, process);
                    }
                }
                _ if self.machines[at].up && self.machines[at].data.is_none() => {
                    self.probe_all(at, false);
                }
                _ => {}
            }
        }
    }

    #[test]
    fn an_initial_member_waits_for_the_other_names() {
        let mut world = World::new(1);
        world.machines.truncate(2);
        world.founders = 2;
        let own = world.applicant(1);
        let decide_with = |members| {
            let other = Probe::Member(ClusterInfo { cluster_id: CLUSTER, members });
            decide(&own, CLUSTER, &[other, Probe::Applicant(own.clone())])
        };
        let first =
            Member { name: "m0".to_owned(), peer_urls: own.addresses[..1].to_vec(), ..Member::default() };
        assert_eq!(decide_with(vec![first]), Decision::Bootstrap(vec!["m0".to_owned(), "m1".to_owned()]));
        assert_eq!(
            decide_with(Vec::new()),
            Decision::Wait(
                "http://m0:2380 has just started, and has not loaded its member list yet".to_owned()
            )
        );
    }

    #[test]
    fn initial_members_agree_on_restoring() {
        let response =
            br#"{"process":1,"name":"a","addresses":["a","b"],"founders":2,"token":"t","restore_if_empty":false}"#;
        let first: Applicant = apply::from_json(response).expect("the response of an applicant");
        let decide_with = |restore_if_empty| {
            let own = Applicant { process: 2, name: "b".to_owned(), restore_if_empty, ..first.clone() };
            decide(&own, CLUSTER, &[first.clone(), own.clone()].map(Probe::Applicant))
        };
        assert!(matches!(decide_with(false), Decision::Bootstrap(_)));
        assert!(matches!(decide_with(true), Decision::Wait(why) if why.contains("lacks --restore-if-empty")));
    }

    #[test]
    fn machines_form_one_cluster_and_all_find_it() {
        let mut bootstrapped = 0;
        let mut joined = 0;
        let mut disputed = 0;
        let sample = testkit::seeds::each(0..4_000, |seed| {
            let mut world = World::new(seed);
            (0..60).for_each(|_| world.step());
            // All machines run, and DNS works.
            world.machines.iter_mut().for_each(|machine| machine.up = true);
            for _ in 0..3 {
                for at in 0..world.machines.len() {
                    if world.machines[at].data.is_none() {
                        match world.probe_all(at, true) {
                            Decision::Bootstrap(_) => bootstrapped += 1,
                            Decision::Join => joined += 1,
                            Decision::Wait(_) | Decision::Follow(_) => {}
                        }
                    }
                }
                world.elect();
            }
            let data: Vec<Data> = world.machines.iter().filter_map(|machine| machine.data).collect();
            assert!(data.iter().all(|held| held.cluster == data[0].cluster), "{data:?}");
            // Two machines of one name may have to wait for an administrator.
            disputed += u64::from(world.impostor.is_some());
            let found = world.impostor.is_some() || data.len() == world.machines.len();
            assert!(found, "{:?}", world.machines);
        });
        sample.reached("bootstraps", bootstrapped, 200);
        sample.reached("joins", joined, 200);
        sample.reached("disputed names", disputed, 200);
    }

    #[test]
    fn a_cluster_found_at_a_guessed_port_is_not_joined() {
        let urls = |text: &str| Vec::from_iter(text.split_whitespace().map(|at| format!("http://{at}")));
        let cluster = |members: &str| {
            let member =
                |url| Member { peer_urls: vec![url], client_urls: urls("c:2379"), ..Member::default() };
            Probe::Member(ClusterInfo {
                cluster_id: CLUSTER,
                members: urls(members).into_iter().map(member).collect(),
            })
        };
        let first = World::new(1).applicant(0);
        let this = || Probe::Applicant(first.clone());
        let other = || cluster("a:2380 b:2380");
        let moved = || Probe::FormerMember(urls("z:2380"));
        for (addresses, guessed, probes, enters) in [
            ("a:2380 b:2380", "a:2380 b:2380", [other(), other()], false),
            ("a:2380 b:2380", "a:2380 b:2380", [Probe::Unreachable, other()], false),
            ("a:2380 b:2380", "a:2380 b:2380", [moved(), moved()], false),
            ("a:2382 b:2380", "b:2380", [this(), other()], false),
            ("a:2382 b:2380", "b:2380", [moved(), other()], false),
            // The entries have ports.
            ("a:2380 b:2380", "", [other(), other()], true),
            ("a:2380 b:2380", "a:2380", [other(), other()], true),
            ("a:2380 b:2380", "", [moved(), moved()], true),
            // Port 2380 of the host is mapped to this machine's port.
            ("a:2380 b:2380", "a:2380 b:2380", [this(), other()], true),
            // Only this member of the cluster has another port.
            ("a:2382 b:2380", "b:2380", [this(), cluster("a:2382 b:2380")], true),
        ] {
            let own = Applicant { addresses: urls(addresses), guessed: urls(guessed), ..first.clone() };
            let decision = decide(&own, CLUSTER, &probes);
            let names_ports = matches!(&decision, Decision::Wait(reason) if reason.contains("Write a port"));
            let has_entered = matches!(decision, Decision::Join | Decision::Follow(_));
            assert_eq!((has_entered, names_ports), (enters, !enters), "{addresses}, {guessed}: {probes:?}");
        }
    }
}
