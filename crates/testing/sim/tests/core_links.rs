//! Three members have six directed links. Each subset of them is cut: writes go on as long as two members can
//! reach each other, and once all links work again, all members follow one leader.

use raft::{NodeId, Raft};
use sim::core::{ELECTION, FaultRates, TICK, World};
use testkit::seeds::of;

const LINKS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];

fn cut_by(mask: u64) -> Vec<(usize, usize)> {
    (0..6).filter(|bit| mask >> bit & 1 == 1).map(|bit| LINKS[bit]).collect()
}

/// Writes at every member in every tick. True if some writes are committed in time.
fn writes_go_on(world: &mut World, within: u64) -> bool {
    let before = world.committed();
    (0..within / TICK).any(|_| {
        (0..3).for_each(|at| world.write(at, 1));
        world.run(TICK);
        world.committed() > before + 2
    })
}

fn heals_within(world: &mut World, within: u64) -> bool {
    (0..within / TICK).any(|_| {
        world.run(TICK);
        world.agreed_leader().is_some()
    })
}

/// Three members, with this leader if one is given.
fn cluster(seed: u64, leader: Option<usize>) -> World {
    let mut world = World::new(seed, 3, 0, FaultRates::default());
    if let Some(leader) = leader {
        world.run(2 * TICK);
        world.call(leader, Raft::campaign);
        world.run(ELECTION);
        assert_eq!(world.agreed_leader(), Some(leader));
    }
    world
}

const LEADERS: [Option<usize>; 4] = [None, Some(0), Some(1), Some(2)];

/// The seeds below 64 give each mask once, in an order in which the first few cut different links.
pub(crate) fn link_mask(seed: u64) -> u64 {
    (seed % 64 + 1) * 27 % 64
}

/// The links are cut for different times, under each leader.
#[test]
fn all_64_link_masks_heal_to_one_leader_within_ten_election_timeouts() {
    let mut longest = 0;
    for (mask, (leader, ticks)) in of(0..64).map(link_mask).flat_map(|mask| {
        LEADERS.into_iter().flat_map(|leader| [5, 30, 100].map(|t| (leader, t))).map(move |l| (mask, l))
    }) {
        let mut world = cluster(mask * 31 + ticks, leader);
        world.cut(&cut_by(mask));
        world.run(ticks * TICK);
        world.heal_links();
        let healed = world.now;
        let agreed = heals_within(&mut world, 10 * ELECTION);
        assert!(agreed, "mask {mask:06b}, leader {leader:?}:\n{}", world.describe_members());
        longest = longest.max(world.now - healed);
        assert!(writes_go_on(&mut world, ELECTION), "mask {mask:06b}, leader {leader:?}");
        // The leader stays, since nobody has a reason to campaign.
        let chosen = world.agreed_leader();
        world.run(5 * ELECTION);
        assert_eq!(world.agreed_leader(), chosen, "mask {mask:06b}, leader {leader:?}");
    }
    println!("longest: {:.1} election timeouts", longest as f64 / ELECTION as f64);
}

/// Other links may be cut in any direction.
#[test]
fn writes_continue_while_any_majority_is_fully_connected() {
    for mask in of(0..64).map(link_mask) {
        let cut = cut_by(mask);
        let works = |a, b| !cut.contains(&(a, b)) && !cut.contains(&(b, a));
        if !works(0, 1) && !works(0, 2) && !works(1, 2) {
            continue;
        }
        for leader in LEADERS {
            let mut world = cluster(mask * 37, leader);
            world.cut(&cut);
            // Writes go on also after an old leader has stepped down.
            for _ in 0..3 {
                let go_on = writes_go_on(&mut world, 10 * ELECTION);
                assert!(go_on, "mask {mask:06b}, leader {leader:?}:\n{}", world.describe_members());
                world.run(2 * ELECTION);
            }
        }
    }
}

/// Raft thesis, 9.6: with PreVote, a member that was cut off returns without raising the others' term.
#[test]
fn a_member_that_returns_does_not_depose_the_leader() {
    let mut world = cluster(5, Some(0));
    world.cut(&[(2, 0), (0, 2), (2, 1), (1, 2)]);
    world.run(20 * ELECTION);
    let term = world.term(0);
    world.heal_links();
    world.run(5 * ELECTION);
    assert_eq!(world.agreed_leader(), Some(0));
    assert_eq!(world.term(0), term);
}

/// After a hint that the leader's process has ended, followers do not wait for an election timeout. A false
/// hint costs one election at most.
#[test]
fn followers_replace_a_leader_at_once_after_a_hint_that_it_is_gone() {
    for seed in of(0..200) {
        let mut world = cluster(seed, Some(seed as usize % 3));
        let leader = world.agreed_leader().unwrap();
        let others: Vec<_> = (0..3).filter(|at| *at != leader).collect();
        let cuts: Vec<_> = others.iter().flat_map(|at| [(leader, *at), (*at, leader)]).collect();
        world.cut(&cuts);
        let hint = move |raft: &mut Raft| raft.leader_gone(NodeId(leader as u64 + 1));
        // The second follower gets the hint a little later than the first.
        let (first, second) = if seed % 2 == 0 { (0, 1) } else { (1, 0) };
        world.call(others[first], hint);
        world.run(seed % 50 * 1000);
        world.call(others[second], hint);
        let before = world.committed();
        world.run(5 * TICK);
        let replaced = world.committed() > before;
        assert!(replaced, "seed {seed}: no new leader within half a second\n{}", world.describe_members());
    }
    let mut world = cluster(1, Some(0));
    (1..3).for_each(|at| world.call(at, |raft| raft.leader_gone(NodeId(1))));
    assert!(heals_within(&mut world, ELECTION));
    let chosen = world.agreed_leader();
    world.run(10 * ELECTION);
    assert_eq!(world.agreed_leader(), chosen);
}

/// One member is cut off during ten minutes of writes.
#[test]
fn the_log_in_memory_stays_bounded_while_a_member_is_away() {
    for seed in of(0..6) {
        let mut world = cluster(seed, Some(0));
        world.cut(&[(2, 0), (0, 2), (2, 1), (1, 2)]);
        let mut most = 0;
        for _ in 0..6000 {
            world.write(0, 4);
            world.run(TICK);
            most = most.max(world.log_bytes());
        }
        assert!(world.committed() > 5000, "only {} entries", world.committed());
        // Members keep a thousand entries for followers, and those that are not applied yet.
        assert!(most < 200_000, "{most} bytes of log in memory");
    }
}
