//! A follower that forms a quorum with the leader reads and commits in one round trip, and no other member
//! does.

use crate::support::Cluster;
use raft::*;

/// Member 1 leads, and all have responded to its heartbeat.
fn led(voters: &[u64], outgoing: &[u64], learners: &[u64]) -> Cluster {
    let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    let members =
        ConfState { voters_outgoing: ids(outgoing), learners: ids(learners), ..ConfState::of(ids(voters)) };
    let mut cluster = Cluster::new(&members, &[], |_| {});
    cluster.members.values_mut().for_each(|member| member.raft.use_quorum_shortcuts(true));
    cluster.elect(1);
    cluster.tick(1, 1);
    cluster.deliver();
    cluster
}

fn three() -> Cluster {
    led(&[1, 2, 3], &[], &[])
}

/// Whether a read and a write at `id` end with one message to the leader and its responses.
fn in_one_round_trip(cluster: &mut Cluster, id: u64) -> (bool, bool) {
    let before = (cluster.reads.len(), cluster.texts(id).len());
    cluster.with(id, |raft| raft.read_index(ReadId(1)));
    cluster.propose(id, "x");
    cluster.deliver_where(|message| message.to == NodeId(1));
    cluster.deliver_where(|message| message.from == NodeId(1));
    (cluster.reads.len() > before.0, cluster.texts(id).len() > before.1)
}

#[test]
fn only_a_member_that_completes_a_quorum_takes_the_shortcuts() {
    for (mut cluster, id, completes) in [
        (three(), 2, true),
        (led(&[1, 2], &[], &[]), 2, true),
        (led(&[1, 2, 3], &[], &[4]), 4, false),
        (led(&[1, 2, 3, 4], &[], &[]), 2, false),
        (led(&[1, 2, 3], &[1, 2, 4], &[]), 2, true),
        (led(&[1, 2, 3], &[1, 2, 4], &[]), 3, false),
        (led(&[1, 2, 3], &[1, 2, 4], &[]), 4, false),
    ] {
        assert_eq!(cluster.raft(id).completes_quorum(), completes);
        assert_eq!(in_one_round_trip(&mut cluster, id), (completes, completes), "{}", cluster.trace);
        cluster.deliver();
        assert_eq!((cluster.reads.len(), cluster.texts(id)), (1, vec!["x"]));
    }
}

#[test]
fn both_members_must_opt_in_and_may_do_so_later() {
    for id in [1, 2] {
        let mut cluster = three();
        cluster.with(id, |raft| raft.use_quorum_shortcuts(false));
        assert_eq!(in_one_round_trip(&mut cluster, 2), (false, false));
        cluster.deliver();
        assert_eq!(cluster.texts(2), ["x"], "without waiting for a heartbeat");
        cluster.with(id, |raft| raft.use_quorum_shortcuts(true));
        cluster.tick(1, 10);
        cluster.deliver();
        assert_eq!(in_one_round_trip(&mut cluster, 2), (true, true));
    }
}

#[test]
fn a_recovering_member_does_not_count_itself() {
    let mut cluster = three();
    cluster.with(2, Raft::begin_recovery);
    for _ in 0..2 {
        cluster.tick(1, 1);
        cluster.deliver();
    }
    assert_eq!(cluster.raft(2).leader(), Some(NodeId(1)));
    assert_eq!(in_one_round_trip(&mut cluster, 2), (false, false));
}

#[test]
fn a_follower_commits_only_what_both_disks_have() {
    for slow in [1, 2] {
        let mut cluster = three();
        cluster.members.get_mut(&NodeId(slow)).unwrap().hold_disk = true;
        in_one_round_trip(&mut cluster, 2);
        assert_eq!(cluster.raft(2).hard_state().commit, Index(1));
        cluster.release(slow);
        cluster.deliver_where(|message| message.from == NodeId(1));
        assert_eq!((cluster.texts(1), cluster.texts(2)), (vec![], vec!["x"]));
    }
}

#[test]
fn reads_see_a_write_that_only_a_follower_has_committed() {
    let mut cluster = three();
    in_one_round_trip(&mut cluster, 2);
    cluster.reads.clear();
    for id in [1, 3] {
        cluster.with(id, |raft| raft.read_index(ReadId(2)));
    }
    let covered = |id| (NodeId(id), ReadOutcome::Ready { id: ReadId(2), index: Index(2) });
    cluster.deliver_where(|message| !matches!(message.body, Body::AppendResponse { .. }));
    assert_eq!(cluster.reads, [covered(3)], "a round ends only with a committed index");
    cluster.deliver();
    assert_eq!(cluster.reads, [covered(3), covered(1)]);
}

