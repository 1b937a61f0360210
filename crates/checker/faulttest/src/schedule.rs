//! The kinds of faults, and their sequence, which depends only on the seed.

use std::time::Duration;

use process_harness::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Kill,
    KillLeader,
    KillAll,
    /// Kills a member while it defragments.
    KillDefrag,
    /// Kills a member while it compacts all history, or just after.
    KillCompact,
    Pause,
    PauseLeader,
    PauseAll,
    Partition,
    PartitionLeader,
    /// Splits the members into two halves, which both reach one member in the middle.
    Bridge,
    /// Cuts only the link between the leader and one follower, long enough for the leadership to move.
    Link,
    /// A member can only send, or only receive.
    OneWay,
    Slow,
    /// Cuts off a follower until it needs a snapshot.
    Snapshot,
    /// Runs beside the other faults.
    Compact,
    Defrag,
    Transfer,
    Replace,
    /// Removes running members, and adds as many.
    Resize,
    /// Cuts the largest minority off from the majority.
    Split,
    /// Each member reaches a majority, and no two reach the same.
    Ring,
    Bitflip,
    Truncate,
    /// Lets the other faults come in groups.
    Overlap,
}

/// What a fault acts on. Faults of different layers can be in force together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layer {
    Processes,
    Network,
    Members,
}

impl Fault {
    /// In the order of the variants.
    pub(crate) const ALL: [(Self, &str); 25] = [
        (Self::Kill, "kill"),
        (Self::KillLeader, "kill-leader"),
        (Self::KillAll, "kill-all"),
        (Self::KillDefrag, "kill-defrag"),
        (Self::KillCompact, "kill-compact"),
        (Self::Pause, "pause"),
        (Self::PauseLeader, "pause-leader"),
        (Self::PauseAll, "pause-all"),
        (Self::Partition, "partition"),
        (Self::PartitionLeader, "partition-leader"),
        (Self::Bridge, "bridge"),
        (Self::Link, "link"),
        (Self::OneWay, "one-way"),
        (Self::Slow, "slow"),
        (Self::Snapshot, "snapshot"),
        (Self::Compact, "compact"),
        (Self::Defrag, "defrag"),
        (Self::Transfer, "transfer"),
        (Self::Replace, "replace"),
        (Self::Resize, "resize"),
        (Self::Split, "split"),
        (Self::Ring, "ring"),
        (Self::Bitflip, "bitflip"),
        (Self::Truncate, "truncate"),
        (Self::Overlap, "overlap"),
    ];

    pub(crate) fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    pub(crate) fn min_members(self) -> usize {
        match self {
            Self::Split | Self::Ring => 5,
            Self::Resize | Self::Bitflip | Self::Truncate => 3,
            Self::Bridge | Self::Link | Self::Snapshot | Self::Replace => 3,
            Self::Partition | Self::PartitionLeader | Self::OneWay | Self::Slow | Self::Transfer => 2,
            _ => 1,
        }
    }

    /// None if it has no turns in the schedule.
    pub(crate) fn layer(self) -> Option<Layer> {
        use Fault::*;
        match self {
            Kill | KillLeader | KillAll | KillDefrag | KillCompact => Some(Layer::Processes),
            Pause | PauseLeader | PauseAll | Defrag | Transfer => Some(Layer::Processes),
            Partition | PartitionLeader | Bridge | Link | OneWay | Slow | Snapshot | Split | Ring => {
                Some(Layer::Network)
            }
            Replace | Resize | Bitflip | Truncate => Some(Layer::Members),
            Compact | Overlap => None,
        }
    }

    /// Whether it can begin during another fault. The rest need responses of a healthy cluster first.
    pub(crate) fn can_follow(self) -> bool {
        use Fault::*;
        !matches!(self, KillDefrag | KillCompact | Defrag | Transfer | Link | Snapshot | Compact | Overlap)
    }
}

/// One fault of the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Turn {
    pub(crate) fault: Fault,
    /// For the first of a group, how long the cluster is healthy before it. For the others, the time since the first began.
    pub(crate) delay: Duration,
    /// How long it lasts at least: from one to four election timeouts.
    pub(crate) length: Duration,
    /// The seed of its other choices.
    pub(crate) seed: u64,
}

/// Deals the faults like cards, so that each comes once before the deck is dealt again. `first` comes first if it is among them.
///
/// The cluster recovers only between groups. With [`Fault::Overlap`], every second group has two or three faults.
pub(crate) fn groups(
    faults: &[Fault],
    seed: u64,
    mut first: Option<Fault>,
) -> impl Iterator<Item = Vec<Turn>> {
    let all = faults.iter().copied().filter(|fault| fault.layer().is_some()).collect();
    let mut deck = Deck { all, left: Vec::new(), random: Random::new(seed) };
    (0_u64..).map_while(move |number| {
        let forced = first.take().and_then(|first| deck.deal(|fault| fault == first));
        let lead = forced.or_else(|| deck.deal(|_| true))?;
        let mut group = vec![lead];
        if faults.contains(&Fault::Overlap) && number % 2 == 1 {
            let second = deck.deal(|fault| fault.can_follow() && fault.layer() != lead.fault.layer());
            let third =
                if second.is_none() || deck.random.one_in(2) { deck.deal(Fault::can_follow) } else { None };
            // A kill lasts a third of its length. The last fault may come during the recovery.
            for (turn, percent) in [(second, 33), (third, 150)] {
                group.extend(turn.map(|turn| Turn {
                    delay: lead.length * (1 + deck.random.below(percent)) / 100,
                    ..turn
                }));
            }
        }
        Some(group)
    })
}

struct Deck {
    all: Vec<Fault>,
    left: Vec<Fault>,
    random: Random,
}

impl Deck {
    /// If no suitable fault is left, one comes again.
    fn deal(&mut self, suits: impl Fn(Fault) -> bool) -> Option<Turn> {
        let Self { all, left, random } = self;
        if left.is_empty() {
            left.clone_from(all);
        }
        let suitable =
            [&*left, all].map(|faults| Vec::from_iter(faults.iter().copied().filter(|fault| suits(*fault))));
        let fault = random.pick(suitable.iter().find(|faults| !faults.is_empty())?);
        left.retain(|other| *other != fault);
        Some(Turn {
            fault,
            delay: Duration::from_millis(600 + random.below(600)),
            length: Duration::from_millis(500 + random.below(1_700)),
            seed: random.next_u64(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_repeats_a_schedule_that_has_every_fault() {
        let all = Fault::ALL.map(|(fault, _)| fault);
        let deal = |seed| groups(&all, seed, None).take(all.len() - 2).flatten().collect::<Vec<_>>();
        assert_eq!(deal(1), deal(1));
        assert_ne!(deal(1), deal(2));
        for (fault, name) in Fault::ALL {
            assert_eq!(fault.name(), name);
            assert_eq!(deal(1).iter().any(|turn| turn.fault == fault), fault.layer().is_some());
        }
        assert_eq!(groups(&[Fault::Compact], 1, None).next(), None);
    }

    #[test]
    fn faults_overlap_with_every_seed_unless_that_is_left_out() {
        let all @ [single @ .., _] = Fault::ALL.map(|(fault, _)| fault);
        for seed in 0..100 {
            assert!(groups(&single, seed, None).take(30).all(|group| group.len() == 1));
            for group in groups(&all, seed, None).take(30).skip(1).step_by(2) {
                assert!(
                    group[0].fault.layer() != group[1].fault.layer() && group[1].delay < group[0].length / 3
                );
            }
        }
    }
}
