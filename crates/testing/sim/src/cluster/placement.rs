//! A run in which a minority of the members is 80 ms away. The leadership must avoid them unless the operator
//! wants it there, and no request may fail when it moves.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;

use controllers::{leadership, membership};

use super::Plan;
use super::checks::{Checked, ensure};
use super::distance::{request_each_kind, run_until};
use super::network::Line;
use super::plan::{MILLISECOND, SECOND, Time};
use super::world::World;
use crate::Random;

pub(crate) fn run(seed: u64) -> Checked {
    let members = if seed.is_multiple_of(3) { 5 } else { 3 };
    let is_preferred = seed.is_multiple_of(4);
    let preferred_leaders = Vec::from_iter(is_preferred.then_some(0));
    let plan = Plan { tick: 100 * MILLISECOND, clients: 0, preferred_leaders, ..Plan::quiet(seed, members) };
    let world = &mut World::with_plan(Plan { stays_connected: true, probes_links: true, ..plan }, seed);
    for far in 0..members / 2 {
        for near in members / 2..members {
            world.env.network.link(far, near).line = Line::new(40 * MILLISECOND, 0);
            world.env.network.link(near, far).line = Line::new(40 * MILLISECOND, 0);
        }
    }
    world.begin();
    world.until(8 * SECOND)?;
    // For the new leader, this is like an election that it has won.
    world.run_as_admin(leader(world), async |thread| leadership::start_transfer(thread, 1));
    if is_preferred {
        return far_leader_stays(world, "--preferred-leaders");
    }
    world.run_for(SECOND)?;
    move_under_load(world)?;

    world.run_as_admin(leader(world), async |thread| leadership::hand_over(thread).await);
    near_member_takes_over(world, SECOND, "a stop")?;
    world.run_for(SECOND)?;

    let slow = leader(world);
    world.env.sync_time[slow] = 4 * SECOND;
    world.run_as_admin(slow, async |thread| _ = request_each_kind(thread, 1 << 50).await);
    near_member_takes_over(world, 3 * SECOND, "a stalled disk")?;
    world.env.sync_time[slow] = 0;
    world.run_for(8 * SECOND)?;

    world.run_as_admin(leader(world), async |thread| _ = membership::move_leader(thread, 1).await);
    far_leader_stays(world, "move-leader")
}

/// Only some members have the key of the backups, and they may be far away or not preferred. One of them must
/// lead while it runs.
pub(crate) fn follow_key(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x0ba0_0ce7);
    let members = random.pick(&[3, 3, 5]);
    let holders = 1 + random.below(members / 2);
    let bare = members - 1;
    let plan = Plan {
        tick: 100 * MILLISECOND,
        clients: 0,
        key_holders: (0..holders).collect(),
        preferred_leaders: Vec::from_iter(random.one_in(2).then_some(bare)),
        stays_connected: true,
        probes_links: true,
        ..Plan::quiet(seed, members)
    };
    let world = &mut World::with_plan(plan, seed);
    let distance = random.pick(&[0, 40 * MILLISECOND]);
    for (holder, other) in
        (0..holders).flat_map(|holder| (holders..members).map(move |other| (holder, other)))
    {
        world.env.network.link(holder, other).line = Line::new(distance, 0);
        world.env.network.link(other, holder).line = Line::new(distance, 0);
    }
    world.begin();
    world.until(20 * SECOND)?;
    world.run_as_admin(leader(world), async move |thread| {
        _ = membership::move_leader(thread, members as u64).await
    });
    leader_settles(world, 0..holders, "move-leader")?;
    (0..holders).for_each(|holder| world.power_off(holder, false));
    leader_settles(world, holders..members, "the loss of all members with the key")
}

/// Checks that one of these machines soon leads, and goes on leading.
fn leader_settles(world: &mut World, machines: Range<usize>, after: &str) -> Checked {
    world.run_for(12 * SECOND)?;
    let before = world.leadership().filter(|(machine, _)| machines.contains(machine));
    world.run_for(35 * SECOND)?;
    let stays = before.is_some() && world.leadership() == before;
    ensure!(stays, "none of {machines:?} leads for good after {after}{}", world.describe_members());
    Ok(())
}

fn leader(world: &World) -> usize {
    world.leader().unwrap_or_default()
}

fn move_under_load(world: &mut World) -> Checked {
    ensure!(world.leader() == Some(0), "the far member does not lead{}", world.describe_members());
    let is_over = Rc::new(Cell::new(false));
    let results = Rc::new(RefCell::new(Vec::new()));
    // Most clients use the leader, so that the move meets all kinds of requests there.
    let machines: Vec<usize> = (0..world.env.plan.members).chain([0; 8]).collect();
    for (client, &machine) in (1..).zip(&machines) {
        let is_over = Rc::clone(&is_over);
        let results = Rc::clone(&results);
        world.run_as_admin(machine, async move |thread| {
            let mut lease = client << 40;
            let mut result = Ok(());
            while result.is_ok() && !is_over.get() {
                lease += 1;
                result = request_each_kind(thread, lease).await;
            }
            results.borrow_mut().push(result);
        });
        world.run_for(110 * MILLISECOND)?;
    }
    near_member_takes_over(world, 30 * SECOND, "an election")?;
    is_over.set(true);
    world.run_for(8 * SECOND)?;
    let results = results.take();
    ensure!(results == vec![Ok(()); machines.len()], "requests fail or hang during a move: {results:?}");
    Ok(())
}

fn near_member_takes_over(world: &mut World, limit: Time, after: &str) -> Checked {
    let before = leader(world);
    let has_moved = run_until(world, limit, |world| world.leader().is_some_and(|now| now != before))?;
    let is_near = leader(world) >= world.env.plan.members / 2;
    ensure!(has_moved && is_near, "no near member takes over after {after}{}", world.describe_members());
    Ok(())
}

fn far_leader_stays(world: &mut World, after: &str) -> Checked {
    world.run_for(2 * SECOND)?;
    let before = world.leadership().filter(|(machine, _)| *machine == 0);
    world.run_for(40 * SECOND)?;
    ensure!(
        before.is_some() && world.leadership() == before,
        "{after} is undone{}",
        world.describe_members()
    );
    Ok(())
}
