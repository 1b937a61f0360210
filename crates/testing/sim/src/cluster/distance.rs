//! A run in which links and disks are slow for good, and the timeouts are as etcd advises for that.
//!
//! After some faults, every kind of request must complete at every member. A member that lags must then fill
//! its link, and be sent little more than it lacks. So must a former leader whose log has diverged.

use std::cell::RefCell;
use std::rc::Rc;

use api::Method;
use api::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest,
    PutRequest, RangeRequest, TxnRequest,
};
use api::v3lockpb::LockRequest;
use bytes::Bytes;
use controllers::leadership;
use service::{cluster, leases, locks};

use super::Plan;
use super::checks::{Checked, Violation, ensure};
use super::event::Event;
use super::lock_host::LockMember;
use super::network::Line;
use super::plan::{Fault, MILLISECOND, SECOND, Time};
use super::request_handler::{admit_root, serve};
use super::requests::ClientRequest;
use super::sim_thread::Thread;
use super::world::World;
use crate::Random;

/// What a lagging member misses: so many values, each as large as an append.
const MISSED_VALUES: u64 = 60;
const VALUE_BYTES: u64 = 4096;

pub(crate) fn run(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0xd157_a9ce);
    let members = [3, 3, 5][random.below(3) as usize];
    let round_trip = [2, 40, 80, 220, 400][random.below(5) as usize] * MILLISECOND;
    let plan = Plan {
        tick: round_trip.max(100 * MILLISECOND),
        clients: 3,
        readers: 2,
        lease_clients: 1,
        watchers: 2,
        think_time: SECOND / 4,
        faults: vec![Fault::Loss, Fault::Partition, Fault::ProcessKill, Fault::Pause, Fault::Transfer],
        fault_interval: 4 * SECOND,
        // The WAL keeps what a member misses.
        catch_up: 5_000,
        segment_bytes: 128 << 10,
        log_cache: 2048 << random.below(9),
        ..Plan::quiet(seed, members)
    };
    let timeout = plan.election_timeout();
    let mut world = World::with_plan(plan, seed);
    for one in 0..members {
        world.env.sync_time[one] = random.below(10 * MILLISECOND);
        for other in 0..members {
            let latency = round_trip / 2 - random.below(round_trip / 4);
            // Appends are a hundredth of their real size, so these stand for 16 to 128 Mbit/s.
            world.env.network.link(one, other).line = Line::new(latency, 20_000 << random.below(4));
        }
    }
    if random.one_in(2) {
        world.env.sync_time[0] = 700 * MILLISECOND;
    }
    world.begin();
    world.env.queue.at(3 * timeout, Event::Fault);
    world.until(3 * timeout + 12 * SECOND)?;
    world.faults().end();
    world.kept_off.clear();
    (0..members).try_for_each(|machine| world.start(machine))?;
    world.run_for(2 * timeout)?;

    under_one_leader(&mut world, request_everything)?;
    world.clients_stopped = true;
    world.verifier().check_linearizability()?;
    under_one_leader(&mut world, catch_up)?;
    under_one_leader(&mut world, diverge)?;
    world.run_for(20 * SECOND)?;
    world.verifier().check_final_state()
}

/// What was too slow, if anything. Unlike a [`Violation`], an election excuses it.
type Late = Result<Option<String>, Violation>;

/// Runs `step` with the leader's machine, and again if an election has interrupted it: a slow leader may hand
/// over at any time.
fn under_one_leader(world: &mut World, step: fn(&mut World, usize) -> Late) -> Checked {
    for _ in 0..3 {
        let is_elected = run_until(world, 60 * SECOND, |world| world.agreed_leader().is_some())?;
        let Some(before) = world.leadership().filter(|_| is_elected) else { continue };
        let Some(late) = step(world, before.0)? else { return Ok(()) };
        ensure!(world.leadership() != Some(before), "{late}{}", world.describe_members());
    }
    Err(Violation(format!("no leader stays{}", world.describe_members())))
}

/// False if the condition, which is checked fifty times a second, does not hold within `limit`.
pub(super) fn run_until(
    world: &mut World,
    limit: Time,
    holds: impl Fn(&mut World) -> bool,
) -> Result<bool, Violation> {
    let deadline = world.env.now() + limit;
    while world.env.now() < deadline {
        if holds(world) {
            return Ok(true);
        }
        world.run_for(20 * MILLISECOND)?;
    }
    Ok(false)
}

pub(super) fn request_everything(world: &mut World, _leader: usize) -> Late {
    let results = Rc::new(RefCell::new(Vec::new()));
    let members = world.env.plan.members;
    for machine in 0..members {
        let results = Rc::clone(&results);
        let lease = world.env.now() as i64 + machine as i64;
        world.run_as_admin(machine, async move |thread| {
            let result = request_each_kind(thread, lease).await;
            results.borrow_mut().push(result.map_err(|error| format!("on machine {machine}, {error}")));
        });
    }
    ensure!(run_until(world, 90 * SECOND, |_| results.borrow().len() == members)?, "a request never ends");
    Ok(results.take().into_iter().find_map(Result::err))
}

