//! The messages of two members over real sockets.

use std::sync::Arc;

use crate::common::{Member, append, database, heartbeat, message, pair, snapshot, wait_until};
use raft::{Body, Index, Rejection, Term, VoteReply, VoteRequest};

/// One of every kind that is sent without a database.
fn one_of_each(from: u64, to: u64) -> Vec<raft::Message> {
    let context: Arc<[u8]> = b"ctx".as_slice().into();
    let request = VoteRequest { last_index: Index(9), last_term: Term(3), transfer: true };
    let answer = VoteReply { reject: true, commit: Index(7), commit_term: Term(2) };
    let reject = Some(Rejection { hint: Index(5), hint_term: Term(2) });
    let bodies = [
        Body::AppendResponse { index: Index(8), reject: None },
        Body::AppendResponse { index: Index(8), reject },
        Body::Vote(request),
        Body::VoteResponse(answer),
        Body::PreVote(VoteRequest { transfer: false, ..request }),
        Body::PreVoteResponse(VoteReply::default()),
        Body::Heartbeat { commit: Index(4), context: Arc::clone(&context) },
        Body::HeartbeatResponse { context: Arc::clone(&context) },
        Body::TransferLeader,
        Body::TimeoutNow,
        Body::ReadIndexResponse { index: Index(12), context: Arc::clone(&context) },
    ];
    let mut all: Vec<_> = bodies.into_iter().map(|body| message(from, to, 4, body)).collect();
    all.push(message(from, to, 0, Body::ReadIndex { context }));
    all.push(message(from, to, 0, Body::Propose { entries: vec![crate::common::entry(0, 0, b"data")] }));
    all
}

#[test]
fn every_kind_of_message_arrives_unchanged() {
    let (one, two) = pair();
    two.wait_for_streams(&one);
    let before = two.record.seen().messages.len();
    let all = one_of_each(1, 2);
    one.peers.send(all.clone());
    let seen = two.record.once("all messages", |seen| seen.messages.len() >= before + all.len());
    assert_eq!(seen.messages[before..], all, "in order, on one stream");
}

#[test]
fn appends_arrive_in_order_and_unchanged() {
    let (one, two) = pair();
    two.wait_for_streams(&one);
    let mut appends = Vec::new();
    let mut at = 0;
    for (count, size) in [(1, 10), (3, 0), (500, 300), (1, 3_000_000), (2, 5)] {
        appends.push(append(1, 2, 5, at, count, &vec![7; size]));
        at += count;
    }
    // A jump back, as after a rejection, and a new term.
    appends.push(append(1, 2, 5, 2, 4, b"again"));
    appends.push(append(1, 2, 6, at, 2, b"term six"));
    for append in &appends {
        one.peers.send(vec![append.clone()]);
    }
    let is_append = |message: &&raft::Message| matches!(message.body, Body::Append { .. });
    let wanted = appends.len();
    let seen =
        two.record.once("all appends", |seen| seen.messages.iter().filter(is_append).count() >= wanted);
    let came: Vec<_> = seen.messages.iter().filter(is_append).cloned().collect();
    assert!(came == appends);
}

#[test]
fn a_commit_index_without_entries_arrives() {
    let (one, two) = pair();
    two.wait_for_streams(&one);
    // Without entries, after two that came close together: it may wait for the next, but not for ever.
    let appends = [append(1, 2, 5, 0, 1, b""), append(1, 2, 5, 1, 1, b""), append(1, 2, 5, 2, 0, b"")];
    one.peers.send(appends.to_vec());
    let last = appends.last().unwrap();
    two.record.wait("the commit index", |seen| seen.messages.contains(last));
}

#[test]
fn a_batch_is_received_as_one() {
    let (one, two) = pair();
    two.wait_for_streams(&one);
    let (before, batches) = {
        let seen = two.record.seen();
        (seen.messages.len(), seen.batches)
    };
    one.peers.send((0..1000).map(|commit| heartbeat(1, 2, commit)).collect());
    let seen = two.record.once("a thousand", |seen| seen.messages.len() >= before + 1000);
    assert!(seen.batches - batches < 50, "{} calls", seen.batches - batches);
}

#[test]
fn a_database_arrives_with_its_message() {
    let (one, two) = pair();
    let data: Vec<u8> = (0..3_000_000u32).flat_map(|n| n.to_le_bytes()).collect();
    one.peers.send_snapshot(snapshot(1, 2, 0x2f), database(&data));
    let sent = one.record.once("the verdict", |seen| !seen.sent.is_empty()).sent.clone();
    assert_eq!(sent, [(2, true)]);
    let seen = two.record.once("the database", |seen| !seen.snapshots.is_empty());
    let (message, path) = &seen.snapshots[0];
    assert_eq!(*message, snapshot(1, 2, 0x2f));
    assert_eq!(*path, two.snapshot_dir().join("000000000000002f.snap.db"));
    assert!(std::fs::read(path).unwrap() == data);
    drop(seen);
    assert_eq!(two.files(), ["000000000000002f.snap.db"]);
}

#[test]
fn peers_connect_in_any_order_of_starts() {
    let one = Member::start(1);
    let two = Member::start(2);
    one.add_peer(&two);
    assert_eq!(one.peers.active_since(2), None);
    // Member 2 does not know 1 as a member yet, but has its URLs.
    two.add_peer(&one);
    two.wait_for_streams(&one);
    one.wait_for_streams(&two);
    wait_until("that a stream is read", || one.peers.active_since(2).is_some());
    one.peers.send(vec![heartbeat(1, 2, 1)]);
    two.peers.send(vec![heartbeat(2, 1, 1)]);
    one.record.wait("a heartbeat", |seen| !seen.messages.is_empty());
    two.record.wait("a heartbeat", |seen| !seen.messages.is_empty());
    let status = one.peers.status();
    assert_eq!(status.len(), 1);
    assert!(status[0].sent_bytes > 0 && status[0].received_bytes > 0, "{status:?}");
}

#[test]
fn streams_and_messages_of_a_cloned_member_are_refused() {
    let (one, two) = pair();
    two.wait_for_streams(&one);
    one.wait_for_streams(&two);
    wait_until("member 1 reads from the original", || one.peers.active_since(2).is_some());
    let copy = Member::start(2);
    copy.add_peer(&one);
    copy.peers.send(vec![message(2, 1, 1, Body::AppendResponse { index: Index(9), reject: None })]);
    copy.record.wait("its message is refused", |seen| seen.unreachable.contains(&1));
    wait_until("its streams are refused", || copy.peers.is_copy());
    assert_eq!((copy.peers.active_since(1), one.record.seen().messages.len()), (None, 0));
    one.peers.send(vec![heartbeat(1, 2, 0)]);
    two.record.wait("the original gets the message", |seen| !seen.messages.is_empty());
    assert_eq!(two.peers.status()[0].disconnects, 0);

    // It stays silent without the original.
    two.peers.stop();
    wait_until("member 1 has lost the original", || one.peers.active_since(2).is_none());
    let lost = copy.record.seen().unreachable.len();
    copy.peers.send(vec![message(2, 1, 1, Body::AppendResponse { index: Index(9), reject: None })]);
    copy.record.wait("its message is dropped", |seen| seen.unreachable.len() > lost);
    assert_eq!(one.record.seen().messages.len(), 0);

    // The member has moved there.
    one.peers.update(2, std::slice::from_ref(&copy.url));
    wait_until("it is accepted", || !copy.peers.is_copy() && copy.peers.active_since(1).is_some());
}
