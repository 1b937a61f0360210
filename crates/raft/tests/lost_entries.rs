//! A member whose disk was rolled back does not vote until it has its entries again.

use crate::support::{Cluster, Disk};
use raft::{Body, Index, NodeId, Raft, Recovery, RoleKind};

fn run(cluster: &mut Cluster, ids: &[u64], ticks: u64) {
    for _ in 0..ticks {
        ids.iter().for_each(|id| cluster.tick(*id, 1));
        cluster.deliver();
    }
}

fn image(cluster: &Cluster, id: u64) -> Disk {
    cluster.members[&NodeId(id)].disk.clone()
}

fn restore(cluster: &mut Cluster, id: u64, image: Disk) {
    cluster.start_from(NodeId(id), image, &|config| config.seed += 77);
}

/// Member 1 leads. "a" is committed by 1 and 2 while all others are cut off; then 2 is rolled back and learns of it.
fn rolled_back(voters: u64) -> Cluster {
    let mut cluster = Cluster::voters(voters);
    cluster.elect(1);
    let old = image(&cluster, 2);
    (3..=voters).for_each(|id| cluster.isolate(id));
    cluster.propose(1, "a");
    cluster.deliver();
    assert_eq!(cluster.texts(2), ["a"]);
    restore(&mut cluster, 2, old);
    cluster.tick(1, 1);
    cluster.deliver_where(|message| message.from == NodeId(1));
    assert_eq!(cluster.raft(2).recovery(), Some(Recovery::InProgress));
    cluster
}

#[test]
fn it_helps_to_elect_no_leader_also_after_a_restart() {
    for restarts in [false, true] {
        let mut cluster = rolled_back(3);
        cluster.crash(1);
        cluster.heal();
        if restarts {
            cluster.restart(2);
            cluster.with(2, Raft::begin_recovery);
        }
        run(&mut cluster, &[2, 3], 100);
        assert_eq!([2, 3].map(|id| cluster.raft(id).leader()), [None, None]);
        cluster.restart(1);
        run(&mut cluster, &[1, 2, 3], 100);
        assert_eq!([1, 2, 3].map(|id| cluster.texts(id)), [["a"], ["a"], ["a"]]);
        assert_eq!(cluster.raft(2).recovery(), None);
    }
}

#[test]
fn it_counts_for_no_quorum_before_the_others_have_confirmed_the_leader() {
    let mut cluster = rolled_back(3);
    cluster.propose(1, "b");
    run(&mut cluster, &[1, 2], 30);
    assert_eq!(cluster.texts(1), ["a"]);
    assert_ne!(cluster.raft(1).status().role, RoleKind::Leader);
    assert_eq!(cluster.raft(2).status().last, Index(1));
}

#[test]
fn it_catches_up_without_an_election_and_then_votes_again() {
    for voters in [2, 3] {
        let mut cluster = rolled_back(voters);
        let all: Vec<u64> = (1..=voters).collect();
        cluster.heal();
        run(&mut cluster, &all, 5);
        assert_eq!((cluster.texts(2), cluster.raft(2).recovery()), (vec!["a"], None));
        assert_eq!(cluster.raft(2).hard_state().term.0, 1);
        cluster.with(1, |raft| raft.transfer_leader(NodeId(2)));
        cluster.deliver();
        assert_eq!(cluster.raft(1).leader(), Some(NodeId(2)));
    }
}

#[test]
fn it_does_not_vote_while_it_catches_up() {
    let mut cluster = rolled_back(3);
    cluster.heal();
    for _ in 0..5 {
        cluster.tick(1, 1);
        cluster.deliver_where(|message| !matches!(message.body, Body::Append { .. }));
        cluster.lose_where(|_| true);
    }
    assert_eq!(cluster.raft(2).leader(), Some(NodeId(1)), "the leader is confirmed");
    cluster.crash(1);
    run(&mut cluster, &[2, 3], 100);
    assert_eq!([2, 3].map(|id| cluster.raft(id).leader()), [None, None]);
}

#[test]
fn a_leader_that_does_not_resend_is_reported() {
    let mut cluster = rolled_back(3);
    cluster.crash(1);
    for _ in 0..11 {
        assert_eq!(cluster.raft(2).recovery(), Some(Recovery::InProgress));
        cluster.network.clear();
        cluster.receive(1, 2, 1, Body::Heartbeat { commit: Index(2), context: [].into() });
        let sent: Vec<Body> = cluster.network.drain(..).map(|message| message.body).collect();
        let [Body::ReadIndex { context }] = &sent[..] else { panic!("{sent:?}") };
        cluster.receive(1, 2, 1, Body::ReadIndexResponse { index: Index(2), context: context.clone() });
    }
    assert_eq!(cluster.raft(2).recovery(), Some(Recovery::Unsupported));
}

/// The old log is long enough for the heartbeat's commit index, but has entries that were since replaced.
#[test]
fn a_heartbeat_does_not_commit_the_stale_entries_of_an_old_disk() {
    let mut cluster = Cluster::voters(3);
    cluster.elect(2);
    cluster.isolate(2);
    (0..3).for_each(|_| cluster.propose(2, "stale"));
    let old = image(&cluster, 2);
    cluster.lose_where(|_| true);
    run(&mut cluster, &[1, 3], 60);
    let leader = cluster.raft(1).leader().unwrap().0;
    cluster.propose(leader, "a");
    cluster.heal();
    run(&mut cluster, &[leader], 3);
    assert_eq!(cluster.texts(2), ["a"]);
    restore(&mut cluster, 2, old);
    run(&mut cluster, &[leader], 5);
    assert_eq!(cluster.texts(2), ["a"]);
}
