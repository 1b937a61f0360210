//! Decides when the leader clears an alarm `CORRUPT`. The module does no I/O.
//!
//! | the alarm names | it is cleared |
//! |---|---|
//! | a removed member | at once |
//! | a member | when its data equals that of a majority, and it reports no damage |
//! | member 0 (an unknown member) | when the data of all members is equal, or other alarms name the damaged members |
//!
//! An operator can raise the alarm too, and equal data must not clear such an alarm. The log does not record
//! who raised an alarm, so equal data clears it only if this member has seen a cause: a difference, or the
//! removal of a member while the alarm was raised.

use std::collections::BTreeMap;

use apply::Cluster;

use super::findings::{Findings, Ids, UNKNOWN_MEMBER, is_majority};

/// Remembers for which of the raised alarms this member has seen a cause.
#[derive(Default)]
pub(super) struct Causes {
    /// Whether a cause was seen, by the ID of the member that the alarm names.
    is_seen: BTreeMap<u64, bool>,
    /// The number of removed members at the last call of [`Causes::follow`].
    removed: Option<usize>,
}

impl Causes {
    /// Updates the state from the raised alarms and the member list. Every member calls it regularly, since
    /// any member may lead later.
    pub(super) fn follow(&mut self, raised: &Ids, cluster: &Cluster) {
        let removed = cluster.removed.len();
        // A removal counts as a cause of all raised alarms, since the removed member may have been the one
        // that differed.
        let has_removed = self.removed.replace(removed).is_some_and(|before| before < removed);
        self.is_seen.retain(|id, _| raised.contains(id));
        for id in raised {
            *self.is_seen.entry(*id).or_default() |= has_removed;
        }
    }

    /// Records a cause for each raised alarm that `findings`, the result of a comparison of the members,
    /// explain: the alarm names a member that differs, or it names member 0 and any members differ.
    pub(super) fn note(&mut self, raised: &Ids, findings: &Findings) {
        let differing = findings.differing();
        for id in raised {
            let is_cause = differing.contains(id) || *id == UNKNOWN_MEMBER && !differing.is_empty();
            *self.is_seen.entry(*id).or_default() |= is_cause;
        }
    }

    /// The raised alarms that can be cleared, by the IDs that they name. `findings` can show that members
    /// have equal data only if the comparison has covered all their data.
    pub(super) fn ended(&self, raised: &Ids, findings: &Findings, cluster: &Cluster) -> Ids {
        let voters = cluster.voters();
        // The members that differ from a majority. Member 0 is included if two members differ and no majority
        // shows which of them is damaged.
        let damaged = findings.damaged(&voters, &Ids::new());
        // A member without a name has never started, and has no data.
        let started =
            || cluster.members.values().filter(|member| !member.name.is_empty()).map(|member| member.id);
        // Whether the cause of the alarm for `id` is gone, by the table above.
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
    use super::super::findings::tests::{with_hashes, with_states};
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
    fn a_removed_members_alarm_is_cleared_but_not_an_operators() {
        let causes = &mut Causes::default();
        let three = cluster(3, &[9]);
        assert_eq!(round(causes, &[0, 2, 9, 77], &Findings::default(), &three), [9]);
        assert_eq!(round(causes, &[0, 2, 77], &with_hashes(&[7, 7, 7]), &three), NONE);
    }

    #[test]
    fn an_alarm_is_cleared_when_the_member_matches_a_majority() {
        let causes = &mut Causes::default();
        let three = cluster(3, &[]);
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
    fn alarms_of_healthy_members_are_cleared() {
        let ended = round(&mut Causes::default(), &[1, 2, 3], &with_hashes(&[8, 7, 7]), &cluster(3, &[]));
        assert_eq!(ended, [2, 3]);
    }

    #[test]
    fn member_0_alarm_is_cleared_by_agreement_or_a_named_member() {
        let causes = &mut Causes::default();
        let three = cluster(3, &[]);
        assert_eq!(round(causes, &[0], &with_hashes(&[7, 8, 0]), &three), NONE);
        assert_eq!(round(causes, &[0], &with_hashes(&[7, 0, 7]), &three), NONE, "the damaged member is down");
        assert_eq!(round(causes, &[0], &with_hashes(&[7, 8, 7]), &three), NONE, "no alarm names it yet");
        assert_eq!(round(causes, &[0, 2], &with_hashes(&[7, 8, 7]), &three), [0]);
        assert_eq!(round(causes, &[0], &with_hashes(&[7, 7, 7]), &three), [0]);
    }

    #[test]
    fn a_new_leader_clears_the_member_0_alarm_after_a_removal() {
        let causes = &mut Causes::default();
        causes.follow(&[0].into(), &cluster(3, &[]));
        let mut replaced = cluster(2, &[3]);
        replaced.members.insert(4, apply::Member { id: 4, ..apply::Member::default() });
        assert_eq!(round(causes, &[0], &with_hashes(&[7, 7]), &replaced), [0]);
    }
}
