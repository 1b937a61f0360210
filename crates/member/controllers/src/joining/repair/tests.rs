//! The rules of [`decide`], case by case and for every small cluster.

use super::*;

const LONG: Duration = Duration::from_secs(60);

fn url(id: u64) -> String {
    format!("http://m{id}:2380")
}

/// One letter for each member, with ids from 1. Member 1 leads.
///
/// `V` is a healthy voter, `L` a healthy learner, `D` a damaged voter that runs, `B` a voter that is behind,
/// `N` one that has just connected, and `-` one that is down.
fn cluster(letters: &str) -> (Cluster, View) {
    let mut cluster = Cluster::default();
    let mut view = View { leader: 1, committed: Index(10), learner_limit: 2, ..View::default() };
    for (id, letter) in (1..).zip(letters.chars()) {
        let name = format!("m{id}");
        let peer_urls = vec![url(id)];
        let is_learner = letter == 'L';
        cluster.members.insert(id, Member { id, name, peer_urls, is_learner, ..Member::default() });
        let connected_for = match letter {
            '-' => None,
            'N' => Some(Duration::ZERO),
            _ => Some(LONG),
        };
        let matched = Index(if letter == 'B' { 9 } else { 10 });
        view.members.insert(id, Observed { connected_for, matched, is_damaged: letter == 'D' });
    }
    (cluster, view)
}

fn request(member: u64) -> RepairRequest {
    RepairRequest { member, peer_urls: vec![url(member)], process: 7, obstacle: None }
}

/// The decision about a request from the process at the member's address.
fn decided(cluster: &Cluster, view: &View, member: u64) -> Decision {
    decide(cluster, &request(member), &View { requester_at: vec![url(member)], ..view.clone() })
}

fn remove(cluster: &mut Cluster, id: u64) {
    cluster.members.remove(&id);
    cluster.removed.insert(id);
}

/// Applies the removal that the leader decides on.
fn begin(cluster: &mut Cluster, view: &View, member: u64) -> Repair {
    let Decision::Remove(id, repair) = decided(cluster, view, member) else { panic!("{member} is refused") };
    remove(cluster, id);
    cluster.repairs.insert(id, repair.clone());
    repair
}

fn waits(decision: &Decision, words: &str) -> bool {
    matches!(decision, Decision::Wait(_, reason) if reason.contains(words))
}

fn stays_out(decision: &Decision) -> bool {
    matches!(decision, Decision::Refuse(RepairError::Removed(_)))
}

#[test]
fn a_voter_is_removed_exactly_if_the_other_voters_can_do_without_it() {
    const LETTERS: [char; 6] = ['V', 'L', 'D', 'B', 'N', '-'];
    let mut granted = 0;
    for others in 0..=4 {
        for number in 0..LETTERS.len().pow(others) {
            let rest: String = (0..others).map(|at| LETTERS[number / 6_usize.pow(at) % 6]).collect();
            for requester in ['D', '-'] {
                let letters = format!("V{requester}{rest}");
                let count = |of: &str| letters.chars().filter(|letter| of.contains(*letter)).count();
                let voters = letters.len() - count("L");
                let left = if requester == 'D' { count("V") } else { count("VDB") };
                let is_safe = voters >= 3 && 2 * left > voters && count("L") < 2;
                let (cluster, view) = cluster(&letters);
                let decision = decided(&cluster, &view, 2);
                assert_eq!(matches!(decision, Decision::Remove(2, _)), is_safe, "{letters}: {decision:?}");
                assert_eq!(matches!(decision, Decision::Wait(2, _)), !is_safe, "{letters}: {decision:?}");
                granted += usize::from(is_safe);
            }
        }
    }
    assert!(granted > 100, "{granted}");
}

#[test]
fn a_voter_that_never_served_in_an_unrestored_cluster_is_kept() {
    let (mut cluster, view) = cluster("VV-L");
    assert!(matches!(decided(&cluster, &view, 3), Decision::Remove(3, _)), "a restored cluster");
    let view = View { began_empty: true, ..view };
    assert!(waits(&decided(&cluster, &view, 3), "may be the only copy"));
    assert!(matches!(decided(&cluster, &view, 4), Decision::Remove(4, _)), "a learner that catches up");
    cluster.members.entry(3).or_default().client_urls = vec!["http://m3:2379".to_owned()];
    assert!(matches!(decided(&cluster, &view, 3), Decision::Remove(3, _)));
}

