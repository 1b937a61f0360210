//! The machines, their requests, and the checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use apply::{Cluster, Member};
use backup::Origin;
use controllers::identity::{
    DirectoryIds, Evidence, Identity, IdentityDecision, Probed, RECENT, Stop, View, decide,
};
use controllers::joining::ClusterInfo;
use peer::{Greeting, Refusal};
use raft::quorum::majority;
use testkit::Random;

type Checked = Result<(), String>;

/// The rounds of requests between two acts of the operator.
const ROUNDS: usize = 5;

/// How the cluster came about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Past {
    /// All members of Cairn founded it.
    Founded,
    /// It ran etcd, so its directories have no origin, and even IDs.
    TakenOver,
    /// One member founded it, and there is an image of that time.
    Grown,
    /// It has just been restored, and some members run etcd on what `etcdutl` has written.
    RestoredWithEtcd,
}

/// A data directory.
#[derive(Clone)]
pub(super) struct Disk {
    id: u64,
    cluster: Cluster,
    origin: Origin,
    began_empty: bool,
    ids: DirectoryIds,
    is_etcd: bool,
    // The rest is for the checks.
    /// The snapshot with which its log began, or zero.
    snapshot: u64,
    /// The number of the directory, which images and clones share. It is half of its ID.
    serial: u64,
    /// By member: the directory with which it first worked under a leader.
    worked_with: BTreeMap<u64, u64>,
}

impl Disk {
    pub(super) fn founded(at: usize, size: usize, serial: u64) -> Disk {
        let members = (1..=size as u64).map(|id| (id, Member { id, ..Member::default() })).collect();
        Disk {
            id: at as u64 + 1,
            cluster: Cluster { members, ..Cluster::default() },
            origin: Origin::default(),
            began_empty: size > 1,
            ids: DirectoryIds { own: 2 * serial + 1, ..DirectoryIds::default() },
            is_etcd: false,
            snapshot: 0,
            serial,
            worked_with: BTreeMap::new(),
        }
    }

    /// As Cairn's restore leaves it, or its takeover of the restore of `etcdutl`.
    pub(super) fn restored(at: usize, size: usize, snapshot: u64, serial: u64) -> Disk {
        let unconfirmed = (1..=size as u64).filter(|id| *id != at as u64 + 1).collect();
        let origin = Origin { state: Some(format!("{snapshot:016x}")), unconfirmed, ..Origin::default() };
        Disk { origin, began_empty: false, snapshot, ..Disk::founded(at, size, serial) }
    }

    fn view(&self, has_leader: bool, now: Duration) -> View<'_> {
        View { id: self.id, cluster_id: 1, urls: &[], cluster: &self.cluster, has_leader, now }
    }

    fn cluster_info(&self) -> ClusterInfo {
        ClusterInfo { cluster_id: 1, members: self.cluster.members.values().cloned().collect() }
    }

    fn publish(&mut self, id: u64) {
        self.cluster.members.entry(id).or_default().client_urls = vec![format!("http://m{id}:2379")];
    }

    /// True if this has worked with another directory of that member, and `other` has had its ID from its
    /// creation.
    fn misses(&self, other: &Disk) -> bool {
        self.worked_with.get(&other.id).is_some_and(|serial| *serial != other.serial)
            && other.ids.own % 2 == 1
    }

    /// A restored member of etcd that has caught up while this one was down looks like one that was never
    /// restored, until another member shows that it has started.
    fn cannot_tell(&self, other: &Disk) -> bool {
        let has_started = |disk: &Disk, id| disk.cluster.members.get(id).is_some_and(Member::has_started);
        other.is_etcd
            && self.origin.unconfirmed.contains(&other.id)
            && has_started(other, &self.id)
            && !has_started(self, &other.id)
    }

    fn has_history_of(&self, other: &Disk) -> bool {
        self.snapshot == other.snapshot
            && self.cluster.members.len() == other.cluster.members.len()
            && !self.misses(other)
            && !other.misses(self)
    }
}

pub(super) struct Machine {
    pub(super) disk: Disk,
    /// The peer URL at which its process listens. Member `n + 1` is expected at `n`.
    address: Option<usize>,
    identity: Identity,
    has_leader: bool,
    /// It was refused as a clone.
    is_silent: bool,
    /// By member: the machine from which it reads a stream.
    sources: BTreeMap<u64, usize>,
}

