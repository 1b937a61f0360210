//! A run with lasting faults of single links. All members must serve if one of them reaches all others, after
//! few moves of the leadership.

use controllers::membership;

use super::Plan;
use super::checks::{Checked, Violation, ensure};
use super::distance::{request_everything, run_until};
use super::network::Line;
use super::plan::{MILLISECOND, SECOND, Time};
use super::world::World;
use crate::Random;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Cut,
    OneWay,
    Loss,
    Flap,
    Mtu,
}

pub(crate) fn run(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0xbad_11c5);
    let members = random.pick(&[3, 3, 5]);
    let plan = Plan { tick: 100 * MILLISECOND, clients: 3, think_time: SECOND, ..Plan::quiet(seed, members) };
    let plan = Plan { preferred_leaders: Vec::from_iter((seed % 8 == 4).then_some(0)), ..plan };
    let world = &mut World::with_plan(Plan { stays_connected: true, probes_links: true, ..plan }, seed);
    world.begin();
    world.until(8 * SECOND)?;
    let first = world.leadership();
    let leader = world.leader().unwrap_or_default();
    let follower = (leader + 1) % members;
    world.power_off(follower, random.one_in(2));
    world.run_for(random.below(6 * SECOND))?;
    world.start(follower)?;
    world.run_for(8 * SECOND)?;
    ensure!(world.leadership() == first, "a follower's restart moves the leadership");
    if seed.is_multiple_of(4) {
        replace_a_leader_without_large_packets(world, leader)?;
    } else {
        lead_from_the_hub(world, leader, &mut random)?;
    }
    world.env.network.heal();
    world.clients_stopped = true;
    world.run_for(10 * SECOND)?;
    world.verifier().check_linearizability().map(drop)
}

fn replace_a_leader_without_large_packets(world: &mut World, leader: usize) -> Checked {
    (0..world.env.plan.members).for_each(|other| world.env.network.link(leader, other).drops_large = true);
    let has_moved = run_until(world, 4 * SECOND, |world| world.leader().is_some_and(|now| now != leader))?;
    ensure!(has_moved, "a leader that cannot replicate stays{}", world.describe_members());
    ensure!(moves_within(world, 10 * SECOND, &[])? == 0, "the next leader does not stay");
    Ok(())
}

/// The links of the *hub* stay good. It is far from the others, so a move for speed would harm them.
fn lead_from_the_hub(world: &mut World, leader: usize, random: &mut Random) -> Checked {
    let members = world.env.plan.members;
    let hub = random.below(members as u64) as usize;
    let others: Vec<usize> = (0..members).filter(|one| *one != hub).collect();
    let mut faults = Vec::new();
    for (at, &one) in others.iter().enumerate() {
        world.env.network.link(hub, one).line = Line::new(30 * MILLISECOND, 0);
        if at % 2 == 0 || members > 3 && random.one_in(3) {
            let kind = random.pick(&[Fault::Cut, Fault::OneWay, Fault::Loss, Fault::Flap, Fault::Mtu]);
            faults.push((one, others[(at + 1) % others.len()], kind));
        }
    }
    let moves = moves_within(world, 16 * SECOND, &faults)?;
    ensure!(
        world.leader() == Some(hub),
        "with {faults:?}, machine {hub} does not lead{}",
        world.describe_members()
    );
    let moves = moves + moves_within(world, 24 * SECOND, &faults)?;
    ensure!(moves <= usize::from(hub != leader) * (members / 2), "{moves} moves with {faults:?}");
    let failure = request_everything(world, hub)?;
    ensure!(failure.is_none(), "with {faults:?}: {failure:?}");

    if let [(chosen, _, Fault::Cut)] = faults[..] {
        world.run_as_admin(hub, async move |thread| {
            _ = membership::move_leader(thread, chosen as u64 + 1).await
        });
        world.run_for(10 * SECOND)?;
        ensure!(world.leader() == Some(chosen), "move-leader is undone{}", world.describe_members());
    } else if members == 3 {
        // Also after a second spell of the fault.
        for spell in [0, 12 * SECOND] {
            moves_within(world, spell, &faults)?;
            world.env.network.heal();
            let has_returned =
                run_until(world, 40 * SECOND, |world| world.leader().is_some_and(|now| now != hub))?;
            ensure!(has_returned, "the distant member still leads after the faults have ended");
        }
    }
    Ok(())
}

/// Runs with these faults, and counts the changes of leader.
fn moves_within(world: &mut World, time: Time, faults: &[(usize, usize, Fault)]) -> Result<usize, Violation> {
    let mut leaders = Vec::from_iter(world.leadership());
    for step in 0..time / (SECOND / 4) {
        for &(one, other, kind) in faults {
            for (from, to) in [(one, other), (other, one)] {
                let link = world.env.network.link(from, to);
                link.cut = kind == Fault::Cut
                    || kind == Fault::OneWay && from == one
                    || kind == Fault::Flap && step % 16 < 8;
                link.drops_large = kind == Fault::Mtu && from == one;
                link.loss = if kind == Fault::Loss { 200 } else { 0 };
            }
        }
        world.run_for(SECOND / 4)?;
        leaders.extend(world.leadership());
    }
    leaders.dedup();
    Ok(leaders.len().saturating_sub(1))
}