#[test]
fn no_member_is_removed_while_the_member_lists_differ() {
    let (cluster, view) = cluster("VVD");
    assert!(matches!(decided(&cluster, &view, 3), Decision::Remove(3, _)));
    let view = View { other_member_list: Some("m3".to_owned()), ..view };
    assert!(waits(&decided(&cluster, &view, 3), "m3 and the leader have different member lists"));
}

#[test]
fn the_next_repair_waits_until_the_member_has_its_vote_again() {
    let (mut cluster, view) = cluster("VVV--");
    let repair = begin(&mut cluster, &view, 4);
    assert_eq!(decided(&cluster, &view, 4), Decision::Add(repair.clone()));
    assert!(waits(&decided(&cluster, &view, 5), "one repair at a time"));
    let mut successor = repair.learner();
    cluster.members.insert(successor.id, successor.clone());
    assert_eq!(decided(&cluster, &view, 4), Decision::Grant(successor.id));
    assert!(waits(&decided(&cluster, &view, 5), "one repair at a time"));
    successor.name = "m4".to_owned();
    cluster.members.insert(successor.id, successor.clone());
    assert!(waits(&decided(&cluster, &view, 5), "one repair at a time"));
    cluster.members.insert(successor.id, Member { is_learner: false, ..successor });
    assert!(matches!(decided(&cluster, &view, 5), Decision::Remove(5, _)));
    assert!(stays_out(&decided(&cluster, &view, 4)), "an old copy does not evict the successor");
}

#[test]
fn a_member_keeps_its_role_also_if_its_successor_fails() {
    for (letters, is_learner) in [("VVVL", true), ("VVV-", false)] {
        let (mut cluster, mut view) = cluster(letters);
        let first = begin(&mut cluster, &view, 4);
        cluster.members.insert(first.successor, first.learner());
        view.members.insert(first.successor, Observed { matched: Index(3), ..Observed::default() });
        let second = begin(&mut cluster, &view, 4);
        assert_ne!(second.successor, first.successor, "the first one has acknowledged entries");
        assert_eq!((first.is_learner, second.is_learner), (is_learner, is_learner));
        assert_eq!(decided(&cluster, &view, 4), Decision::Add(second));
    }
}

#[test]
fn a_removed_member_stays_out_until_the_operator_adds_its_address() {
    let (mut cluster, view) = cluster("VVV--");
    remove(&mut cluster, 5);
    assert!(stays_out(&decided(&cluster, &view, 5)));
    let repair = begin(&mut cluster, &view, 4);
    remove(&mut cluster, repair.successor);
    assert!(stays_out(&decided(&cluster, &view, 4)), "the operator has removed its successor");
    assert_eq!(cluster.unfinished_repair(), None);
    let mut added = Member { id: 9, peer_urls: vec![url(5)], ..Member::default() };
    cluster.members.insert(9, added.clone());
    assert_eq!(decided(&cluster, &view, 5), Decision::Grant(9));
    added.name = "another machine".to_owned();
    cluster.members.insert(9, added);
    assert!(stays_out(&decided(&cluster, &view, 5)), "the address has a new member");
}

#[test]
fn a_copy_neither_removes_the_original_nor_raises_the_alarm() {
    for letters in ["VVV", "VV-"] {
        let (cluster, view) = cluster(letters);
        let decision = decide(&cluster, &request(3), &view);
        assert!(matches!(decision, Decision::Refuse(RepairError::Blocked(_))), "{decision:?}");
    }
}

#[test]
fn a_damaged_leader_or_a_reported_blocker_blocks_a_repair() {
    let (damaged, view) = cluster("DV-");
    assert!(waits(&decided(&damaged, &view, 3), "the leader is damaged"));
    let (healthy, view) = cluster("VV-");
    let request = RepairRequest { obstacle: Some("no room".to_owned()), ..request(3) };
    assert!(waits(&decide(&healthy, &request, &view), "no room"));
}