pub(super) async fn request_each_kind(thread: &Thread<'_>, lease: i64) -> Result<(), String> {
    let key = Bytes::from(format!("far{lease}"));
    let send = async |request: ClientRequest| {
        serve(thread, request.clone()).await.map(drop).map_err(|error| format!("{request:?} fails: {error}"))
    };
    send(ClientRequest::Grant(LeaseGrantRequest { id: lease, ttl: 20 })).await?;
    send(ClientRequest::Put(PutRequest { key: key.clone(), ..PutRequest::default() })).await?;
    send(ClientRequest::Range(RangeRequest { key: key.clone(), ..RangeRequest::default() })).await?;
    send(ClientRequest::Txn(TxnRequest::default())).await?;
    send(ClientRequest::Delete(DeleteRangeRequest { key: key.clone(), ..Default::default() })).await?;
    send(ClientRequest::Renew(lease)).await?;
    let others = async {
        let call = admit_root(thread, Method::LeaseTimeToLive).await?;
        leases::time_to_live(thread, &call, LeaseTimeToLiveRequest { id: lease, keys: true }).await?;
        let call = admit_root(thread, Method::MemberList).await?;
        cluster::member_list(thread, &call, MemberListRequest { linearizable: true }).await?;
        let call = admit_root(thread, Method::Lock).await?;
        locks::lock(&LockMember::on(thread), &call, LockRequest { name: key, lease }).await
    };
    others.await.map_err(|error| format!("a time to live, member list or lock fails: {error}"))?;
    send(ClientRequest::Revoke(LeaseRevokeRequest { id: lease })).await
}

fn applied(world: &World, machine: usize) -> u64 {
    world.slots[machine].member().map_or(0, |member| member.applied_index())
}

fn catch_up(world: &mut World, leader: usize) -> Late {
    let late = (leader + 1) % world.env.plan.members;
    world.run_for(3 * SECOND)?;
    world.env.network.link(leader, late).cut = true;
    let is_committed = write_missed(world, leader)?;
    world.env.network.heal();
    if is_committed { rejoin(world, leader, late) } else { Ok(Some("the others do not commit".to_owned())) }
}

/// The leader is cut off with uncommitted entries. The others write, and change their leader again, so that
/// the last one does not know where the logs part.
fn diverge(world: &mut World, old: usize) -> Late {
    let others: Vec<_> = (0..world.env.plan.members).filter(|machine| *machine != old).collect();
    world.run_for(3 * SECOND)?;
    for &other in &others {
        world.env.network.link(old, other).cut = true;
        world.env.network.link(other, old).cut = true;
    }
    for _ in 0..=world.env.random.below(2 * MISSED_VALUES) {
        world.send_as_admin(old, ClientRequest::Put(PutRequest { key: "lost".into(), ..Default::default() }));
    }
    let leader = |world: &mut World| world.leadership().map(|(at, _)| at).filter(|at| *at != old);
    run_until(world, 60 * SECOND, |world| leader(world).is_some())?;
    let first = leader(world).ok_or_else(|| Violation("the others elect no leader".to_owned()))?;
    let is_committed = write_missed(world, first)?;
    let successor = others.iter().rfind(|at| **at != first).and_then(|at| world.slots[*at].identity.as_ref());
    if let Some(id) = successor.map(|identity| identity.id) {
        run_until(world, 30 * SECOND, |world| {
            others.iter().all(|at| applied(world, *at) >= applied(world, first))
        })?;
        world.run_as_admin(first, async move |thread| leadership::start_transfer(thread, id));
    }
    world.run_for(3 * SECOND)?;
    world.env.network.heal();
    if let Some(last) = world.leadership().filter(|_| is_committed)
        && let Some(late) = rejoin(world, last.0, old)?
    {
        ensure!(world.leadership() != Some(last), "as a former leader, {late}{}", world.describe_members());
    }
    Ok(None)
}

/// False if the values are not committed.
fn write_missed(world: &mut World, leader: usize) -> Result<bool, Violation> {
    let before = applied(world, leader);
    let value = Bytes::from(vec![1; VALUE_BYTES as usize]);
    for _ in 0..MISSED_VALUES {
        let put = PutRequest { key: "missed".into(), value: value.clone(), ..PutRequest::default() };
        world.send_as_admin(leader, ClientRequest::Put(put));
    }
    run_until(world, 30 * SECOND, |world| applied(world, leader) >= before + MISSED_VALUES)
}

/// Judges the return of a member that has missed those values.
fn rejoin(world: &mut World, leader: usize, late: usize) -> Late {
    let goal = applied(world, leader);
    let lacks = MISSED_VALUES * VALUE_BYTES;
    let line = world.env.network.link(leader, late).line;
    // A tick is at least a round trip. The leader needs some of both to find the end of the member's log.
    let limit = line.time_for(lacks) * 5 / 4 + 6 * (world.env.plan.tick + world.env.sync_time[late]);
    let is_current = run_until(world, limit, |world| {
        // Each read adds heartbeats.
        world.run_as_admin(leader, async |thread| _ = thread.linearize().await);
        applied(world, late) >= goal
    })?;
    let sent = world.env.network.link(leader, late).line.sent - line.sent;
    Ok((!is_current || sent > lacks * 6 / 5).then(|| {
        format!(
            "machine {late} lacked {lacks} bytes and was sent {sent}; current in {limit} us: {is_current}"
        )
    }))
}