pub(super) struct World {
    pub(super) past: Past,
    pub(super) size: usize,
    /// One for each member, and one for a clone.
    pub(super) machines: Vec<Machine>,
    pub(super) images: Vec<Option<Disk>>,
    pub(super) stops: u64,
    serials: u64,
    now: Duration,
}

impl World {
    pub(super) fn new(random: &mut Random) -> World {
        let size: usize = random.pick(&[3, 3, 5]);
        let past = random.pick(&[Past::Founded, Past::TakenOver, Past::Grown, Past::RestoredWithEtcd]);
        let machine = |at| {
            let mut disk = Disk::founded(at, size, at as u64 + 1);
            match past {
                Past::Founded => {}
                Past::Grown => disk.began_empty = false,
                Past::TakenOver => (disk.began_empty, disk.ids.own) = (false, disk.ids.own - 1),
                Past::RestoredWithEtcd if random.one_in(2) => disk = Disk::restored(at, size, 1, disk.serial),
                Past::RestoredWithEtcd => {
                    disk = Disk {
                        began_empty: false,
                        ids: DirectoryIds::default(),
                        is_etcd: true,
                        snapshot: 1,
                        ..disk
                    };
                }
            }
            let (identity, sources) = Default::default();
            Machine { disk, address: None, identity, has_leader: false, is_silent: false, sources }
        };
        let machines = (0..=size).map(machine).collect();
        let mut images = vec![None; size];
        images[0] = (past == Past::Grown).then(|| Disk::founded(0, 1, 1));
        let mut world = World { past, size, machines, images, stops: 0, serials: 10, now: Duration::ZERO };
        if past == Past::TakenOver {
            // Images from the time of etcd, which remember no directory.
            for (machine, image) in world.machines.iter_mut().zip(&mut world.images) {
                (1..=size as u64).for_each(|id| machine.disk.publish(id));
                *image = Some(machine.disk.clone());
            }
        }
        let running = if past == Past::RestoredWithEtcd { majority(size) } else { size };
        (0..running).for_each(|at| world.start(at, at));
        world
    }

    pub(super) fn next_serial(&mut self) -> u64 {
        self.serials += 1;
        self.serials
    }

    pub(super) fn stop(&mut self, at: usize) {
        self.machines[at].address = None;
        for machine in &mut self.machines {
            machine.sources.retain(|_, source| *source != at);
        }
    }

    pub(super) fn replace(&mut self, at: usize, disk: Disk) {
        self.stop(at);
        self.machines[at].disk = disk;
    }

    /// Starts a new process, and stops the one that has this address.
    pub(super) fn start(&mut self, at: usize, address: usize) {
        self.stop(at);
        if let Some(other) = self.listener(address) {
            self.stop(other);
        }
        let disk = self.machines[at].disk.clone();
        let identity = Identity::new(disk.origin.clone(), disk.began_empty, disk.ids.clone());
        let address = Some(address);
        let sources = BTreeMap::new();
        self.machines[at] = Machine { disk, address, identity, has_leader: false, is_silent: false, sources };
    }

    fn listener(&self, address: usize) -> Option<usize> {
        self.machines.iter().position(|machine| machine.address == Some(address))
    }

    fn running(&self) -> Vec<usize> {
        (0..=self.size).filter(|at| self.machines[*at].address.is_some()).collect()
    }

    /// Runs until nothing changes any more, and checks liveness.
    pub(super) fn settle(&mut self, random: &mut Random) -> Checked {
        // The operator is slower than evidence expires.
        self.now += RECENT;
        let mut heard = BTreeSet::new();
        for _ in 0..ROUNDS {
            self.now += Duration::from_millis(100);
            heard.clear();
            let mut order = self.running();
            let first = random.below(order.len().max(1));
            order.rotate_left(first);
            for from in order {
                let Disk { id, cluster, .. } = self.machines[from].disk.clone();
                for to in cluster.members.into_keys().filter(|to| *to != id) {
                    self.dial(from, to, &mut heard)?;
                }
            }
            // A process that has just started knows no leader yet.
            self.running().into_iter().try_for_each(|at| self.judge_itself(at))?;
            self.elect(&heard);
        }
        self.check_liveness()
    }

