//! Decides when an alarm `CORRUPT` ends. Without I/O.
//!
//! | the alarm names | it ends when |
//! |---|---|
//! | a removed member | at once |
//! | a member | its data equal those of a majority, and it reports no damage |
//! | member 0 | the data of all members are equal, or other alarms name the damaged ones |
//!
//! An operator can raise the alarm too, and equal data do not end that one. The log does not say who raised an alarm, so
//! equal data end it only if this member has seen a cause: a difference, or the removal of a member while it was raised.

use std::collections::BTreeMap;

use apply::Cluster;

use super::verdict::{Findings, Ids, UNKNOWN_MEMBER, is_majority};

/// What one member has seen of the raised alarms.
#[derive(Default)]
pub(super) struct Causes {
    /// Whether a cause was seen, by the member that the alarm names.
    is_seen: BTreeMap<u64, bool>,
    /// The number of removed members at the last call of [`Causes::follow`].
    removed: Option<usize>,
}

impl Causes {
    /// Follows the raised alarms and the member list. Every member calls it regularly, since any may lead later.
    pub(super) fn follow(&mut self, raised: &Ids, cluster: &Cluster) {
        let removed = cluster.removed.len();
        let has_removed = self.removed.replace(removed).is_some_and(|before| before < removed);
        self.is_seen.retain(|id, _| raised.contains(id));
        for id in raised {
            *self.is_seen.entry(*id).or_default() |= has_removed;
        }
    }

    /// Records which of the raised alarms these findings are a cause of.
    pub(super) fn note(&mut self, raised: &Ids, findings: &Findings) {
        let differing = findings.differing();
        for id in raised {
            let is_cause = differing.contains(id) || *id == UNKNOWN_MEMBER && !differing.is_empty();
            *self.is_seen.entry(*id).or_default() |= is_cause;
        }
    }

    /// The raised alarms whose cause is gone. The findings of a full comparison show the most.
    pub(super) fn ended(&self, raised: &Ids, findings: &Findings, cluster: &Cluster) -> Ids {
        let voters = cluster.voters();
        let damaged = findings.damaged(&voters, &Ids::new());
        // A member without a name has never started, and has no data.
        let started =
            || cluster.members.values().filter(|member| !member.name.is_empty()).map(|member| member.id);
        let is_gone = |id: u64| match id {
            UNKNOWN_MEMBER if damaged.is_empty() => {
                started().all(|one| started().all(|other| findings.have_equal_data(one, other)))
            }
            UNKNOWN_MEMBER => !damaged.contains(&UNKNOWN_MEMBER) && damaged.is_subset(raised),
            id => {
                let equal = voters.iter().filter(|voter| findings.have_equal_data(id, **voter)).count();
                is_majority(equal, &voters) && !damaged.contains(&id) && !findings.reports_damage(id)
            }
        };
        let has_ended =
            |id: &u64| cluster.removed.contains(id) || self.is_seen.get(id) == Some(&true) && is_gone(*id);
        raised.iter().copied().filter(has_ended).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::verdict::tests::{with_hashes, with_states};
    use super::*;

    const NONE: [u64; 0] = [];

    fn cluster(members: u64, removed: &[u64]) -> Cluster {
        let member = |id| (id, apply::Member { id, name: format!("m{id}"), ..apply::Member::default() });
        let removed = removed.iter().copied().collect();
        Cluster { members: (1..=members).map(member).collect(), removed, ..Cluster::default() }
    }

    /// One round of the leader. Returns the alarms that end.
    fn round(causes: &mut Causes, raised: &[u64], findings: &Findings, cluster: &Cluster) -> Vec<u64> {
        let raised = raised.iter().copied().collect();
        causes.follow(&raised, cluster);
        causes.note(&raised, findings);
        causes.ended(&raised, findings, cluster).into_iter().collect()
    }

    #[test]
    fn the_alarm_of_a_removed_member_ends_and_that_of_an_operator_stays() {
        let (causes, three) = (&mut Causes::default(), cluster(3, &[9]));
        assert_eq!(round(causes, &[0, 2, 9, 77], &Findings::default(), &three), [9]);
        assert_eq!(round(causes, &[0, 2, 77], &with_hashes(&[7, 7, 7]), &three), NONE);
    }

    #[test]
    fn the_alarm_of_a_member_ends_when_its_data_are_those_of_a_majority() {
        let (causes, three) = (&mut Causes::default(), cluster(3, &[]));
        assert_eq!(round(causes, &[2], &with_hashes(&[7, 8, 7]), &three), NONE);
        assert_eq!(round(causes, &[2], &with_hashes(&[7, 0, 7]), &three), NONE, "it is down");
        assert_eq!(
            round(causes, &[2], &with_states(&[7, 7, 7], 0), &three),
            NONE,
            "its keys were not compared"
        );
        let with_sums = |states, damaged| with_hashes(&[7, 7, 7]).and(with_states(states, damaged));
        assert_eq!(round(causes, &[2], &with_sums(&[1, 2, 1], 0), &three), NONE, "its roles differ");
        assert_eq!(round(causes, &[2], &with_sums(&[1, 1, 1], 2), &three), NONE, "its disk is damaged");
        assert_eq!(round(causes, &[2], &with_hashes(&[7, 7, 0]), &three), [2]);
        round(causes, &[], &Findings::default(), &three);
        assert_eq!(
            round(causes, &[2], &with_hashes(&[7, 7, 7]), &three),
            NONE,
            "an operator raises it again"
        );
    }

    /// etcd names followers that differ from the leader.
    #[test]
    fn alarms_of_healthy_members_end() {
        let ended = round(&mut Causes::default(), &[1, 2, 3], &with_hashes(&[8, 7, 7]), &cluster(3, &[]));
        assert_eq!(ended, [2, 3]);
    }

    #[test]
    fn the_alarm_of_member_0_ends_when_all_agree_or_the_damaged_member_is_named() {
        let (causes, three) = (&mut Causes::default(), cluster(3, &[]));
        assert_eq!(round(causes, &[0], &with_hashes(&[7, 8, 0]), &three), NONE);
        assert_eq!(round(causes, &[0], &with_hashes(&[7, 0, 7]), &three), NONE, "the damaged member is down");
        assert_eq!(round(causes, &[0], &with_hashes(&[7, 8, 7]), &three), NONE, "no alarm names it yet");
        assert_eq!(round(causes, &[0, 2], &with_hashes(&[7, 8, 7]), &three), [0]);
        assert_eq!(round(causes, &[0], &with_hashes(&[7, 7, 7]), &three), [0]);
    }

    #[test]
    fn a_new_leader_ends_the_alarm_of_member_0_after_a_member_was_removed() {
        let causes = &mut Causes::default();
        causes.follow(&[0].into(), &cluster(3, &[]));
        let mut replaced = cluster(2, &[3]);
        replaced.members.insert(4, apply::Member { id: 4, ..apply::Member::default() });
        assert_eq!(round(causes, &[0], &with_hashes(&[7, 7]), &replaced), [0]);
    }
}