#[test]
fn a_change_of_the_members_takes_the_ordinary_path() {
    let mut cluster = three();
    cluster.change(1, &Change::add_learner(NodeId(4)).into());
    assert_eq!(in_one_round_trip(&mut cluster, 2), (false, false));
    cluster.deliver();
    assert_eq!(in_one_round_trip(&mut cluster, 2), (true, true));
}

#[test]
fn a_deposed_leader_confirms_no_forwarded_read() {
    let mut cluster = three();
    cluster.isolate(1);
    cluster.with(3, |raft| raft.leader_gone(NodeId(1)));
    cluster.elect(2);
    cluster.tick(2, 1);
    cluster.deliver();
    cluster.heal();
    cluster.with(3, |raft| raft.read_index(ReadId(1)));
    let read = cluster.network.pop_back().unwrap();
    cluster.receive(3, 1, 0, read.body);
    let sent: Vec<_> = cluster.network.iter().map(|message| message.body.name()).collect();
    assert_eq!(sent, ["MsgHeartbeat"; 2]);
}

#[test]
fn a_new_leader_confirms_no_read_before_its_first_commit() {
    let mut cluster = three();
    cluster.with(1, |raft| raft.transfer_leader(NodeId(2)));
    let is_no_append = |message: &Message| !matches!(message.body, Body::Append { .. });
    cluster.deliver_where(is_no_append);
    cluster.tick(2, 1);
    cluster.deliver_where(is_no_append);
    cluster.with(3, |raft| raft.read_index(ReadId(1)));
    cluster.deliver_where(is_no_append);
    cluster.deliver();
    assert_eq!(cluster.reads, [(NodeId(3), ReadOutcome::Ready { id: ReadId(1), index: Index(2) })]);
}

#[test]
fn an_announcement_commits_no_entry_of_an_earlier_term() {
    let mut cluster = three();
    cluster.propose(1, "x");
    cluster.deliver_where(|message| matches!(message.body, Body::Append { .. }));
    let announcement = cluster.network.iter().find(|message| message.body.announced().is_some()).unwrap();
    cluster.receive(3, 2, 2, announcement.body.clone());
    assert_eq!(cluster.raft(2).hard_state().commit, Index(1));
}

#[test]
fn the_leader_reads_while_the_disks_of_its_followers_stall() {
    let mut cluster = three();
    for id in [2, 3] {
        cluster.members.get_mut(&NodeId(id)).unwrap().hold_disk = true;
    }
    cluster.propose(1, "x");
    cluster.with(1, |raft| raft.read_index(ReadId(1)));
    cluster.deliver();
    let answered = [(NodeId(1), ReadOutcome::Ready { id: ReadId(1), index: Index(1) })];
    assert_eq!(cluster.reads, answered);

    cluster.isolate(3);
    cluster.release(3);
    cluster.with(1, |raft| raft.read_index(ReadId(2)));
    cluster.deliver();
    assert_eq!(cluster.texts(3), ["x"]);
    assert_eq!(cluster.reads, answered, "a silent follower may have committed the write");
}

#[test]
fn a_leader_that_has_not_announced_in_its_term_gets_exact_echoes() {
    for (leader, term, is_exact) in [(1, 1, false), (1, 2, true), (3, 2, true)] {
        let mut cluster = three();
        cluster.propose(1, "x");
        cluster.deliver();
        let context = Context::from(1u64.to_be_bytes());
        cluster.receive(
            leader,
            2,
            term,
            Body::Heartbeat { commit: Index(0), context: Context::clone(&context) },
        );
        assert_eq!(cluster.network.pop_back().unwrap().body == Body::HeartbeatResponse { context }, is_exact);
    }
}

#[test]
fn a_repeated_read_ends_once_with_the_lower_index() {
    let mut cluster = three();
    let avoids_2 =
        |message: &Message| message.to != NodeId(2) || !matches!(message.body, Body::Append { .. });
    cluster.propose(1, "x");
    cluster.with(2, |raft| raft.read_index(ReadId(1)));
    cluster.deliver_where(|message| message.to == NodeId(1));
    let first = cluster.network.back().unwrap().clone();
    cluster.propose(1, "y");
    cluster.deliver_where(avoids_2);
    cluster.tick(2, 1);
    cluster.with(2, |raft| raft.step(first));
    assert_eq!(cluster.reads, [], "a copy of the first response is not the second one");
    let ended = [(NodeId(2), ReadOutcome::Ready { id: ReadId(1), index: Index(2) })];
    cluster.deliver_where(avoids_2);
    assert_eq!(cluster.reads, ended);
    cluster.deliver();
    assert_eq!(cluster.reads, ended);
}
