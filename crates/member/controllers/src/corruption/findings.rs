//! Collects the results of comparisons between members, and decides which members are damaged. The module
//! does no I/O, so that every case can be tested.
//!
//! Every check only records which pairs of members agree and which differ; the leader counts as one member
//! like any other. One rule then names members, in [`Findings::damaged`]:
//!
//! - A member is damaged if a majority of the voters agree with each other and differ from it. Learners do
//!   not count, since their data are a copy of the leader's.
//! - If two members differ, and neither is known to be damaged, member 0 is named. It stands for the whole
//!   cluster, as in etcd.

use std::collections::{BTreeMap, BTreeSet};

use apply::{Agreement, compare_states, compare_sums};
use mvcc::HashKv;

use super::peer_hashes::PeerHash;
use crate::calls::hashes::RemoteHash;
use crate::calls::sums::SumsReport;

/// The member in the alarm if no majority shows which one is damaged.
pub(crate) const UNKNOWN_MEMBER: u64 = 0;

/// Ids of members.
pub(crate) type Ids = BTreeSet<u64>;

/// The result of comparing two members. If two checks have different results, the variant that is declared
/// later wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Relation {
    /// They agree in a check that covers a part of their data.
    Similar,
    /// The hashes of their current data are equal.
    Equal,
    Different,
}

/// The results of comparisons of members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    /// The relation of each compared pair, by the lower and the higher member ID. A member differs from
    /// itself if two of its own hashes do.
    pairs: BTreeMap<(u64, u64), Relation>,
    /// The members that have found damage on their own disks.
    self_reported: Ids,
}

/// The member's own two hashes: the first from before the requests to the others, and the second from after a
/// read round that followed their responses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnHashes {
    pub(crate) first: HashKv,
    pub(crate) second: HashKv,
    /// The member's revision at the second hash.
    pub(crate) current_revision: i64,
}

impl Findings {
    /// Compares what members have applied, and their users, roles, leases, member lists and revisions.
    pub(crate) fn of_sums(reports: &[(u64, SumsReport)]) -> Findings {
        let mut findings = Findings::default();
        for ((one, ours), (other, theirs)) in pairs(reports) {
            let checks = [
                (
                    // `marks` are running checksums of the applied changes, by log index.
                    compare_sums(&ours.marks, &theirs.marks),
                    "members have applied entries in different ways, so their data differs",
                ),
                (
                    // `states` are checksums of everything but the keys, by log index.
                    compare_states(&ours.states, &theirs.states),
                    "members differ in their revisions, users, roles, leases or member lists",
                ),
            ];
            for (agreement, message) in checks {
                match agreement {
                    Agreement::Unknown => {}
                    Agreement::Same => findings.note(*one, *other, Relation::Similar),
                    Agreement::Different { after, until } => {
                        tracing::error!(
                            "member-id" = format!("{one:x}"),
                            "peer-id" = format!("{other:x}"),
                            "after-index" = after,
                            "until-index" = until,
                            "{message}"
                        );
                        findings.note(*one, *other, Relation::Different);
                    }
                }
            }
        }
        findings.self_reported =
            reports.iter().filter(|(_, report)| report.is_damaged).map(|(id, _)| *id).collect();
        findings
    }

    /// Compares the hashes of the history before a compaction.
    pub(crate) fn of_compaction(own: u64, hash: &HashKv, responses: &[PeerHash]) -> Findings {
        Findings::of_hashes(own, hash, responses, Relation::Similar)
    }

