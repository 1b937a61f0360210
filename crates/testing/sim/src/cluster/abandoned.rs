//! Runs in which the clients of locks and elections time out, retry with the same lease, and give up.
//!
//! - Requests that end at a member without a leader leave no task there, and write nothing later.
//! - Once faults have ended, a client whose every request failed has no key, except as `tests/reference.md`
//!   states. A client that has got its lock still has it, no task is left, and every lease without renewals
//!   has ended in time.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::etcdserverpb::{DeleteRangeRequest, LeaseRevokeRequest};
use bytes::Bytes;

use super::Plan;
use super::checks::{Checked, ensure};
use super::env::Env;
use super::event::{Event, MemberEvent, ProcessId};
use super::executor::Task;
use super::late_leases::{grant, lateness};
use super::lock_host::LockMember;
use super::locks::{acquire, check_holder, current, key_of, pause};
use super::plan::{Fault, MILLISECOND, SECOND, Time};
use super::request_handler::serve;
use super::requests::ClientRequest;
use super::sim_thread::Thread;
use super::world::World;
use crate::Random;

/// The clients that ask without a quorum, all at once beside slow disks, and during faults. Their leases
/// outlast the run.
const WITHOUT_QUORUM: Range<usize> = 0..8;
const AT_ONCE: Range<usize> = 8..40;
const DURING_FAULTS: Range<usize> = 40..90;

/// The first ID of the other leases, and their time to live in seconds.
const SHORT_LEASES: i64 = 1000;
const TTL: i64 = 4;

#[derive(Default)]
struct Client {
    lease: i64,
    name: Bytes,
    /// The most for its last request. Earlier ones have less.
    timeout: Time,
    retries: u64,
    /// Whether it retries at other members.
    moves: bool,
    asked: BTreeSet<ProcessId>,
    /// The host of each request, which all its tasks share.
    work: Vec<Weak<LockMember>>,
    /// Where the key was created with which a request has returned.
    holds: Option<i64>,
    unlocks: bool,
}

type SharedClient = Rc<RefCell<Client>>;

pub(crate) fn run(seed: u64) -> Checked {
    use Fault::{Delay, Loss, OneWayPartition, Partition, Pause, ProcessKill, SlowDisk, Transfer};
    let mut random = Random::new(seed ^ 0x00ab_a4d0);
    let plan = Plan {
        fault_interval: 2 * SECOND,
        faults: vec![Loss, Delay, Partition, OneWayPartition, ProcessKill, Pause, SlowDisk, Transfer],
        shards: 1 + random.below(8) as usize,
        // A member that catches up by a snapshot does not learn the outcomes of its writes.
        catch_up: 100_000,
        ..Plan::quiet(seed, [1, 3, 3, 5][random.below(4) as usize])
    };
    let world = &mut World::with_plan(plan, seed);
    world.begin();
    world.until(5 * SECOND)?;
    let client = |lease| {
        world.run_at_any_member(async move |thread| grant(thread, lease, 3600).await);
        // Some timeouts end between the writes of one request.
        let timeout = [10 * MILLISECOND, 100 * MILLISECOND, SECOND][random.below(3) as usize];
        Rc::new(RefCell::new(Client {
            lease,
            name: format!("job{:02}", lease / 2).into(),
            timeout,
            retries: random.below(4),
            moves: random.one_in(4),
            unlocks: random.one_in(2),
            ..Client::default()
        }))
    };
    let clients: Vec<SharedClient> = (1..).take(DURING_FAULTS.end).map(client).collect();
    world.run_for(SECOND)?;
    if world.env.plan.members > 1 {
        ask_without_quorum(world, &clients[WITHOUT_QUORUM])?;
    }
    // A retry then shares a sync with the request before it, and may overtake the deletion of its key.
    world.env.sync_delay.fill(100 * MILLISECOND);
    world.env.shard_wait = 200 * MILLISECOND;
    for client in &clients[AT_ONCE] {
        client.borrow_mut().timeout = 700 * MILLISECOND;
        ask(&mut world.env, client, None);
    }
    world.run_for(2 * SECOND)?;
    world.env.sync_delay.fill(0);

    world.env.shard_wait = random.below(2) * random.below(400 * MILLISECOND);
    // A leader that resumes passes on writes whose requests have failed.
    if let Some(leader) = world.leader() {
        world.slots[leader].paused_until = world.env.now() + random.below(8 * SECOND);
    }
    world.env.queue.after(SECOND, Event::Fault);
    for (client, lease) in clients[DURING_FAULTS].iter().zip(SHORT_LEASES..) {
        ask(&mut world.env, client, None);
        world.run_at_any_member(async move |thread| grant(thread, lease, TTL).await);
        world.run_for(random.below(600 * MILLISECOND))?;
    }
    world.faults().end();
    await_expiries(world)?;

    // A later write shows a shard that the network has lost its earlier ones.
    world.env.shard_wait = 0;
    for machine in world.up() {
        for shard in 0..world.env.plan.shards {
            spawn(&mut world.env, machine, shard, async |thread| delete(thread, "none".into()).await);
        }
    }
    for _ in 0..4 * world.env.plan.request_timeout().as_secs() {
        if clients.iter().any(|client| client.borrow().has_work()) {
            world.run_for(SECOND)?;
        }
    }
    for client in &clients {
        client.borrow().check(world)?;
        let request = LeaseRevokeRequest { id: client.borrow().lease };
        world.send_as_admin(world.up()[0], ClientRequest::Revoke(request));
    }
    world.clients_stopped = true;
    world.verifier().check_final_state()
}

