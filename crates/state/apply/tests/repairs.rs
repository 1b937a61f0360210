//! The record of a repair is replicated state, and changes nothing that other releases compare.

use api::raftpb::{ConfChange, ConfChangeType};
use apply::{ChangeContext, Member, Options, Repair, to_json};
use bytes::Bytes;
use prost::Message as _;
use raft::EntryKind;

use crate::support::TestMember;

fn change(at: &mut TestMember, kind: ConfChangeType, id: u64, context: Bytes) {
    let change =
        ConfChange { id: None, r#type: Some(kind.into()), node_id: Some(id), context: Some(context) };
    assert!(at.apply(EntryKind::ConfChange, &change.encode_to_vec()).outcome.is_ok(), "{change:?}");
}

fn voter(id: u64) -> Member {
    Member { id, peer_urls: vec![format!("http://m{id}:1")], ..Member::default() }
}

/// Three voters, of which the last is removed with this context.
fn after_removal(context: Bytes) -> TestMember {
    let mut member = TestMember::new(Options::default());
    for id in 1..=3 {
        change(&mut member, ConfChangeType::ConfChangeAddNode, id, to_json(&voter(id)));
    }
    change(&mut member, ConfChangeType::ConfChangeRemoveNode, 3, context);
    member
}

fn repair() -> Repair {
    Repair { successor: 9, peer_urls: voter(3).peer_urls, is_learner: false }
}

#[test]
fn a_repair_survives_restarts_and_snapshots_and_ends_with_the_promotion() {
    let mut restarted = after_removal(to_json(&repair())).restart();
    let mut member = restarted.install_on(TestMember::new(Options::default()));
    assert_eq!(member.shared.cluster.get().unfinished_repair(), Some((3, &repair())));
    change(&mut member, ConfChangeType::ConfChangeAddLearnerNode, 9, to_json(&repair().learner()));
    assert_eq!(member.shared.cluster.get().unfinished_repair(), Some((3, &repair())));
    let promotion = ChangeContext { member: Member { id: 9, ..Member::default() }, is_promote: true };
    change(&mut member, ConfChangeType::ConfChangeAddNode, 9, to_json(&promotion));
    assert_eq!(member.shared.cluster.get().unfinished_repair(), None);
}

#[test]
fn a_member_that_ignores_the_record_has_the_same_sum() {
    let with = after_removal(to_json(&repair()));
    let without = after_removal(Bytes::new());
    assert_eq!(with.shared.sums.marks(), without.shared.sums.marks());
    assert_eq!(without.shared.cluster.get().unfinished_repair(), None);
}

#[test]
fn only_the_removal_for_a_repair_can_be_cancelled() {
    assert!(!after_removal(Bytes::new()).machine.cancel_repair(3));
    let mut member = after_removal(to_json(&repair()));
    assert!(member.machine.cancel_repair(3));
    change(&mut member, ConfChangeType::ConfChangeAddNode, 3, to_json(&voter(3)));
    let cluster = member.restart().shared.cluster.get();
    assert!(cluster.voters() == [1, 2, 3] && cluster.removed.is_empty() && cluster.repairs.is_empty());
}