    /// Compares the hashes of the current data.
    pub(crate) fn of_current_data(own: u64, own_hashes: &OwnHashes, responses: &[PeerHash]) -> Findings {
        let OwnHashes { first, second, current_revision } = *own_hashes;
        let mut findings = Findings::of_hashes(own, &first, responses, Relation::Equal);
        if first.contradicts(&second) {
            tracing::warn!(
                "revision-1" = first.revision,
                "compact-revision-1" = first.compact_revision,
                "hash-1" = first.hash,
                "revision-2" = second.revision,
                "compact-revision-2" = second.compact_revision,
                "hash-2" = second.hash,
                "found hash mismatch"
            );
            findings.note(own, own, Relation::Different);
        }
        // After the read round, this member has applied all entries that the others had when they responded.
        // So a member with a higher revision differs from this one, and either of the two may be the damaged
        // one.
        for (id, response) in hashes(responses) {
            if response.current_revision > current_revision {
                tracing::warn!(
                    "leader-revision" = current_revision,
                    "follower-revision" = response.current_revision,
                    "follower-peer-id" = format!("{id:x}"),
                    "revision from follower must be less than or equal to leader's"
                );
                findings.note(own, id, Relation::Different);
            }
            // A compaction to revision 0 removes nothing, and a member of etcd forgets it at a restart.
            if response.compact_revision > second.compact_revision.max(0) {
                tracing::warn!(
                    "leader-compact-revision" = second.compact_revision,
                    "follower-compact-revision" = response.compact_revision,
                    "follower-peer-id" = format!("{id:x}"),
                    "compact revision from follower must be less than or equal to leader's"
                );
                findings.note(own, id, Relation::Different);
            }
        }
        findings
    }

    /// Compares hashes at one revision. Equal hashes are recorded as `if_equal`. Two hashes that cannot be
    /// compared, such as those with different compact revisions, leave no finding.
    fn of_hashes(own: u64, hash: &HashKv, responses: &[PeerHash], if_equal: Relation) -> Findings {
        let mut all = vec![(own, *hash)];
        all.extend(hashes(responses).map(|(id, response)| (id, response.at(hash.revision))));
        // The hash of an empty, compacted store is *ambiguous*: equal histories can give different values, so
        // it contradicts no other ambiguous hash. An etcd member does not report whether its hash is
        // ambiguous, so its hash counts as ambiguous unless another member has an equal hash that is
        // unambiguous.
        let unambiguous: Vec<HashKv> =
            all.iter().map(|(_, one)| *one).filter(|one| !one.is_ambiguous).collect();
        for (_, one) in &mut all {
            one.is_ambiguous &= !unambiguous.iter().any(|known| known.confirms(one));
        }
        let mut findings = Findings::default();
        for (&(one, ours), &(other, theirs)) in pairs(&all) {
            if ours.confirms(&theirs) {
                findings.note(one, other, if_equal);
            } else if ours.contradicts(&theirs) {
                tracing::error!(
                    revision = hash.revision,
                    "compact-revision" = ours.compact_revision,
                    "member-id" = format!("{one:x}"),
                    "member-hash" = ours.hash,
                    "peer-id" = format!("{other:x}"),
                    "peer-hash" = theirs.hash,
                    "Detected hash mismatch"
                );
                findings.note(one, other, Relation::Different);
            }
        }
        findings
    }

    /// Adds the results of another check.
    pub(crate) fn and(mut self, other: Findings) -> Findings {
        other.pairs.into_iter().for_each(|((one, other), relation)| self.note(one, other, relation));
        self.self_reported.extend(other.self_reported);
        self
    }

    /// Records the relation of two members, unless a greater [`Relation`] is recorded for them already.
    fn note(&mut self, one: u64, other: u64, relation: Relation) {
        let known = self.pairs.entry((one.min(other), one.max(other))).or_insert(relation);
        *known = relation.max(*known);
    }

    fn relation(&self, one: u64, other: u64) -> Option<Relation> {
        self.pairs.get(&(one.min(other), one.max(other))).copied()
    }

    fn differences(&self) -> impl Iterator<Item = [u64; 2]> {
        let different = self.pairs.iter().filter(|(_, relation)| **relation == Relation::Different);
        different.map(|((one, other), _)| [*one, *other])
    }

    /// Whether any two members differ.
    pub(crate) fn has_difference(&self) -> bool {
        self.differences().next().is_some()
    }

    /// The members that differ from another one.
    pub(crate) fn differing(&self) -> Ids {
        self.differences().flatten().collect()
    }

