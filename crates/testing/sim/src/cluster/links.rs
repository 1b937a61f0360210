//! Runs in which given links are cut, in one direction or both, and then work again.

use super::Plan;
use super::checks::{Violation, ensure};
use super::plan::{MILLISECOND, SECOND, Time};
use super::world::{Slot, World};

/// Cuts links of a healthy cluster for a while, each from one machine to another. Returns the time from their
/// return until all members follow one leader. Clients write all the time, and must get answers within ten
/// seconds after that.
///
/// # Errors
/// A description of what was wrong, for example that there was no leader within ten election timeouts.
pub fn heal(seed: u64, members: usize, cut: &[(usize, usize)], lasts: Time) -> Result<Time, String> {
    let plan = Plan { clients: 3, think_time: SECOND / 2, ..Plan::quiet(seed, members) };
    time_to_heal(&mut World::with_plan(plan, seed), cut, lasts).map_err(|violation| violation.0)
}

fn time_to_heal(world: &mut World, cut: &[(usize, usize)], lasts: Time) -> Result<Time, Violation> {
    world.begin();
    world.until(6 * SECOND)?;
    ensure!(world.agreed_leader().is_some(), "nobody leads{}", world.describe_members());
    for (from, to) in cut {
        world.env.network.link(*from, *to).cut = true;
    }
    world.run_for(lasts)?;
    world.env.network.heal();
    world.healed = true;
    let healed = world.env.queue.now;
    while world.agreed_leader().is_none() {
        world.run_for(10 * MILLISECOND)?;
        let late = world.env.queue.now - healed > 10 * world.env.plan.election_timeout();
        ensure!(
            !late,
            "links {cut:?} were cut for {lasts} us, and no leader is agreed on{}",
            world.describe_members()
        );
    }
    let agreed = world.env.queue.now;
    // Requests that were sent while there was no leader must time out first.
    world.until(agreed + 10 * SECOND)?;
    world.verifier().check_progress()?;
    Ok(agreed - healed)
}

impl World {
    /// The leader that all running members follow in the same term.
    pub(crate) fn agreed_leader(&self) -> Option<u64> {
        let mut members = self.slots.iter().filter_map(Slot::member).map(|member| member.engine.status());
        let first = members.next()?;
        let agree = members.all(|status| (status.leader(), status.term()) == (first.leader(), first.term()));
        Some(first.leader()).filter(|leader| agree && *leader != 0)
    }
}
