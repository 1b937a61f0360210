//! Chooses the servers and the links that a fault acts on, among the servers that other faults have not
//! stopped or removed.

use anyhow::{Context as _, Result, ensure};
use process_harness::Random;

use super::Nemesis;
use crate::schedule::Fault;

impl Nemesis<'_> {
    /// Returns the indexes of the servers that `fault` acts on, or an error if no server is suitable.
    /// `is_alone` is true if no other fault overlaps with this one.
    pub(super) fn targets(
        &self,
        fault: Fault,
        leader: Option<usize>,
        is_alone: bool,
        random: &mut Random,
    ) -> Result<Vec<usize>> {
        let cluster = self.cluster;
        let first = random.below(cluster.members);
        let rotated = (first..cluster.members).chain(0..first);
        // The members that are not retired, beginning at a random one.
        let mut members: Vec<usize> = rotated.filter(|&index| cluster.is_present(index)).collect();
        let running: Vec<usize> = (0..cluster.size()).filter(|&index| cluster.is_running(index)).collect();
        let follower = members.iter().copied().find(|index| Some(*index) != leader);
        let minority = (members.len() - 1) / 2;
        let leader = leader.context("no member was the leader");
        let targets = match fault {
            Fault::KillAll | Fault::PauseAll => running,
            Fault::KillLeader | Fault::PauseLeader | Fault::PartitionLeader => vec![leader?],
            Fault::Bridge | Fault::Snapshot | Fault::Transfer => Vec::from_iter(follower),
            Fault::Link => vec![leader?, follower.context("there was no follower")?],
            Fault::Split | Fault::Ring => {
                ensure!(members.len() >= 4, "the cluster had shrunk to {} members", members.len());
                members.sort_by_cached_key(|_| random.next_u64());
                // Half of the time the leader is moved to the front, so that a split puts it into the
                // minority.
                if let (Ok(leader), true) = (leader, random.one_in(2)) {
                    members.sort_by_key(|index| *index != leader);
                }
                members.truncate(if fault == Fault::Split { minority.max(2) } else { usize::MAX });
                members
            }
            // `replaceable(members, count)` picks up to `count` members. For each server binary under test,
            // it spares one member that runs that binary.
            Fault::Replace => cluster.replaceable(members, 1),
            Fault::Bitflip | Fault::Truncate => cluster.replaceable(members, 1 + random.below(minority)),
            // The cluster shrinks to one member only if no other fault overlaps. When one of two members is
            // removed, the other is stuck for good if a fault keeps it from learning that the removal is
            // committed.
            Fault::Resize if is_alone && random.one_in(2) => {
                cluster.replaceable(members, cluster.members - 1)
            }
            Fault::Resize => cluster.replaceable(members, 1 + random.below(cluster.members - 2)),
            _ if running.is_empty() => running,
            _ => vec![random.pick(&running)],
        };
        ensure!(!targets.is_empty(), "no suitable member was running");
        Ok(targets)
    }
}

/// All links between two groups.
pub(super) fn between(left: &[usize], right: &[usize]) -> Vec<(usize, usize)> {
    left.iter().flat_map(|&one| right.iter().map(move |&other| (one, other))).collect()
}

/// The links to cut so that each member of `ring` reaches only its nearest neighbors, just enough of them for
/// a majority.
pub(super) fn across_ring(ring: &[usize]) -> Vec<(usize, usize)> {
    let size = ring.len();
    // This is the number of neighbors that a member reaches on each side.
    let reach = (size / 2).div_ceil(2);
    (0..size)
        .flat_map(|at| (reach + 1..size - reach).map(move |step| (ring[at], ring[(at + step) % size])))
        .collect()
}

#[cfg(test)]
#[test]
fn each_ring_member_reaches_a_different_majority() {
    for size in 4..=9 {
        let cut = across_ring(&Vec::from_iter(0..size));
        let is_open = |one, other| !cut.contains(&(one, other)) && !cut.contains(&(other, one));
        let reached = |one| Vec::from_iter((0..size).filter(|&other| is_open(one, other)));
        let views = std::collections::BTreeSet::from_iter((0..size).map(reached));
        assert!(views.len() == size && views.iter().all(|view| view.len() > size / 2), "{views:?}");
    }
}