    /// The other members that differ from the member `id`.
    pub(crate) fn differing_from(&self, id: u64) -> Ids {
        self.differences().filter(|pair| pair.contains(&id)).flatten().filter(|other| *other != id).collect()
    }

    /// Whether two members were compared and do not differ. A member agrees with itself.
    pub(crate) fn agree(&self, one: u64, other: u64) -> bool {
        self.relation(one, other).map_or(one == other, |relation| relation != Relation::Different)
    }

    /// Whether the current data of two members have the same hash, and the members differ in nothing else.
    pub(crate) fn have_equal_data(&self, one: u64, other: u64) -> bool {
        self.relation(one, other).map_or(one == other, |relation| relation == Relation::Equal)
    }

    /// The members that have found damage on their own disks.
    pub(crate) fn self_reported(&self) -> &Ids {
        &self.self_reported
    }

    /// Whether the member `id` has found damage on its own disk.
    pub(crate) fn reports_damage(&self, id: u64) -> bool {
        self.self_reported.contains(&id)
    }

    /// The members that differ from an agreeing majority of the `voters`. The result also has
    /// [`UNKNOWN_MEMBER`] if two members differ, and neither is in the result or already `known` to be
    /// damaged.
    pub(crate) fn damaged(&self, voters: &[u64], known: &Ids) -> Ids {
        let mut damaged = self.differing();
        damaged.retain(|id| {
            let differs =
                |voter: &&u64| *voter != id && self.relation(**voter, *id) == Some(Relation::Different);
            // `against` has the voters that differ from the member `id`. That member is damaged if the voters
            // in `against` that agree with any single one of them form a majority of all voters.
            let against: Vec<u64> = voters.iter().filter(differs).copied().collect();
            let agreeing = |one: u64| against.iter().filter(|other| self.agree(one, **other)).count();
            against.iter().any(|one| is_majority(agreeing(*one), voters))
        });
        if self.differences().any(|pair| !pair.iter().any(|id| damaged.contains(id) || known.contains(id))) {
            damaged.insert(UNKNOWN_MEMBER);
        }
        damaged
    }

    /// Whether the member `id` differs from another member, and no majority of the `voters` agrees with it.
    pub(crate) fn is_undecided(&self, id: u64, voters: &[u64]) -> bool {
        let agreeing = voters.iter().filter(|voter| self.agree(id, **voter)).count();
        self.differing().contains(&id) && !is_majority(agreeing, voters)
    }
}

pub(crate) fn is_majority(count: usize, voters: &[u64]) -> bool {
    count >= raft::quorum::majority(voters.len())
}

fn hashes(responses: &[PeerHash]) -> impl Iterator<Item = (u64, RemoteHash)> + '_ {
    responses.iter().filter_map(|other| Some((other.id, *other.response.as_ref().ok()?)))
}

/// Each unordered pair of items, once.
fn pairs<T>(items: &[T]) -> impl Iterator<Item = (&T, &T)> {
    items.iter().enumerate().flat_map(|(at, one)| items[at + 1..].iter().map(move |other| (one, other)))
}

#[cfg(test)]
pub(super) mod tests {
    use apply::Mark;

    use super::*;
    use crate::calls::hashes::HashError;

    const NONE: [u64; 0] = [];

    fn kv(hash: u32, compact_revision: i64, revision: i64) -> HashKv {
        HashKv { hash, compact_revision, revision, is_ambiguous: false }
    }

    fn says(id: u64, hash: u32, compact_revision: i64, current_revision: i64) -> PeerHash {
        PeerHash {
            id,
            response: Ok(RemoteHash { hash, compact_revision, current_revision, is_ambiguous: false }),
        }
    }

    fn silent(id: u64) -> PeerHash {
        PeerHash { id, response: Err(HashError::Future) }
    }

    fn current_data(first: HashKv, second: HashKv, responses: &[PeerHash]) -> Findings {
        Findings::of_current_data(
            1,
            &OwnHashes { first, second, current_revision: second.revision },
            responses,
        )
    }