    /// The machine `from` requests a stream from the member `to`, posts to it, and probes it. `heard` gets
    /// the pairs of sender and receiver between which messages pass.
    fn dial(&mut self, from: usize, to: u64, heard: &mut BTreeSet<(usize, usize)>) -> Checked {
        self.machines[from].sources.remove(&to);
        let Some(peer) = self.listener(to as usize - 1).filter(|peer| *peer != from) else { return Ok(()) };
        if self.machines[from].is_silent || self.machines[from].address.is_none() {
            return Ok(());
        }
        self.probe(from, peer, to);
        let origin = self.machines[peer].identity.origin_name().map(str::to_owned);
        match self.request(from, peer, to, true) {
            Ok(()) if self.accepts(from, to, origin.as_deref()) => {
                self.check_exchange(from, peer)?;
                self.machines[peer].is_silent = false;
                self.machines[from].sources.insert(to, peer);
                heard.insert((peer, from));
            }
            Err(Refusal::Clone) => self.machines[from].is_silent = true,
            _ => {}
        }
        // The receiver of a post finds the addressee in its body.
        if self.accepts(from, to, None)
            && self.request(from, peer, to, false).is_ok()
            && self.machines[peer].disk.id == to
        {
            self.check_exchange(from, peer)?;
            heard.insert((from, peer));
        }
        self.meet_stranger(from, peer, to)
    }

    fn request(&mut self, from: usize, peer: usize, to: u64, is_stream: bool) -> Result<(), Refusal> {
        let Machine { disk, identity, .. } = &self.machines[from];
        let id = disk.id;
        let origin = identity.origin_name().map(str::to_owned);
        let directories = controllers::identity::present(identity.directories(), to);
        let Machine { disk, identity, has_leader, sources, .. } = &mut self.machines[peer];
        if disk.is_etcd {
            return if disk.id == to { Ok(()) } else { Err(Refusal::Misaddressed) };
        }
        let is_clone = sources.get(&id).is_some_and(|source| *source != from);
        let greeting = Greeting {
            from: id,
            to: is_stream.then_some(to),
            origin: origin.as_deref(),
            directories,
            is_clone,
        };
        identity.admit(disk.view(*has_leader, self.now), greeting)?;
        // `peer` opens no stream to a stranger, and Raft ignores what that posts.
        if disk.cluster.members.contains_key(&id) { Ok(()) } else { Err(Refusal::Misaddressed) }
    }

    fn accepts(&mut self, at: usize, id: u64, origin: Option<&str>) -> bool {
        let Machine { disk, identity, has_leader, .. } = &mut self.machines[at];
        identity.accepts(disk.view(*has_leader, self.now), id, origin)
    }

    fn probe(&mut self, from: usize, peer: usize, to: u64) {
        let Machine { disk: other, identity, .. } = &self.machines[peer];
        let cluster_info = other.cluster_info();
        let origin = identity.origin().clone();
        let snapshot = other.snapshot;
        let has_served = other.cluster.members.values().all(Member::has_started);
        let Machine { disk, identity, has_leader, .. } = &mut self.machines[from];
        // The cluster of which the snapshots were taken has their hashes too.
        let has_same_hash = snapshot == disk.snapshot || snapshot == 0 && has_served;
        if disk.origin.state.is_some() {
            let theirs = Probed { cluster_info: &cluster_info, origin: &origin };
            identity.learn(disk.view(*has_leader, self.now), to, theirs, has_same_hash);
        }
    }

    /// A member that leads alone judges a peer that it does not know.
    fn meet_stranger(&mut self, from: usize, peer: usize, to: u64) -> Checked {
        let stranger = &self.machines[from];
        let Machine { disk, identity, .. } = &self.machines[peer];
        if disk.id != to || disk.cluster.members.contains_key(&stranger.disk.id) {
            return Ok(());
        }
        let has_met = controllers::identity::is_known_by(
            identity.directories(),
            controllers::identity::present(stranger.identity.directories(), to),
        );
        let evidence = Evidence::UnknownPeer {
            theirs: &stranger.disk.cluster_info(),
            has_met,
            responding: &[stranger.disk.id],
        };
        if decide(identity, disk.view(true, self.now), evidence) != IdentityDecision::Stop(Stop::Outdated) {
            return Err(format!("the old image on {peer} serves beside {from}"));
        }
        self.stops += 1;
        self.stop(peer);
        Ok(())
    }

