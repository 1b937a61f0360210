//! A member whose disk was rolled back does not vote until it has its entries again.

use crate::support::{Cluster, Disk};
use raft::{
    Body, Change, ChangeKind, ConfState, History, Index, Message, NodeId, Raft, ReadId, ReadOutcome,
    Recovery, RoleKind, Status, Term,
};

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

/// Member 1 leads. "a" is committed by 1 and 2 while all others are cut off; then 2 is rolled back and learns
/// of it.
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
fn a_recovering_member_elects_no_leader_even_after_a_restart() {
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
fn a_recovering_member_joins_no_quorum_until_the_leader_is_confirmed() {
    let mut cluster = rolled_back(3);
    cluster.propose(1, "b");
    run(&mut cluster, &[1, 2], 30);
    assert_eq!(cluster.texts(1), ["a"]);
    assert_ne!(cluster.raft(1).status().role, RoleKind::Leader);
    assert_eq!(cluster.raft(2).status().last, Index(1));
}

#[test]
fn a_recovering_member_catches_up_without_an_election_then_votes() {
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
fn a_recovering_member_does_not_vote_while_it_catches_up() {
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

/// Each member has an image of another time, so some have entries that the rest lack, and any subset knows
/// that it may have lost some.
#[test]
fn all_voters_together_elect_the_newest_log_however_many_have_lost_entries() {
    for voters in 1..=4_u64 {
        let all: Vec<u64> = (1..=voters).collect();
        for (newest, marked) in
            (0..voters).flat_map(|at| (1..1_u64 << voters).map(move |marked| (at, marked)))
        {
            let is_marked = |id: u64| marked >> (id - 1) & 1 == 1;
            let mut cluster = Cluster::voters(voters);
            cluster.elect(1);
            let mut images = Vec::new();
            for id in (1..=voters).map(|step| (newest + step) % voters + 1) {
                cluster.propose(1, "a");
                run(&mut cluster, &all, 2);
                images.push((id, image(&cluster, id)));
            }
            for (id, image) in images {
                if is_marked(id) {
                    restore(&mut cluster, id, image);
                    cluster.with(id, Raft::begin_recovery);
                } else {
                    cluster.restart(id);
                }
            }
            run(&mut cluster, &all, 150);
            for id in &all {
                let case = format!("member {id} of {voters}, newest {newest}, marked {marked:b}");
                assert_eq!(
                    (cluster.texts(*id).len(), cluster.raft(*id).recovery()),
                    (all.len(), None),
                    "{case}"
                );
                assert!(cluster.raft(*id).leader().is_some(), "{case}");
            }
        }
    }
}

#[test]
fn a_recovering_member_votes_for_no_log_older_than_reported() {
    let mut cluster = rolled_back(3);
    cluster.restart(1);
    cluster.restart(3);
    cluster.heal();
    run(&mut cluster, &[2], 3);
    assert_eq!(cluster.raft(2).hard_state().term, Term(2), "all have reported");
    cluster.crash(1);
    run(&mut cluster, &[2, 3], 100);
    assert_eq!([2, 3].map(|id| cluster.raft(id).leader()), [None, None]);
}

/// Member 2 has an image from before member 4 was added. Members 1, 2 and 4 have committed "a", and 1 has
/// lost it too.
#[test]
fn a_member_that_lacks_a_change_of_the_voters_does_not_rely_on_the_former_ones() {
    let mut cluster = Cluster::new(&ConfState::of([1, 2, 3].map(NodeId)), &[4], |_| {});
    cluster.elect(1);
    let before = image(&cluster, 2);
    cluster.change(1, &Change { kind: ChangeKind::AddNode, node: NodeId(4) }.into());
    run(&mut cluster, &[1, 2, 3, 4], 5);
    let later = image(&cluster, 1);
    cluster.isolate(3);
    cluster.propose(1, "a");
    run(&mut cluster, &[1], 2);
    assert_eq!(cluster.texts(4), ["a"]);
    cluster.crash(4);
    cluster.heal();
    for (id, image) in [(1, later), (2, before)] {
        restore(&mut cluster, id, image);
    }
    cluster.with(2, Raft::begin_recovery);
    run(&mut cluster, &[1, 2, 3], 150);
    assert_eq!([1, 2, 3].map(|id| cluster.raft(id).leader()), [None; 3]);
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

/// Member 1 commits `old` entries with 2, and stops. 2 is rolled back, is elected by 3, and commits `new`
/// entries.
fn diverged(old: usize, new: usize) -> Cluster {
    let mut cluster = Cluster::voters(3);
    cluster.elect(1);
    let before = image(&cluster, 2);
    cluster.isolate(3);
    (0..old).for_each(|_| cluster.propose(1, "old"));
    run(&mut cluster, &[1], 2);
    cluster.crash(1);
    restore(&mut cluster, 2, before);
    cluster.heal();
    run(&mut cluster, &[2, 3], 100);
    cluster.with(3, |raft| raft.transfer_leader(NodeId(2)));
    cluster.deliver();
    assert_eq!(cluster.raft(3).leader(), Some(NodeId(2)));
    (0..new).for_each(|_| cluster.propose(2, "new"));
    cluster.deliver();
    cluster.restart(1);
    cluster
}

#[test]
fn a_member_whose_committed_entries_conflict_with_the_leader_gives_up() {
    for old in [1, 2, 3, 20] {
        for new in [0, 1, 3, 40] {
            let mut cluster = diverged(old, new);
            run(&mut cluster, &[1, 2, 3], 100);
            cluster.with(1, Raft::begin_recovery);
            run(&mut cluster, &[1, 2, 3], 10);
            assert_eq!(cluster.raft(1).recovery(), Some(Recovery::Diverged), "{old} old, {new} new");
            assert_eq!(cluster.raft(1).leader(), None);
            assert_eq!(cluster.texts(1), vec!["old"; old]);
            assert_eq!(cluster.texts(3), vec!["new"; new]);
            cluster.crash(2);
            run(&mut cluster, &[1, 3], 100);
            assert_eq!([1, 3].map(|id| cluster.raft(id).leader()), [None, None], "it does not vote");
        }
    }
}

#[test]
fn a_member_with_an_undetected_conflict_serves_no_read() {
    let mut cluster = diverged(20, 3);
    let Status { hard_state, last, .. } = cluster.raft(2).status();
    let to = NodeId(1);
    let from = NodeId(2);
    let term = hard_state.term;
    let raft = &mut cluster.members.get_mut(&to).unwrap().raft;
    raft.step(Message { to, from, term, body: Body::Heartbeat { commit: Index(0), context: [].into() } });
    raft.read_index(ReadId(7));
    let request = raft.ready().unwrap().messages.into_iter().find_map(|message| match message.body {
        Body::ReadIndex { context } => Some(context),
        _ => None,
    });
    let body = Body::ReadIndexResponse { index: last, context: request.unwrap() };
    raft.step(Message { to, from, term, body });
    assert!(raft.ready().is_none_or(|ready| ready.reads.is_empty()));
}

#[test]
fn a_conflict_with_an_unknown_sender_or_an_earlier_term_stops_no_member() {
    for (from, term) in [(9, 9), (3, 1)] {
        let mut cluster = diverged(1, 3);
        let body =
            Body::Append { prev_index: Index(4), prev_term: Term(1), entries: vec![], commit: Index(0) };
        cluster.with(3, |raft| raft.leader_gone(NodeId(2)));
        let to = if from == 9 { 3 } else { 2 };
        cluster.receive(from, to, term, body);
        assert_eq!(cluster.raft(to).recovery(), None);
    }
}

/// Member 2 is elected twice in term 2, and is rolled back in between. Member 1 has `before` entries of term
/// 1 and `old` entries of term 2 from the first time, and is down. The others have `new` entries from the
/// second time.
fn two_leaders_of_a_term(before: usize, old: usize, new: usize) -> Cluster {
    let mut cluster = Cluster::voters(3);
    (1..=3).for_each(|id| cluster.restart_comparing(id));
    cluster.elect(1);
    let first = image(&cluster, 2);
    cluster.crash(3);
    (0..before).for_each(|_| cluster.propose(1, "old"));
    cluster.with(1, |raft| raft.transfer_leader(NodeId(2)));
    cluster.deliver();
    (0..old).for_each(|_| cluster.propose(2, "old"));
    run(&mut cluster, &[2, 1], 2);
    assert_eq!(cluster.texts(1).len(), before + old);
    cluster.crash(1);
    restore(&mut cluster, 2, first);
    (2..=3).for_each(|id| cluster.restart_comparing(id));
    cluster.elect(2);
    assert_eq!([1, 2].map(|id| cluster.raft(id).hard_state().term), [Term(2); 2]);
    (0..new).for_each(|_| cluster.propose(2, "new"));
    run(&mut cluster, &[2], 2);
    cluster
}

#[test]
fn a_member_that_followed_the_other_leader_of_a_term_serves_no_read() {
    let counts = [0, 1, 2, 20];
    let cases = counts.iter().flat_map(|a| counts.iter().flat_map(move |b| counts.map(|c| (*a, *b, c))));
    for (before, old, new) in cases {
        for leader in [2, 3] {
            let mut cluster = two_leaders_of_a_term(before, old, new);
            cluster.with(2, |raft| raft.transfer_leader(NodeId(leader)));
            cluster.deliver();
            cluster.restart_comparing(1);
            for id in 0..5 {
                run(&mut cluster, &[leader, 1], 1);
                cluster.with(1, |raft| raft.read_index(ReadId(id)));
                cluster.deliver();
            }
            let has_read = cluster.reads.iter().any(|(_, read)| matches!(read, ReadOutcome::Ready { .. }));
            let expected = if before + old == 0 { (true, None) } else { (false, Some(Recovery::Diverged)) };
            let case = format!("{before} before, {old} old, {new} new, leader {leader}");
            assert_eq!((has_read, cluster.raft(1).recovery()), expected, "{case}");
            assert_eq!([2, 3].map(|id| cluster.raft(id).recovery()), [None, None], "{case}");
        }
    }
}

#[test]
fn an_entry_with_a_known_index_and_term_and_other_data_is_not_acknowledged() {
    let mut cluster = two_leaders_of_a_term(0, 1, 0);
    let mut entry = image(&cluster, 1).entries.pop().unwrap();
    entry.data = b"new".as_slice().into();
    let prev_index = entry.index.prev();
    let commit = entry.index;
    let disk = image(&cluster, 1);
    restore(&mut cluster, 1, disk);
    cluster.with(1, |raft| raft.compare_logs(History::default()));
    cluster.receive(2, 1, 2, Body::Append { prev_index, prev_term: Term(2), entries: vec![entry], commit });
    assert_eq!(cluster.raft(1).disputed_leader(), Some(NodeId(2)));
    assert!(cluster.network.iter().all(|message| !matches!(message.body, Body::AppendResponse { .. })));
}

/// A cluster whose members have committed `entries` commands in its last term, which is `terms`.
fn life(voters: u64, terms: u64, entries: usize, text: &str) -> Cluster {
    let mut cluster = Cluster::voters(voters);
    (1..=voters).for_each(|id| cluster.restart_comparing(id));
    cluster.elect(1);
    for term in 1..terms {
        let (from, to) = if term % 2 == 1 { (1, 2) } else { (2, 1) };
        cluster.with(from, |raft| raft.transfer_leader(NodeId(to)));
        cluster.deliver();
    }
    let leader = cluster.raft(1).leader().unwrap().0;
    (0..entries).for_each(|_| cluster.propose(leader, text));
    run(&mut cluster, &(1..=voters).collect::<Vec<_>>(), 3);
    cluster
}

/// Member 1 has the disk of an earlier cluster with the same IDs. Its last term is higher, so it wins the
/// first election.
#[test]
fn a_majority_outlasts_a_leader_with_the_disk_of_another_cluster() {
    for (voters, terms, old, new) in [(3, 3, 1, 20), (3, 5, 30, 2), (3, 2, 5, 5), (5, 4, 3, 20)] {
        for is_stopped in [false, true] {
            let case = format!("{voters} voters, {terms} terms, {old} old, {new} new, stopped: {is_stopped}");
            let mut cluster = life(voters, 1, new, "new");
            restore(&mut cluster, 1, image(&life(voters, terms, old, "old"), 1));
            (1..=voters).for_each(|id| cluster.restart_comparing(id));
            cluster.campaign(1);
            cluster.deliver();
            if cluster.raft(1).leader().is_none() {
                cluster.campaign(1);
                cluster.deliver();
            }
            assert_eq!(cluster.raft(2).disputed_leader(), Some(NodeId(1)), "{case}");
            let majority: Vec<u64> = (2..=voters).collect();
            if is_stopped {
                cluster.crash(1);
                run(&mut cluster, &majority, 90);
            } else {
                run(&mut cluster, &(1..=voters).collect::<Vec<_>>(), 90);
                assert_eq!(cluster.raft(1).recovery(), Some(Recovery::Diverged), "{case}");
            }
            cluster.propose(2, "new");
            run(&mut cluster, &majority, 3);
            for id in majority {
                assert_eq!(cluster.raft(id).recovery(), None, "{case}");
                assert_eq!(cluster.texts(id), vec!["new"; new + 1], "{case}");
            }
        }
    }
}

#[test]
fn a_disputed_leader_is_elected_again_once_it_has_the_right_disk() {
    let mut cluster = life(3, 1, 5, "new");
    let right = image(&cluster, 1);
    restore(&mut cluster, 1, image(&life(3, 3, 1, "old"), 1));
    cluster.crash(3);
    cluster.restart_comparing(2);
    run(&mut cluster, &[1], 60);
    assert_eq!(cluster.raft(2).disputed_leader(), Some(NodeId(1)));
    restore(&mut cluster, 1, right);
    run(&mut cluster, &[1, 2], 200);
    assert_eq!((cluster.raft(2).disputed_leader(), cluster.raft(2).recovery()), (None, None));
    cluster.with(2, |raft| raft.transfer_leader(NodeId(1)));
    cluster.deliver();
    assert_eq!(cluster.raft(2).leader(), Some(NodeId(1)));
}