    /// The damaged members as member 1 finds them, if all members vote.
    fn periodic(first: HashKv, second: HashKv, responses: &[PeerHash]) -> Vec<u64> {
        let voters: Vec<u64> = (1..).take(responses.len() + 1).collect();
        current_data(first, second, responses).damaged(&voters, &Ids::new()).into_iter().collect()
    }

    /// Members 1, 2, … with these hashes of their current data; 0 stands for a member that does not respond.
    pub(in crate::corruption) fn with_hashes(hashes: &[u32]) -> Findings {
        let response = |(id, hash): (u64, &u32)| if *hash == 0 { silent(id) } else { says(id, *hash, 2, 10) };
        let responses: Vec<PeerHash> = (2..).zip(&hashes[1..]).map(response).collect();
        current_data(kv(hashes[0], 2, 10), kv(hashes[0], 2, 10), &responses)
    }

    /// Like [`with_hashes`], but with checksums of the members' states; member `damaged` reports damage.
    pub(in crate::corruption) fn with_states(states: &[u32], damaged: u64) -> Findings {
        let report = |(id, state): (u64, &u32)| {
            let states = vec![Mark { index: 9, sum: (*state).into() }];
            (*state > 0).then_some((id, SumsReport { marks: Vec::new(), states, is_damaged: id == damaged }))
        };
        Findings::of_sums(&(1..).zip(states).filter_map(report).collect::<Vec<_>>())
    }

