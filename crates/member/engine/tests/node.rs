//! The order of what a node is told and returns, slow disks, and proposals that wait for a leader.

use engine::Waits;

use super::*;

#[test]
fn a_lone_voter_commits_only_what_is_durable() {
    let mut node = member(1);
    assert_eq!(tick(&mut node).persist.unwrap().id, PersistId(1));
    assert_eq!(node.raft().leader(), None, "its own vote is not durable yet");
    let led = persisted(&mut node, 1);
    assert_eq!(node.raft().leader(), Some(NodeId(1)));
    assert_eq!(
        (led.persist.unwrap().entries.len(), led.committed.len()),
        (1, 0),
        "the first entry of the term"
    );
    let read = |id| move |inbox: &Inbox| assert_eq!(inbox.submit(&mut vec![], Some(ReadId(id))), Ok(()));
    assert_eq!(feed(&mut node, read(1)).reads, [], "held until that entry is committed");
    let proposed = feed(&mut node, |inbox| {
        let mut proposals = (0..3).map(|id| Proposal::command(id, "x")).collect();
        assert_eq!(inbox.submit(&mut proposals, None), Ok(()));
    });
    assert_eq!((indexes(&proposed.persist.unwrap().entries), proposed.committed.len()), (vec![2, 3, 4], 0));
    let first = persisted(&mut node, 2);
    assert_eq!(indexes(&first.committed), [1]);
    assert_eq!(first.reads, [ReadOutcome::Ready { id: ReadId(1), index: Index(1) }]);
    assert_eq!(indexes(&persisted(&mut node, 3).committed), [2, 3, 4]);
    applied(&mut node, 4, &[]);
    let outcome = ReadOutcome::Ready { id: ReadId(2), index: Index(4) };
    assert_eq!(feed(&mut node, read(2)).reads, [outcome]);
}

#[test]
fn acknowledgements_wait_for_their_write_and_all_earlier_ones() {
    let mut node = member(3);
    let nothing: [&Body; 0] = [];
    assert_eq!(sent(&receive(&mut node, 2, 1, append((0, 0), vec![entry(1)], 0))), nothing);
    assert_eq!(sent(&receive(&mut node, 2, 1, append((1, 1), vec![entry(2)], 0))), nothing);
    // The same message again: nothing to write, but the entry that it acknowledges is not durable yet.
    assert_eq!(sent(&receive(&mut node, 2, 1, append((0, 0), vec![entry(1)], 0))), nothing);
    // The response to a heartbeat depends on no write.
    let echo = Body::HeartbeatResponse { context: [].into() };
    assert_eq!(sent(&receive(&mut node, 2, 1, heartbeat())), [&echo]);
    let matched = |index| Body::AppendResponse { index: Index(index), reject: None };
    assert_eq!(sent(&persisted(&mut node, 1)), [&matched(1)]);
    assert_eq!(sent(&persisted(&mut node, 2)), [&matched(2), &matched(1)]);
}

#[test]
fn a_write_that_needs_no_sync_delays_no_message() {
    let mut node = member(3);
    receive(&mut node, 2, 1, append((0, 0), vec![entry(1)], 0));
    persisted(&mut node, 1);
    receive(&mut node, 2, 1, append((1, 1), vec![], 1));
    assert!(!tick(&mut node).persist.unwrap().must_sync);
    assert_eq!(sent(&receive(&mut node, 2, 1, append((1, 1), vec![], 1))).len(), 1);
}

/// The leader of three members. Its first entry is durable on the others, and not here.
fn leader() -> Node {
    let mut node = member(3);
    feed(&mut node, |inbox| inbox.call(Raft::campaign));
    receive(&mut node, 2, 1, Body::PreVoteResponse(VoteReply::default()));
    persisted(&mut node, 1);
    receive(&mut node, 2, 1, Body::VoteResponse(VoteReply::default()));
    assert_eq!(node.raft().leader(), Some(NodeId(1)));
    for id in [2, 3] {
        receive(&mut node, id, 1, Body::AppendResponse { index: Index(1), reject: None });
    }
    node
}

