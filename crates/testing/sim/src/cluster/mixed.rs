//! A run in which a leader that stands for etcd logs more learners than its limit allows, until Cairn
//! replaces it.
//!
//! Every member must add exactly the learners that etcd has added: [`super::checks`] compares the outcome of
//! each entry, and the members after it. That must hold with any limits while etcd responds, and with equal
//! limits also while it is silent and the others restart.

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use controllers::membership;

use super::checks::{Checked, Violation, ensure};
use super::etcd::DoubtCounts;
use super::network::peer_url;
use super::plan::{Etcd, MILLISECOND, Plan, SECOND};
use super::requests::ClientRequest;
use super::world::{MACHINES, World};
use crate::Random;

/// The machine that runs etcd.
const ETCD: usize = 0;
const FOUNDERS: usize = 3;

pub(crate) fn run(seed: u64) -> Result<DoubtCounts, Violation> {
    let mut random = Random::new(seed ^ 0xe7cd_0001);
    let (version, max_learners) =
        [((3, 5, 21), 1), ((3, 6, 4), 0), ((3, 6, 4), 1), ((3, 7, 5), 2)][random.below(4) as usize];
    // Only a response can then show what etcd has done.
    let differs = seed.is_multiple_of(3);
    let max_learners_of_cairn = if differs && max_learners > 0 { max_learners + 1 } else { max_learners };
    let plan = Plan {
        etcd: Some(Etcd { machines: vec![ETCD], version, max_learners, max_learners_of_cairn }),
        preferred_leaders: vec![ETCD],
        // Late members get entries instead of a snapshot, and a restart applies many again.
        catch_up: 1_000,
        snapshot_count: 1_000,
        flush_age: 60 * SECOND,
        ..Plan::quiet(seed, FOUNDERS)
    };
    let mut world = World::with_plan(plan, seed);
    world.begin();
    world.until(8 * SECOND)?;
    world.send_as_admin(1, write_and_read_history());
    for _ in 0..6 {
        world.await_etcd_as_leader()?;
        let cairn = 1 + random.below(FOUNDERS - 1);
        let is_late = random.one_in(4);
        if is_late {
            world.power_off(cairn, false);
        }
        let is_silent = !differs && !is_late && !random.one_in(3);
        if is_silent {
            world.env.apply_delay[1..FOUNDERS].fill(100 * MILLISECOND);
        }
        world.add_learner(random.one_in(3));
        if is_silent {
            world.silence_etcd(&mut random, cairn)?;
        }
        world.run_for(2 * SECOND)?;
        if random.one_in(3) {
            world.remove_a_learner();
        }
        world.run_for(SECOND)?;
        world.env.network.heal();
        (0..FOUNDERS).try_for_each(|machine| world.start(machine))?;
        world.run_for(8 * SECOND)?;
        let learners = world.env.checks.conf_at(world.env.checks.last()).learners.len();
        ensure!(learners <= max_learners, "{learners} learners exceed the limit of etcd");
    }
    world.replace_etcd(&mut random)?;
    world.settle()?;
    Ok(world.env.doubt_counts)
}

/// Beside etcd, a member checks such a transaction before it proposes it.
fn write_and_read_history() -> ClientRequest {
    let ops = [
        Request::RequestPut(PutRequest { key: "m".into(), ..PutRequest::default() }),
        Request::RequestRange(RangeRequest { key: "m".into(), revision: 1, ..RangeRequest::default() }),
    ];
    let success = ops.map(|op| RequestOp { request: Some(op) }).into();
    ClientRequest::Txn(TxnRequest { success, ..TxnRequest::default() })
}

impl World {
    fn await_etcd_as_leader(&mut self) -> Checked {
        for _ in 0..120 {
            if self.leader() == Some(ETCD) {
                return Ok(());
            }
            self.run_for(SECOND)?;
        }
        Err(Violation(format!("the preferred member does not lead{}", self.describe_members())))
    }

    /// Asks etcd for a learner on a new machine. One that `starts` applies the earlier doubtful entries late,
    /// and may be promoted.
    fn add_learner(&mut self, starts: bool) {
        let machine = self.unused_machine;
        self.unused_machine += 1;
        self.slots[machine].removed = !starts;
        self.run_as_admin(ETCD, async move |thread| {
            drop(membership::add(thread, &[peer_url(machine)], true).await)
        });
    }

    fn remove_a_learner(&mut self) {
        if let Some(id) = self.env.checks.conf_at(self.env.checks.last()).learners.first().map(|id| id.0) {
            self.run_as_admin(ETCD, async move |thread| drop(membership::remove(thread, id).await));
        }
    }

    /// Stops etcd or cuts it off, about when the new entry is committed. The member on `cairn` may restart
    /// while it waits for a response.
    fn silence_etcd(&mut self, random: &mut Random, cairn: usize) -> Checked {
        self.run_for(random.below(150 * MILLISECOND))?;
        self.env.apply_delay.fill(0);
        if random.one_in(2) {
            self.power_off(ETCD, random.one_in(2));
        }
        // The members of Cairn may not reach each other either.
        for silent in [Some(ETCD), random.one_in(2).then_some(cairn)].into_iter().flatten() {
            for other in 0..MACHINES {
                self.env.network.link(silent, other).cut = true;
                self.env.network.link(other, silent).cut = true;
            }
        }
        self.run_for(random.below(3 * SECOND))?;
        if !random.one_in(3) {
            self.power_off(cairn, false);
            self.start(cairn)?;
        }
        self.run_for(4 * SECOND)
    }

    /// Cairn takes over from etcd, after a last learner. A member that was down meanwhile can ask only Cairn,
    /// and the others restart with no etcd to ask again.
    fn replace_etcd(&mut self, random: &mut Random) -> Checked {
        self.await_etcd_as_leader()?;
        if random.one_in(2) {
            self.power_off(1 + random.below(FOUNDERS - 1), false);
        }
        self.add_learner(false);
        self.run_for(6 * SECOND)?;
        // The conversion reads etcd's database, which has its decisions.
        let etcd = self.slots[ETCD].member().expect("etcd runs");
        etcd.engine.backend().flush_all().map_err(|error| Violation(error.to_string()))?;
        let up = self.up();
        up.iter().for_each(|machine| self.power_off(*machine, false));
        self.env.plan.etcd.as_mut().expect("the plan has etcd").machines.clear();
        up.into_iter().try_for_each(|machine| self.start(machine))?;
        self.run_for(8 * SECOND)?;
        (0..FOUNDERS).try_for_each(|machine| self.start(machine))
    }
}