    /// Up to five members and any number of learners among them. Each has one of three states, or does not
    /// respond.
    #[test]
    fn exactly_the_members_that_differ_from_a_majority_are_named() {
        for members in 1..=5 {
            for case in 0..4_u32.pow(members) {
                let states: Vec<u32> = (0..members).map(|member| case / 4_u32.pow(member) % 4).collect();
                for voters in (1..=members as usize).filter(|_| states[0] > 0) {
                    let votes = |state| states[..voters].iter().filter(|other| **other == state).count();
                    let majority = (1..4).find(|state| 2 * votes(*state) > voters);
                    let others =
                        |than| (1..).zip(&states).filter(move |(_, state)| ![0, than].contains(state));
                    let expected: Ids = match majority {
                        Some(majority) => others(majority).map(|(id, _)| id).collect(),
                        None => others(states[0]).map(|_| UNKNOWN_MEMBER).collect(),
                    };
                    let voters: Vec<u64> = (1..).take(voters).collect();
                    for findings in [with_hashes(&states), with_states(&states, 0)] {
                        assert_eq!(findings.damaged(&voters, &Ids::new()), expected, "{states:?} {voters:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn hashes_that_cannot_be_compared_are_no_difference() {
        let same = kv(7, 2, 10);
        // Writes and a compaction in between.
        assert_eq!(periodic(same, kv(8, 2, 11), &[says(2, 7, 2, 11)]), NONE);
        assert_eq!(periodic(same, kv(8, 5, 10), &[says(2, 9, 5, 10)]), NONE);
        assert_eq!(periodic(same, same, &[says(2, 9, 1, 10)]), NONE, "another compact revision");
        let never = kv(7, -1, 10);
        assert_eq!(periodic(never, never, &[says(2, 7, 0, 10)]), NONE, "a compaction to revision 0");
    }

    /// Each of five voters has one of two hashes of the same empty store, or has keys. Any peer may run etcd,
    /// which does not say whether it has keys.
    #[test]
    fn members_with_an_empty_store_never_differ_from_each_other() {
        const WITH_KEYS: u32 = 2;
        for (case, runs_etcd) in (0..3_u32.pow(5)).flat_map(|case| (0..16).map(move |etcd| (case, etcd << 1)))
        {
            let hashes: Vec<u32> = (0..5).map(|member| case / 3_u32.pow(member) % 3).collect();
            let is_ambiguous = |at: usize| hashes[at] != WITH_KEYS || runs_etcd & (1 << at) != 0;
            let own = HashKv { is_ambiguous: is_ambiguous(0), ..kv(hashes[0], 2, 10) };
            let response = |at: usize| {
                let hash = hashes[at];
                let is_ambiguous = is_ambiguous(at);
                let response = RemoteHash { hash, compact_revision: 2, current_revision: 10, is_ambiguous };
                PeerHash { id: at as u64 + 1, response: Ok(response) }
            };
            let findings = current_data(own, own, &[1, 2, 3, 4].map(response));
            let is_known = (0..5).any(|at| !is_ambiguous(at));
            for (&(one, ours), &(other, theirs)) in pairs(&Vec::from_iter((1..).zip(hashes.iter().copied())))
            {
                let differ = is_known && (ours == WITH_KEYS) != (theirs == WITH_KEYS);
                let found = findings.differing_from(one).contains(&other);
                assert_eq!(found, differ, "{hashes:?} {runs_etcd:b}: {one} and {other}");
                assert_eq!(findings.have_equal_data(one, other), ours == theirs);
            }
        }
    }

    #[test]
    fn a_leader_with_two_different_hashes_raises_the_alarm() {
        assert_eq!(periodic(kv(7, 2, 10), kv(8, 2, 10), &[says(2, 7, 2, 10)]), [UNKNOWN_MEMBER]);
        assert_eq!(periodic(kv(7, 2, 10), kv(8, 2, 10), &[says(2, 8, 2, 10), says(3, 8, 2, 10)]), [1]);
    }

    #[test]
    fn the_revision_of_the_leader_is_not_trusted() {
        let same = kv(7, 2, 10);
        assert_eq!(periodic(same, same, &[says(2, 7, 2, 11), says(3, 7, 2, 11)]), [1]);
        assert_eq!(periodic(same, same, &[says(2, 9, 3, 10), says(3, 9, 3, 10)]), [1]);
        assert_eq!(periodic(same, same, &[says(2, 7, 2, 11), silent(3)]), [UNKNOWN_MEMBER]);
        // The third member may only be slow, and on its way to revision 11.
        assert_eq!(periodic(same, same, &[says(2, 7, 2, 11), says(3, 7, 2, 10)]), [UNKNOWN_MEMBER]);
    }

    #[test]
    fn findings_of_different_checks_are_combined() {
        let damaged = |findings: Findings| findings.damaged(&[1, 2, 3], &Ids::new());
        // The third is a member of etcd, which has no sums.
        assert_eq!(damaged(with_states(&[7, 8, 0], 0)), [UNKNOWN_MEMBER].into());
        assert_eq!(damaged(with_states(&[7, 8, 0], 0).and(with_hashes(&[1, 2, 1]))), [2].into());
        // The members differ in a role, which no hash of keys shows.
        assert_eq!(damaged(with_states(&[7, 8, 0], 0).and(with_hashes(&[1, 1, 1]))), [UNKNOWN_MEMBER].into());
    }

    #[test]
    fn running_sums_name_the_member_that_wrote_something_else() {
        let report = |(id, row): (u64, u64)| {
            let marks = (1..=10).map(|index| Mark { index, sum: if index > 5 { row } else { 0 } }).collect();
            (id, SumsReport { marks, states: Vec::new(), is_damaged: false })
        };
        let findings = Findings::of_sums(&[(1, 8), (2, 7), (3, 7)].map(report));
        assert_eq!(findings.damaged(&[1, 2, 3], &Ids::new()), [1].into());
    }

    #[test]
    fn a_member_that_is_named_already_explains_its_differences() {
        assert_eq!(with_hashes(&[7, 8, 0]).damaged(&[1, 2, 3], &[2].into()), Ids::new());
    }

    #[test]
    fn a_differing_member_without_a_majority_is_undecided() {
        let in_doubt = |hashes: &[u32]| with_hashes(hashes).is_undecided(1, &[1, 2, 3, 4, 5][..hashes.len()]);
        assert!(!in_doubt(&[7]) && !in_doubt(&[7, 0, 0]) && !in_doubt(&[7, 9, 7]));
        assert!(in_doubt(&[7, 9, 9]) && in_doubt(&[7, 9, 0]) && in_doubt(&[7, 9, 7, 0, 0]));
    }
}