/// The tick, of the next 100, at which a leader with responsive followers starts a transfer.
fn transfers_at(node: &mut Node) -> Option<u64> {
    (1..=100).find(|_| {
        let transfers = sent(&tick(node)).contains(&&Body::TimeoutNow);
        for id in [2, 3] {
            receive(node, id, 1, Body::HeartbeatResponse { context: [].into() });
        }
        transfers
    })
}

#[test]
fn a_leader_with_a_stalled_disk_transfers_after_an_election_timeout() {
    let mut node = leader();
    assert_eq!(transfers_at(&mut node), Some(10));
    assert_eq!(node.raft().status().transferee, Some(NodeId(2)));
}

#[test]
fn a_leader_that_cannot_apply_transfers_after_three_election_timeouts() {
    let mut node = leader();
    assert_eq!(indexes(&persisted(&mut node, 2).committed), [1]);
    assert_eq!(transfers_at(&mut node), Some(31));
}

#[test]
fn a_leader_with_a_blocked_shard_transfers_after_three_election_timeouts() {
    let mut node = leader();
    persisted(&mut node, 2);
    applied(&mut node, 1, &[]);
    for (ticks, transfer) in [(29, None), (30, Some(1))] {
        feed(&mut node, |inbox| inbox.set_waits(Waits { shard: ticks, ..Waits::default() }));
        assert_eq!(transfers_at(&mut node), transfer);
    }
}

#[test]
fn an_unreachable_leader_transfers_at_once() {
    let mut node = leader();
    persisted(&mut node, 2);
    applied(&mut node, 1, &[]);
    assert_eq!(transfers_at(&mut node), None);
    feed(&mut node, |inbox| inbox.set_waits(Waits { unreachable: 10, ..Waits::default() }));
    assert_eq!(transfers_at(&mut node), Some(1));
}

#[test]
fn a_follower_that_cannot_apply_declines_a_transfer() {
    let mut node = member(3);
    receive(&mut node, 2, 1, append((0, 0), vec![entry(1)], 1));
    assert_eq!(indexes(&persisted(&mut node, 1).committed), [1]);
    for _ in 0..10 {
        tick(&mut node);
        receive(&mut node, 2, 1, heartbeat());
    }
    receive(&mut node, 2, 1, Body::TimeoutNow);
    assert_eq!(node.raft().status().role, RoleKind::Follower);
    applied(&mut node, 1, &[]);
    receive(&mut node, 2, 1, Body::TimeoutNow);
    assert_eq!(node.raft().status().role, RoleKind::Candidate);
}

fn propose(bytes: usize) -> Body {
    Body::Propose { entries: vec![Entry { data: vec![0; bytes].into(), ..entry(0) }] }
}

/// The senders and receivers of the proposals that are sent.
fn passed_on(ready: &Ready) -> Vec<(u64, u64)> {
    let proposals = ready.messages.iter().filter(|message| matches!(message.body, Body::Propose { .. }));
    proposals.map(|message| (message.from.0, message.to.0)).collect()
}

/// Gives a node a heartbeat of member 2, or proposals of members 2 and so on, at second `now`.
fn receive_at(node: &mut Node, now: u64, bodies: &[Body]) -> Vec<(u64, u64)> {
    let term = |body: &Body| u64::from(!matches!(body, Body::Propose { .. }));
    let mut messages =
        (2..).zip(bodies).map(|(from, body)| message(from, term(body), body.clone())).collect();
    passed_on(&tell_at(node, now, |inbox| assert_eq!(inbox.receive(&mut messages), 0)))
}

#[test]
fn a_proposal_without_a_leader_waits_and_is_forwarded_later() {
    let mut node = member(3);
    assert_eq!(receive_at(&mut node, 1, &[propose(1), propose(1)]), []);
    assert_eq!(passed_on(&tick(&mut node)), []);
    let led = receive_at(&mut node, 5, &[heartbeat()]);
    assert_eq!(led, [(1, 2), (1, 2)], "also to the one who sent it, who may lead by now");
    assert_eq!(passed_on(&tick(&mut node)), [], "once");
    assert_eq!(receive_at(&mut node, 5, &[propose(1)]), [(1, 2)], "also if it arrives after that news");
}

