//! Changes of the configuration, and the start of the only voter.

use super::*;

/// Of three members, the last got its vote a moment ago, and the leader is lost for good. If the other two
/// lose their power as well, they must start with that vote: without it they would need the leader's.
#[test]
fn the_commit_index_of_a_configuration_is_synced() {
    let mut node = member(2);
    let (_, first) = change(1, ChangeKind::AddNode, 3);
    receive(&mut node, 2, 1, append((0, 0), vec![first], 0));
    persisted(&mut node, 1);
    receive(&mut node, 2, 1, append((1, 1), vec![], 1));
    let write = tick(&mut node).persist.unwrap();
    assert_eq!((write.must_sync, write.hard_state.unwrap().commit), (true, Index(1)));
}

#[test]
fn old_changes_do_not_change_the_configuration_of_a_snapshot() {
    let mut node = member(3);
    let (add, second) = change(2, ChangeKind::AddNode, 4);
    receive(&mut node, 2, 1, append((0, 0), vec![entry(1), second], 2));
    assert_eq!(indexes(&persisted(&mut node, 1).committed), [1, 2]);
    // The state machine is slow. Meanwhile a snapshot arrives, in which 4 is in and 3 is out.
    let conf_state = ConfState::of([1, 2, 4].map(NodeId));
    let meta = SnapshotMeta { conf_state: conf_state.clone(), index: Index(9), term: Term(1) };
    let snapshot = Snapshot { meta, data: [].into() };
    receive(&mut node, 2, 1, Body::Snapshot(snapshot.clone()));
    // Now it applies entry 2, and then, before it installs the snapshot, a removal of 4.
    let (remove, _) = change(0, ChangeKind::RemoveNode, 4);
    applied(&mut node, 2, &[add, remove]);
    assert_eq!(persisted(&mut node, 2).install, Some(snapshot));
    feed(&mut node, |inbox| inbox.installed(Index(9)));
    assert_eq!(node.raft().conf_state(), &conf_state);
}

/// There is one configuration change at a time. If the leader dropped another one, a follower's client would
/// hear nothing of it, so it waits. Other proposals in the same message do not.
#[test]
fn a_change_of_the_configuration_waits_for_the_one_before_it() {
    let mut node = member(1);
    tick(&mut node);
    persisted(&mut node, 1);
    persisted(&mut node, 2);
    applied(&mut node, 1, &[]);
    let add = |id| change(0, ChangeKind::AddLearnerNode, id);
    let entries = vec![add(7).1, add(8).1, entry(0)];
    let asked = receive(&mut node, 2, 0, Body::Propose { entries });
    let kinds = |ready: &Ready| -> Vec<EntryKind> {
        ready.persist.iter().flat_map(|persist| &persist.entries).map(|entry| entry.kind).collect()
    };
    assert_eq!(kinds(&asked), [EntryKind::ConfChangeV2, EntryKind::Normal]);
    let committed = persisted(&mut node, 3);
    assert!(committed.committed.is_empty(), "a majority must know first that it is committed");
    assert_eq!(kinds(&committed), [EntryKind::Normal]);
    let known = persisted(&mut node, 4);
    assert_eq!((indexes(&known.committed), kinds(&known)), (vec![2, 3, 4], vec![]), "it is not applied");
    assert_eq!(kinds(&applied(&mut node, 4, &[add(7).0])), [EntryKind::ConfChangeV2]);
}

/// A new cluster of one: its own addition is the first entry, committed and not yet applied.
#[test]
fn the_only_voter_campaigns_once_its_configuration_is_applied() {
    let (add, last) = change(4, ChangeKind::AddNode, 1);
    let hard_state = HardState { term: Term(1), vote: None, commit: Index(4) };
    let entries = vec![entry(1), entry(2), entry(3), last];
    let restored = Restored { hard_state, entries, ..Restored::default() };
    let mut node = Node::new(Config::new(NodeId(1), 3), restored).unwrap();
    assert_eq!(indexes(&tick(&mut node).committed), [1, 2, 3, 4]);
    assert!(applied(&mut node, 3, &[]).persist.is_none());
    let vote = applied(&mut node, 4, &[add]).persist.unwrap();
    assert_eq!(vote.hard_state.unwrap().term, Term(2));
    persisted(&mut node, 1);
    assert_eq!(node.raft().leader(), Some(NodeId(1)));
}