    fn check_exchange(&self, from: usize, peer: usize) -> Checked {
        let one = &self.machines[from].disk;
        let other = &self.machines[peer].disk;
        if one.snapshot != other.snapshot {
            return Err(format!("{from} and {peer} began differently, and exchange entries"));
        }
        if one.misses(other) || other.misses(one) {
            return Err(format!("{from} and {peer} exchange entries, although one has another disk"));
        }
        match self.machines[peer].sources.get(&one.id) {
            Some(original) if *original != from => Err(format!("{peer} hears {from} beside {original}")),
            _ => Ok(()),
        }
    }

    /// Each machine that exchanges messages with a majority leads these for a while. They publish themselves,
    /// share their logs, and remember each other.
    fn elect(&mut self, heard: &BTreeSet<(usize, usize)>) {
        self.machines.iter_mut().for_each(|machine| machine.has_leader = false);
        for leader in self.running() {
            let follows = |at: &usize| {
                *at == leader || heard.contains(&(leader, *at)) && heard.contains(&(*at, leader))
            };
            let group: Vec<usize> = self.running().into_iter().filter(follows).collect();
            let ids: BTreeSet<u64> = group.iter().map(|at| self.machines[*at].disk.id).collect();
            if ids.len() < majority(self.size) {
                continue;
            }
            let members = group.iter().flat_map(|at| self.machines[*at].disk.cluster.members.values());
            let started: BTreeSet<u64> =
                members.filter(|one| one.has_started()).map(|one| one.id).chain(ids).collect();
            for at in group {
                self.machines[at].has_leader = true;
                started.iter().for_each(|id| self.machines[at].disk.publish(*id));
            }
        }
        self.running().into_iter().for_each(|at| self.store(at));
    }

    /// Writes what a process has learned to its disk.
    fn store(&mut self, at: usize) {
        let Machine { disk, identity, has_leader, sources, .. } = &mut self.machines[at];
        if disk.is_etcd {
            return;
        }
        identity.remember(disk.view(*has_leader, self.now), |id| Some(sources.contains_key(&id)));
        (disk.origin, disk.ids) = (identity.origin().clone(), identity.directories().clone());
        disk.worked_with = disk.ids.peers.iter().map(|(id, directory)| (*id, directory / 2)).collect();
    }

    fn judge_itself(&mut self, at: usize) -> Checked {
        let Machine { disk, identity, has_leader, .. } = &self.machines[at];
        let IdentityDecision::Stop(reason) =
            decide(identity, disk.view(*has_leader, self.now), Evidence::Refusals)
        else {
            return Ok(());
        };
        let others = self.machines.iter().map(|other| &other.disk).filter(|other| other.id != disk.id);
        let against: BTreeSet<u64> =
            others.filter(|other| !other.has_history_of(disk)).map(|other| other.id).collect();
        if against.len() < majority(self.size) {
            return Err(format!(
                "{at} stops for {reason:?}, and only the members {against:?} have another history"
            ));
        }
        self.stops += 1;
        self.stop(at);
        Ok(())
    }

    /// Members at their own addresses that share a history with a majority have a leader, and read from each
    /// other.
    fn check_liveness(&self) -> Checked {
        let healthy: Vec<usize> =
            (0..self.size).filter(|at| self.machines[*at].address == Some(*at)).collect();
        let is_one_history = |group: &[usize]| {
            let disks = || group.iter().map(|at| &self.machines[*at].disk);
            disks().all(|one| disks().all(|other| one.has_history_of(other) && !one.cannot_tell(other)))
        };
        for subset in 0..1_usize << healthy.len() {
            let group: Vec<usize> = healthy
                .iter()
                .enumerate()
                .filter(|(bit, _)| subset >> bit & 1 == 1)
                .map(|(_, at)| *at)
                .collect();
            let takes_part = |at: &usize| {
                let Machine { has_leader, sources, .. } = &self.machines[*at];
                *has_leader
                    && group.iter().all(|other| other == at || sources.values().any(|source| source == other))
            };
            if group.len() >= majority(self.size) && is_one_history(&group) && !group.iter().all(takes_part) {
                return Err(format!("the healthy majority {group:?} does not serve"));
            }
        }
        Ok(())
    }
}
