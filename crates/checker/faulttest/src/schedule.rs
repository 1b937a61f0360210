//! The kinds of faults, and their sequence, which depends only on the seed.

use std::time::Duration;

use process_harness::Random;

/// A kind of fault, as `--faults` names it.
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
    /// Delays the traffic on the links of one member.
    Slow,
    /// Cuts off a follower until it needs a snapshot.
    Snapshot,
    /// Compacts the history periodically, concurrently with the other faults.
    Compact,
    Defrag,
    /// Transfers the leadership to a follower.
    Transfer,
    /// Kills and removes a member, and adds a new one with an empty disk.
    Replace,
    /// Removes running members, and adds as many.
    Resize,
    /// Cuts the largest minority off from the majority.
    Split,
    /// Cuts links so that each member reaches a majority, but no two members reach the same majority.
    Ring,
    /// Flips bits in the WAL or the database of a minority of the members.
    Bitflip,
    /// Truncates the WAL or the database of a minority of the members.
    Truncate,
    /// No fault by itself: allows the other faults to overlap.
    Overlap,
}

/// What a fault acts on. Faults of different layers can be active at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layer {
    Processes,
    Network,
    Members,
}

impl Fault {
    /// Each fault with its name in `--faults`. [`Fault::name`] relies on this being the order of the
    /// variants.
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

    /// The layer that the fault acts on. `None` for the two kinds that are never scheduled: `Compact` runs
    /// beside the schedule, and `Overlap` only changes how faults are grouped.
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

    /// Whether this fault can begin while another is active. The excluded faults begin with requests that
    /// only a healthy cluster serves, or are never scheduled.
    pub(crate) fn can_follow(self) -> bool {
        use Fault::*;
        !matches!(self, KillDefrag | KillCompact | Defrag | Transfer | Link | Snapshot | Compact | Overlap)
    }
}

/// One fault of the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScheduledFault {
    pub(crate) fault: Fault,
    /// For the first fault of a group, how long the cluster stays healthy before it. For the other faults,
    /// the time since the first began.
    pub(crate) delay: Duration,
    /// The nominal length of the fault: about one to four election timeouts.
    pub(crate) length: Duration,
    /// The seed for the fault's other random choices, such as its targets.
    pub(crate) seed: u64,
}

/// Returns the schedule, as an endless sequence of groups of faults. The faults are dealt like cards, so that
/// each comes once before the deck is dealt again. The schedule begins with `first`, if that is among
/// `faults`.
///
/// The cluster recovers only between groups. With [`Fault::Overlap`], every second group has two or three
/// faults.
pub(crate) fn groups(
    faults: &[Fault],
    seed: u64,
    mut first: Option<Fault>,
) -> impl Iterator<Item = Vec<ScheduledFault>> {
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
            // Each delay is random, up to `percent` of the first fault's length. The second fault begins
            // within 33%, since a kill lasts only that share of its nominal length. The third fault begins
            // within 150%, so the cluster may already be recovering from the first.
            for (scheduled, percent) in [(second, 33), (third, 150)] {
                group.extend(scheduled.map(|scheduled| ScheduledFault {
                    delay: lead.length * (1 + deck.random.below(percent)) / 100,
                    ..scheduled
                }));
            }
        }
        Some(group)
    })
}

/// The faults to deal: `all` of them, and those that are `left` in the current pass.
struct Deck {
    all: Vec<Fault>,
    left: Vec<Fault>,
    random: Random,
}

impl Deck {
    /// Draws a random fault that `suits` accepts. If no such fault is left in the current pass, repeats one
    /// that was dealt already. Returns `None` if `suits` accepts no fault at all.
    fn deal(&mut self, suits: impl Fn(Fault) -> bool) -> Option<ScheduledFault> {
        let Self { all, left, random } = self;
        if left.is_empty() {
            left.clone_from(all);
        }
        let suitable =
            [&*left, all].map(|faults| Vec::from_iter(faults.iter().copied().filter(|fault| suits(*fault))));
        let fault = random.pick(suitable.iter().find(|faults| !faults.is_empty())?);
        left.retain(|other| *other != fault);
        Some(ScheduledFault {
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
            assert_eq!(deal(1).iter().any(|scheduled| scheduled.fault == fault), fault.layer().is_some());
        }
        assert_eq!(groups(&[Fault::Compact], 1, None).next(), None);
    }

    #[test]
    fn faults_overlap_only_if_overlap_is_selected() {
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