/// Runs until one leader has had the time to end all short leases, also those whose grants were under way.
fn await_expiries(world: &mut World) -> Checked {
    let healed = world.env.now();
    // Syncs and pauses that have begun end first.
    world.run_for(8 * SECOND)?;
    let leases = |world: &World| -> BTreeSet<i64> {
        world
            .env
            .checks
            .leases_at(world.env.checks.last())
            .keys()
            .copied()
            .filter(|id| *id >= SHORT_LEASES)
            .collect()
    };
    loop {
        let term = world.primary_term();
        let before = leases(world);
        world.run_for(TTL as Time * SECOND + lateness(&world.env))?;
        if term.is_some() && world.primary_term() == term {
            let left = leases(world);
            ensure!(left.is_disjoint(&before), "leases without renewals are left: {left:?}");
            if left.is_empty() {
                return Ok(());
            }
        }
        ensure!(world.env.now() < healed + 30 * SECOND, "no leader lasts{}", world.describe_members());
    }
}

fn ask_without_quorum(world: &mut World, clients: &[SharedClient]) -> Checked {
    for from in world.up() {
        world.up().into_iter().for_each(|to| world.env.network.link(from, to).cut = true);
    }
    world.run_for(3 * SECOND)?;
    clients.iter().for_each(|client| ask(&mut world.env, client, None));
    world.run_for(5 * SECOND)?;
    ensure!(!clients.iter().any(|client| client.borrow().has_work()), "ended requests wait for a quorum");
    world.env.network.heal();
    world.run_for(3 * SECOND)?;
    for key in clients.iter().map(|client| client.borrow().key()) {
        ensure!(
            !world.env.checks.versions.contains_key(&key),
            "{key:?} is written after its client has gone"
        );
    }
    Ok(())
}

/// Sends a request to this machine or any, and further ones if it fails.
fn ask(env: &mut Env, client: &SharedClient, machine: Option<usize>) {
    let machine = machine.unwrap_or_else(|| env.random.below(env.plan.members as u64) as usize);
    let shard = env.random.below(env.plan.shards as u64) as usize;
    let client = Rc::clone(client);
    let timeout =
        Duration::from_micros(env.random.below(client.borrow().timeout) >> (2 * client.borrow().retries));
    spawn(env, machine, shard, async move |thread| {
        let host = LockMember::on(thread);
        let name = client.borrow().name.clone();
        let Client { lease, moves, unlocks, retries, .. } = *client.borrow();
        client.borrow_mut().asked.insert(thread.member.process_id);
        client.borrow_mut().work.push(Arc::downgrade(&host));
        if let Some(Ok(created)) = clock::timeout(thread, timeout, acquire(thread, &host, &name, lease)).await
        {
            client.borrow_mut().holds = Some(created);
            if unlocks {
                pause(thread, SECOND).await;
                delete(thread, key_of(&name, lease)).await;
            }
        } else if retries > 0 {
            client.borrow_mut().retries -= 1;
            thread.env(|env| ask(env, &client, (!moves).then_some(machine)));
        }
    });
}

fn spawn(env: &mut Env, machine: usize, shard: usize, work: impl AsyncFnOnce(&Thread<'_>) + 'static) {
    env.queue.after(100, Event::Member(env.process_on(machine), MemberEvent::Spawn(shard, Task::of(work))));
}

async fn delete(thread: &Thread<'_>, key: Bytes) {
    let _ = serve(thread, ClientRequest::Delete(DeleteRangeRequest { key, ..Default::default() })).await;
}

impl Client {
    fn key(&self) -> Bytes {
        key_of(&self.name, self.lease)
    }

    fn has_work(&self) -> bool {
        self.work.iter().any(|host| host.strong_count() > 0)
    }

    fn check(&self, world: &World) -> Checked {
        let checks = &world.env.checks;
        let key = self.key();
        ensure!(!self.has_work(), "a task for {key:?} is left");
        let pair = current(checks, &key);
        if self.holds.is_some() {
            let is_held = self.holds == pair.map(|pair| pair.create_revision);
            ensure!(is_held || self.unlocks, "{key:?} was deleted while it held the lock");
        } else if let Some(pair) = pair {
            let runs = |id: &ProcessId| world.slots[id.0].member().is_some_and(|now| now.process_id == *id);
            let looks_held = self.asked.len() > 1
                && pair.version > 1
                && check_holder(checks, &self.name, &key, pair.mod_revision).is_ok();
            ensure!(looks_held || !self.asked.iter().all(runs), "failed requests have left {pair:?}");
        }
        Ok(())
    }
}
