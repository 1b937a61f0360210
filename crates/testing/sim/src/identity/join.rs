//! The machines of `--join`, any of which are restored, emptied, stopped and started in any order.
//!
//! All of them count as related. `server` decides that by their flags and member lists.

use apply::{Cluster, Member};
use backup::Origin;
use duties::identity::{DirectoryIds, Evidence, Identity, Probed, Verdict, View, decide};
use duties::joining::Known;
use raft::quorum::majority;
use testkit::Random;

const STEPS: usize = 60;

/// The ID of the member that a restore creates.
const RESTORED: u64 = 1;

/// A cluster that was founded or restored. All its members have the same list.
struct History {
    cluster_id: u64,
    origin: Origin,
    cluster: Cluster,
}

#[derive(Clone, Copy, Default)]
struct Machine {
    /// Its history, and its ID there.
    data: Option<(usize, u64)>,
    runs: bool,
}

struct World {
    histories: Vec<History>,
    machines: Vec<Machine>,
    /// The snapshots from which machines have served alone.
    served: Vec<(usize, Option<String>)>,
    stops: u64,
}

fn member(id: u64, at: usize) -> Member {
    let (peer_urls, client_urls) = (vec![format!("http://m{at}:2380")], vec![format!("http://m{at}:2379")]);
    Member { id, peer_urls, client_urls, ..Member::default() }
}

/// Returns how many members have stopped.
pub(super) fn run(random: &mut Random) -> Result<u64, String> {
    let size: usize = random.pick(&[3, 3, 5]);
    let id = |at: usize| at as u64 + 10;
    let members = (0..size).map(|at| (id(at), member(id(at), at))).collect();
    let cluster = Cluster { members, ..Cluster::default() };
    let histories = vec![History { cluster_id: 1, origin: Origin::default(), cluster }];
    let machines = (0..size).map(|at| Machine { data: Some((0, id(at))), runs: true }).collect();
    let (mut world, mut steps) = (World { histories, machines, served: Vec::new(), stops: 0 }, Vec::new());
    for step in 0..STEPS {
        let (at, act) =
            (random.below(size), random.pick(&["stop", "stop", "start", "start", "restore", "empty"]));
        steps.push(format!("{act} {at}"));
        world.machines[at].runs = false;
        match act {
            "restore" => world.restore(at, random.below(2_u64)),
            "empty" => world.machines[at].data = None,
            _ => {}
        }
        let started = if act == "stop" { Ok(()) } else { world.start(at, step as u64 + 100) };
        started
            .and_then(|()| world.settle())
            .map_err(|what| format!("{what}, after: {}", steps.join("; ")))?;
    }
    Ok(world.stops)
}

impl World {
    fn restore(&mut self, at: usize, snapshot: u64) {
        // A second restore of one state on one machine looks like the first, unless it has another --bump-revision.
        let mut state = Some(format!("{snapshot}"));
        if self.served.contains(&(at, state.clone())) {
            state = Some(format!("{snapshot}+{}", self.histories.len()));
        }
        let peer_urls = vec!["http://localhost:2380".to_owned()];
        let members = [(RESTORED, Member { id: RESTORED, peer_urls, ..Member::default() })].into();
        let (origin, cluster) =
            (Origin { state, ..Origin::default() }, Cluster { members, ..Cluster::default() });
        self.machines[at].data = Some((self.histories.len(), RESTORED));
        self.histories.push(History { cluster_id: 2, origin, cluster });
    }

    /// The histories of which a majority runs.
    fn serving(&self) -> Vec<usize> {
        let has_majority = |history: &usize| {
            let running = self.machines.iter().filter(|one| one.runs).filter_map(|one| one.data);
            running.filter(|(of, _)| of == history).count()
                >= majority(self.histories[*history].cluster.members.len())
        };
        (0..self.histories.len()).filter(has_majority).collect()
    }

    /// A machine without data joins the cluster that serves, in the place of the member that it was there.
    fn start(&mut self, at: usize, new_id: u64) -> Result<(), String> {
        if let (None, Some(history)) = (self.machines[at].data, self.serving().pop()) {
            let (members, own) = (&mut self.histories[history].cluster.members, member(new_id, at));
            members.retain(|_, former| former.peer_urls != own.peer_urls);
            members.insert(new_id, own);
            self.machines[at].data = Some((history, new_id));
        }
        let Some((history, id)) = self.machines[at].data else { return Ok(()) };
        self.machines[at].runs = true;
        self.judge(at, true)?;
        if self.machines[at].runs {
            let History { origin, cluster, .. } = &mut self.histories[history];
            cluster.members.insert(id, member(id, at));
            self.served.extend((id == RESTORED).then(|| (at, origin.state.clone())));
        }
        Ok(())
    }

    fn judge(&mut self, at: usize, is_starting: bool) -> Result<(), String> {
        let Machine { data: Some((history, id)), runs: true } = self.machines[at] else { return Ok(()) };
        let others = self.machines.iter().enumerate().filter(|(other, machine)| *other != at && machine.runs);
        let known = |History { cluster_id, cluster, .. }: &History| Known {
            cluster_id: *cluster_id,
            members: cluster.members.values().cloned().collect(),
        };
        let others: Vec<&History> =
            others.filter_map(|(_, other)| Some(&self.histories[other.data?.0])).collect();
        let lists: Vec<Known> = others.iter().map(|other| known(other)).collect();
        let responding: &[Probed<'_>] = &lists
            .iter()
            .zip(&others)
            .map(|(known, other)| Probed { known, origin: &other.origin })
            .collect::<Vec<_>>();
        let (History { cluster_id, origin, cluster }, serving) = (&self.histories[history], self.serving());
        let (own, urls) =
            (Identity::new(origin.clone(), false, DirectoryIds::default()), member(id, at).peer_urls);
        let has_leader = !is_starting && serving.contains(&history);
        let view =
            View { id, cluster_id: *cluster_id, urls: &urls, cluster, has_leader, now: Default::default() };
        let mut verdicts = responding.iter().map(|theirs| {
            decide(
                &own,
                view,
                Evidence::Machine { theirs: *theirs, responding, is_related: true, is_starting },
            )
        });
        let Some(verdict) = verdicts.find(|verdict| *verdict != Verdict::Admit) else { return Ok(()) };
        if verdict != Verdict::RefuseRestore && serving.iter().all(|other| *other == history) {
            return Err(format!("{at} stops, and no other cluster has a majority"));
        }
        self.machines[at].runs = false;
        self.stops += 1;
        Ok(())
    }

    /// One cluster serves at most, and then no machine runs with other data.
    fn settle(&mut self) -> Result<(), String> {
        (0..self.machines.len()).try_for_each(|at| self.judge(at, false))?;
        let Some(serving) = self.serving().pop() else { return Ok(()) };
        match self.machines.iter().position(|one| one.runs && one.data.is_some_and(|(of, _)| of != serving)) {
            Some(at) => Err(format!("{at} runs beside another cluster that serves")),
            None => Ok(()),
        }
    }
}