#[test]
fn a_proposal_waits_no_longer_than_its_client() {
    let mut node = member(3);
    receive_at(&mut node, 1, &[propose(1)]);
    assert_eq!(receive_at(&mut node, 7, &[heartbeat()]), []);
    // Later proposals are forwarded as always.
    let next = message(3, 0, propose(1));
    assert_eq!(passed_on(&feed(&mut node, |inbox| _ = inbox.receive(&mut vec![next]))), [(1, 2)]);
}

#[test]
fn the_number_of_waiting_proposals_is_bounded() {
    let mut node = member(3);
    receive_at(&mut node, 1, &[propose(15 << 20), propose(2 << 20), propose(1)]);
    assert_eq!(receive_at(&mut node, 1, &[heartbeat()]).len(), 2);
}

/// A follower that has heard its leader, and the ticks without a leader before it campaigns.
fn follower() -> (Node, u64) {
    let led = || {
        let mut node = member(3);
        receive(&mut node, 2, 1, heartbeat());
        node
    };
    let mut twin = led();
    let mut node = led();
    let campaigns = |_: &u64| {
        tick(&mut twin);
        twin.raft().status().role != RoleKind::Follower
    };
    let election_timeout = (0..100).find(campaigns).unwrap();
    (0..election_timeout).for_each(|_| _ = tick(&mut node));
    assert_eq!(node.raft().status().role, RoleKind::Follower);
    (node, election_timeout)
}

#[test]
fn messages_are_handled_before_ticks() {
    let (mut node, _) = follower();
    feed(&mut node, |inbox| {
        inbox.tick(1, false);
        inbox.receive(&mut vec![message(2, 1, heartbeat())]);
    });
    assert_eq!(node.raft().status().role, RoleKind::Follower);
}

/// The time of a pause does not count for messages that waited during it.
#[test]
fn a_pause_is_handled_before_the_next_tick() {
    let (mut node, election_timeout) = follower();
    for _ in 0..election_timeout {
        feed(&mut node, |inbox| inbox.tick(1, true));
        assert_eq!(node.raft().status().role, RoleKind::Follower);
    }
}

#[test]
fn a_member_far_behind_in_applying_accepts_no_more_entries() {
    let mut node = member(3);
    node.limit_backlog(2 * entry(1).size());
    // Entries that are not committed do not count: more may be needed to commit them.
    receive(&mut node, 2, 1, append((0, 0), vec![entry(1), entry(2)], 0));
    persisted(&mut node, 1);
    let third = receive(&mut node, 2, 1, append((2, 1), vec![entry(3)], 2));
    assert_eq!((indexes(&third.persist.unwrap().entries), indexes(&third.committed)), (vec![3], vec![1, 2]));
    assert!(receive(&mut node, 2, 1, append((3, 1), vec![entry(4)], 2)).persist.is_none());
    assert_eq!(sent(&receive(&mut node, 2, 1, heartbeat())).len(), 1);
    applied(&mut node, 2, &[]);
    let fourth = receive(&mut node, 2, 1, append((3, 1), vec![entry(4)], 2));
    assert_eq!(indexes(&fourth.persist.unwrap().entries), [4]);
}

#[test]
fn a_slow_member_withholds_acknowledgements_before_it_drops_entries() {
    let mut node = member(3);
    node.limit_backlog(4 * entry(1).size());
    receive(&mut node, 2, 1, append((0, 0), vec![entry(1), entry(2)], 2));
    assert_eq!(sent(&persisted(&mut node, 1)).len(), 1);
    assert!(receive(&mut node, 2, 1, append((2, 1), vec![entry(3)], 3)).persist.is_some());
    assert_eq!(sent(&persisted(&mut node, 2)).len(), 0);
    assert_eq!(sent(&applied(&mut node, 2, &[])), [&Body::AppendResponse { index: Index(3), reject: None }]);
}
