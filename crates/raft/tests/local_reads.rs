//! Reads without a round.

use raft::{Change, ChangeKind, ConfChange, Config, NodeId, Raft, Stored};

#[test]
fn only_a_lone_leader_that_has_committed_in_its_term_has_a_local_read_index() {
    let mut raft = Raft::start(Config::member(NodeId(1)), &[NodeId(1)], Stored::default()).unwrap();
    assert_eq!(raft.local_read_index(), None, "it does not lead");
    raft.campaign();
    let mut has_led_before_its_commit = false;
    while let Some(ready) = raft.ready() {
        let status = raft.status();
        if raft.leader().is_some() && status.hard_state.commit < status.last {
            assert_eq!(raft.local_read_index(), None);
            has_led_before_its_commit = true;
        }
        ready.persist.inspect(|persist| raft.persisted(persist.id));
        raft.apply(ready.committed, |_| {});
    }
    assert!(has_led_before_its_commit);
    assert_eq!(raft.local_read_index(), Some(raft.status().last));
    for (kind, is_local) in [(ChangeKind::AddLearnerNode, true), (ChangeKind::AddNode, false)] {
        let change = ConfChange { id: 1, change: Change { kind, node: NodeId(2) }, context: [].into() };
        raft.apply_conf_change(&change.into()).unwrap();
        assert_eq!(raft.local_read_index().is_some(), is_local);
    }
}
