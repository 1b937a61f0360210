//! Peers that are down, slow, moved, disconnected, of another cluster, or removed.

use std::io::{Read as _, Write as _};
use std::time::{Duration, Instant};

use crate::common::raw::{BreakableConnection, FakePeer, connect, head, listen_to};
use crate::common::{Member, Port, TIMEOUT, append, database, heartbeat, pair, snapshot, wait_until};
use peer::Database;
use peer::client::{self, ClientError};
use raft::Body;

#[test]
fn the_end_of_a_peers_process_is_reported() {
    let (one, two) = pair();
    wait_until("one hears two", || one.peers.active_since(2).is_some());
    one.wait_for_streams(&two);
    two.wait_for_streams(&one);
    assert!(one.record.seen().gone.is_empty());
    two.peers.stop();
    // No timeout ends within this test, so the closed connections are the cause.
    assert_eq!(one.record.once("that two is gone", |seen| !seen.gone.is_empty()).gone[0], 2);
    // The event is repeated, for a member that has missed it.
    one.record.wait("that it still is", |seen| seen.gone.len() >= 5);
    assert_eq!(one.peers.active_since(2), None);
    assert_eq!(one.peers.status()[0].disconnects, 1);
}

#[test]
fn a_peer_that_never_responded_is_not_reported_as_gone() {
    let one = Member::start(1);
    let nobody = Port::reserve().unwrap();
    one.peers.add(2, &[nobody.url()]);
    one.peers.send(vec![heartbeat(1, 2, 1)]);
    one.record.wait("that it cannot be reached", |seen| !seen.unreachable.is_empty());
    // After several attempts to connect.
    for _ in 0..20 {
        let before = one.record.seen().unreachable.len();
        one.peers.send(vec![heartbeat(1, 2, 1)]);
        one.record.wait("another loss", |seen| seen.unreachable.len() > before);
    }
    assert!(one.record.seen().gone.is_empty());
}

#[test]
fn a_silent_peer_is_not_reported_as_gone() {
    let quick = |settings: &mut peer::Settings| settings.read_timeout = Duration::from_millis(300);
    let one = Member::start_with(1, quick);
    let silent = FakePeer::streaming(Vec::new());
    one.peers.add(2, std::slice::from_ref(&silent.url));
    wait_until("streams", || one.peers.active_since(2).is_some());
    wait_until("given up", || one.peers.status()[0].disconnects >= 2);
    assert!(silent.taken() >= 4, "dialled again");
    // The streams are closed, but the peer still listens.
    silent.cut();
    let before = one.peers.status()[0].disconnects;
    wait_until("given up again", || one.peers.status()[0].disconnects >= before + 2);
    assert!(one.record.seen().gone.is_empty());
}

#[test]
fn idle_streams_stay_open() {
    let quick = |settings: &mut peer::Settings| settings.read_timeout = Duration::from_millis(300);
    let start = |id| Member::start_with(id, quick);
    let began = Instant::now();
    let one = start(1);
    let two = start(2);
    one.add_peer(&two);
    two.add_peer(&one);
    one.wait_for_streams(&two);
    two.wait_for_streams(&one);
    // Heartbeats of both streams, for several times the read timeout. A stalled writer is rightly given up,
    // and then the count begins again.
    let mut since = None;
    let mut before = 0;
    wait_until("heartbeats without a disconnect", || {
        let status = &one.peers.status()[0];
        if status.active_since != since {
            (since, before) = (status.active_since, status.received_bytes);
        }
        since.is_some() && status.received_bytes >= before + 20 * 11
    });
    // Probes use other connections.
    one.record.wait("a round trip", |seen| seen.round_trips.contains(&2));
    let status = &one.peers.status()[0];
    // Both members have the same clock, and the probe was sent during this test.
    assert!(status.round_trip.unwrap() <= began.elapsed(), "{status:?}");
    assert!(status.clock_difference.unwrap() <= began.elapsed(), "{status:?}");
}

#[test]
fn a_restarted_peer_is_connected_again() {
    let one = Member::start(1);
    let two = Member::start(2);
    one.add_peer(&two);
    two.add_peer(&one);
    two.wait_for_streams(&one);
    two.peers.stop();
    one.record.wait("that two is gone", |seen| !seen.gone.is_empty());
    let again = two.start_again();
    again.add_peer(&one);
    again.wait_for_streams(&one);
    one.wait_for_streams(&again);
    one.peers.send(vec![heartbeat(1, 2, 9)]);
    again.record.wait("a heartbeat", |seen| seen.messages.contains(&heartbeat(1, 2, 9)));
    wait_until("one hears two", || one.peers.active_since(2).is_some());
}

#[test]
fn a_peer_is_connected_at_its_new_address() {
    let one = Member::start(1);
    let two = Member::start(2);
    let nobody = Port::reserve().unwrap();
    one.peers.add(2, &[nobody.url()]);
    one.peers.send(vec![heartbeat(1, 2, 1)]);
    one.record.wait("that it cannot be reached", |seen| !seen.unreachable.is_empty());
    one.peers.update(2, &[nobody.url(), two.url.clone()]);
    two.add_peer(&one);
    one.wait_for_streams(&two);
    wait_until("one hears two", || one.peers.active_since(2).is_some());
}

#[test]
fn a_removed_member_learns_of_its_removal() {
    let (one, two) = pair();
    two.wait_for_streams(&one);
    one.record.seen().removed.push(2);
    one.peers.remove(2);
    two.record.wait("that it is removed", |seen| seen.removed_here > 0);
    // Without a stream, the answer to a message says so.
    let three = Member::start(3);
    one.record.seen().removed.push(3);
    three.peers.add_remote(1, std::slice::from_ref(&one.url));
    three.peers.send(vec![heartbeat(3, 1, 1)]);
    three.record.wait("that it is removed", |seen| seen.removed_here > 0);
    assert!(one.record.seen().messages.is_empty());
}

#[test]
fn peers_of_another_cluster_are_ignored() {
    let one = Member::start(1);
    let foreign = |settings: &mut peer::Settings| settings.cluster_id = 77;
    let two = Member::start_with(2, foreign);
    one.add_peer(&two);
    two.add_peer(&one);
    for _ in 0..10 {
        for (member, message) in [(&one, heartbeat(1, 2, 1)), (&two, heartbeat(2, 1, 1))] {
            let before = member.record.seen().unreachable.len();
            member.peers.send(vec![message]);
            member.record.wait("a loss", |seen| seen.unreachable.len() > before);
        }
    }
    for member in [&one, &two] {
        let seen = member.record.seen();
        assert!(seen.messages.is_empty() && seen.gone.is_empty() && seen.removed_here == 0);
        assert_eq!(member.peers.status()[0].active_since, None);
    }
}

#[test]
fn invalid_streams_are_closed() {
    let one = Member::start(1);
    let senseless = FakePeer::streaming(vec![0xff; 64]);
    one.peers.add(2, std::slice::from_ref(&senseless.url));
    wait_until("dialled again and again", || senseless.taken() >= 8);
    assert!(one.record.seen().messages.is_empty());
    assert_eq!(one.record.seen().failed, [""; 0]);
    // A valid frame with a message for another member, then one for this member.
    let message = |to: u8| [&[0, 0, 0, 0, 0, 0, 0, 8][..], &[8, 8, 16, to, 24, 3, 32, 5]].concat();
    let strange = FakePeer::streaming([message(9), message(1)].concat());
    one.peers.add(3, std::slice::from_ref(&strange.url));
    one.record.wait("the second", |seen| seen.messages.len() == 1);
    assert_eq!(one.peers.status()[1].received_failures, 1);
}

#[test]
fn streams_that_a_firewall_has_forgotten_are_replaced_before_their_timeout() {
    let one = Member::start_with(1, |settings| settings.election_timeout = Duration::from_secs(1));
    let two = Member::start(2);
    let firewall = BreakableConnection::to(&two);
    one.peers.add(2, std::slice::from_ref(&firewall.fake_peer.url));
    two.add_peer(&one);
    two.wait_for_streams(&one);
    one.record.wait("a probe", |seen| !seen.round_trips.is_empty());
    firewall.forget();
    wait_until("a message", || {
        two.peers.send(vec![heartbeat(2, 1, 1)]);
        !one.record.seen().messages.is_empty()
    });
    two.record.wait("the loss", |seen| seen.unreachable.contains(&1));
    assert_eq!(one.peers.status()[0].disconnects, 0);
}

#[test]
fn a_connection_that_breaks_anywhere_is_restored() {
    let one = Member::start(1);
    let two = Member::start(2);
    let connection = BreakableConnection::to(&two);
    one.peers.add(2, std::slice::from_ref(&connection.fake_peer.url));
    let back = BreakableConnection::to(&one);
    two.peers.add(1, std::slice::from_ref(&back.fake_peer.url));
    let mut prev = 0;
    for round in 0..60 {
        // Anywhere in the heads, in the frames, and between them.
        for connection in [&connection, &back] {
            connection.break_after(round * 37 % 900);
        }
        for _ in 0..5 {
            one.peers.send(vec![append(1, 2, 5, prev, 3, b"something to cut"), heartbeat(1, 2, prev)]);
            two.peers.send(vec![heartbeat(2, 1, prev)]);
            prev += 3;
        }
        if round % 10 == 9 {
            connection.break_after(u64::MAX);
            back.break_after(u64::MAX);
            two.wait_for_streams(&one);
            one.wait_for_streams(&two);
            let before = (one.record.seen().messages.len(), two.record.seen().messages.len());
            // The first message may be lost with the broken connection. Raft repeats messages, too.
            wait_until("messages again", || {
                one.peers.send(vec![append(1, 2, 5, prev, 3, b"something to cut")]);
                two.peers.send(vec![heartbeat(2, 1, prev)]);
                one.record.seen().messages.len() > before.0 && two.record.seen().messages.len() > before.1
            });
        }
        connection.fake_peer.cut();
        back.fake_peer.cut();
    }
    // All messages that arrived are as they were sent.
    for message in &two.record.seen().messages {
        match &message.body {
            Body::Append { prev_index, .. } => {
                assert_eq!(*message, append(1, 2, 5, prev_index.0, 3, b"something to cut"));
            }
            Body::Heartbeat { commit, .. } => assert_eq!(*message, heartbeat(1, 2, commit.0)),
            other => panic!("never said: {other:?}"),
        }
    }
    assert_eq!(two.record.seen().failed, [""; 0]);
    assert!(one.record.seen().gone.is_empty() && two.record.seen().gone.is_empty(), "both lived");
}

#[test]
fn a_slow_peer_does_not_delay_another() {
    let one = Member::start_with(1, |settings| settings.queue_bytes = 4 << 20);
    let fast = Member::start(2);
    let silent = FakePeer::streaming(Vec::new());
    one.add_peer(&fast);
    fast.add_peer(&one);
    one.peers.add(3, std::slice::from_ref(&silent.url));
    fast.wait_for_streams(&one);
    // Opens a stream, and reads nothing.
    let _slow = listen_to(&one, "msgapp", 3);
    wait_until("a listener", || one.peers.status()[1].listening == 1);
    let data = vec![1; 1 << 20];
    let mut at = 0;
    // Until the slow one's socket and queue are full, and some messages beyond that.
    while one.record.seen().unreachable.iter().filter(|id| **id == 3).count() < 3 {
        one.peers.send(vec![append(1, 3, 5, at, 1, &data), append(1, 2, 5, at, 1, b"small")]);
        at += 1;
        fast.record.wait("its own", |seen| seen.messages.len() as u64 >= at);
        assert!(at < 1_000);
    }
    assert_eq!(one.peers.status()[1].listening, 1, "the write to the slow one is still blocked");
}

#[test]
fn a_peer_that_reads_nothing_loses_its_stream_but_not_a_response() {
    const LONG: usize = 48 << 20;
    let mut one = Member::start_with(1, |settings| settings.write_timeout = Duration::from_millis(100));
    let silent = FakePeer::streaming(Vec::new());
    one.peers.add(2, std::slice::from_ref(&silent.url));
    // To the writer, a slow link looks the same.
    let mut replica = connect(&one);
    replica.write_all(head("GET", "/long", &[("Connection", "close".into())], 0).as_bytes()).unwrap();
    let (_, respond) = one.other.blocking_recv().unwrap();
    respond.send(http::Response::new(vec![1; LONG].into())).unwrap();
    replica.peek(&mut [0]).unwrap();
    let _slow = listen_to(&one, "msgapp", 2);
    wait_until("a listener", || one.peers.status()[0].listening == 1);
    // More than the buffers of a connection hold.
    let data = vec![1; 1 << 20];
    one.peers.send((0..48).map(|at| append(1, 2, 5, at, 1, &data)).collect());
    wait_until("the stream is closed", || one.peers.status()[0].listening == 0);
    let arrived = replica.read_to_end(&mut Vec::new()).unwrap();
    assert!(arrived > LONG, "the response ends after {arrived} bytes");
}

#[test]
fn a_database_that_cannot_be_sent_is_reported() {
    let one = Member::start(1);
    let two = Member::start(2);
    // The receiver is unknown, does not run, or refuses it.
    one.peers.send_snapshot(snapshot(1, 9, 4), database(b"database"));
    let nobody = Port::reserve().unwrap();
    one.peers.add(8, &[nobody.url()]);
    one.peers.send_snapshot(snapshot(1, 8, 4), database(b"database"));
    one.peers.add(7, std::slice::from_ref(&two.url));
    one.peers.send_snapshot(snapshot(1, 7, 4), database(b"database"));
    let mut sent = one.record.once("three verdicts", |seen| seen.sent.len() == 3).sent.clone();
    sent.sort_unstable();
    assert_eq!(sent, [(7, false), (8, false), (9, false)]);
    let status = one.peers.status();
    let failures: Vec<_> = status.iter().map(|status| status.snapshot_send_failures).collect();
    assert_eq!(failures, [1, 1]);
    assert_eq!(two.files(), [""; 0]);
}

/// The state may become unreadable while it is sent, or its thread may end.
#[test]
fn an_incomplete_database_is_refused() {
    let (one, two) = pair();
    let data = vec![7; 3_000_000];
    let short = Database { bytes: 3_000_001, ..database(&data) };
    let long = Database { bytes: 2_999_999, ..database(&data) };
    let (send, pieces) = tokio::sync::mpsc::channel(2);
    send.try_send(Ok(data.clone().into())).unwrap();
    send.try_send(Err(std::io::Error::other("the disk failed"))).unwrap();
    let failed = Database { bytes: 3_000_000, live_bytes: 0, is_pairs: false, pieces };
    for (at, database) in [short, long, failed].into_iter().enumerate() {
        one.peers.send_snapshot(snapshot(1, 2, 4), database);
        let sent = one.record.once("the verdict", |seen| seen.sent.len() > at).sent[at];
        assert_eq!(sent, (2, false));
    }
    wait_until("no file", || two.files().is_empty());
    assert!(two.record.seen().snapshots.is_empty());
    one.peers.send_snapshot(snapshot(1, 2, 4), database(&data));
    assert_eq!(one.record.once("the verdict", |seen| seen.sent.len() > 3).sent[3], (2, true));
}

#[test]
fn pairs_are_streamed_without_a_file_and_fail_if_incomplete() {
    let (one, two) = pair();
    wait_until("the announcement", || one.peers.accepts_pairs(2));
    let data = vec![7; 3_000_000];
    for (at, is_complete) in [false, true].into_iter().enumerate() {
        let (send, pieces) = tokio::sync::mpsc::channel(2);
        send.try_send(Ok(data.clone().into())).unwrap();
        let bytes = data.len() as u64 + u64::from(!is_complete);
        one.peers.send_snapshot(snapshot(1, 2, 4), Database { bytes, live_bytes: 0, is_pairs: true, pieces });
        let (mut body, receipt) =
            two.record.once("its start", |seen| !seen.arriving.is_empty()).arriving.remove(0);
        drop(send);
        let mut read = Vec::new();
        let end = std::io::Read::read_to_end(&mut body, &mut read);
        assert_eq!(end.ok(), is_complete.then_some(data.len()));
        assert!(data.starts_with(&read));
        assert_eq!(two.files(), [""; 0]);
        receipt.taken();
        assert_eq!(one.record.once("the verdict", |seen| seen.sent.len() > at).sent[at], (2, is_complete));
    }
}

#[test]
fn a_transfer_may_be_slow_but_its_receipt_may_not() {
    let (one, two) = pair();
    for (at, is_taken) in [true, false].into_iter().enumerate() {
        let (send, pieces) = tokio::sync::mpsc::channel(5);
        one.peers
            .send_snapshot(snapshot(1, 2, 4), Database { bytes: 5, live_bytes: 0, is_pairs: true, pieces });
        let (body, receipt) =
            two.record.once("its start", |seen| !seen.arriving.is_empty()).arriving.remove(0);
        for _ in 0..5 {
            one.advance(Duration::from_secs(60));
            send.try_send(Ok("x".into())).expect("the transfer continues");
        }
        drop(send);
        assert_eq!(std::io::read_to_string(body).unwrap(), "xxxxx");
        if is_taken {
            receipt.taken();
        } else {
            one.advance(Duration::from_secs(600));
        }
        assert_eq!(one.record.once("the verdict", |seen| seen.sent.len() > at).sent[at], (2, is_taken));
    }
}

/// The sender of a database gets the result when the receiver has checked it, and not before: the next append
/// depends on it.
#[test]
fn a_database_has_arrived_when_its_receiver_has_checked_it() {
    let (one, two) = pair();
    two.record.seen().keeps_receipts = true;
    for (at, expected) in [true, false, false].into_iter().enumerate() {
        one.peers.send_snapshot(snapshot(1, 2, 4), database(b"database"));
        let receipt = two.record.once("the database", |seen| !seen.receipts.is_empty()).receipts.remove(0);
        // Long enough for an early answer to arrive. Other messages are not delayed meanwhile.
        let before = two.record.seen().messages.len();
        one.peers.send(vec![heartbeat(1, 2, 1)]);
        two.record.wait("a heartbeat", |seen| seen.messages.len() > before);
        assert_eq!(one.record.seen().sent.len(), at);
        match at {
            0 => receipt.taken(),
            1 => receipt.refused("it is odd"),
            _ => drop(receipt),
        }
        let sent = one.record.once("the verdict", |seen| seen.sent.len() > at).sent[at];
        assert_eq!(sent, (2, expected));
    }
}

#[test]
fn incomplete_databases_are_removed_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["0000000000000007.3.snap.db.part", "0000000000000009.snap.db", "lost+found", "x.part"];
    for name in names {
        std::fs::write(dir.path().join(name), b"").unwrap();
    }
    let at = |settings: &mut peer::Settings| settings.snapshot_dir = dir.path().to_owned();
    let _one = Member::start_with(1, at);
    let left: Vec<_> = names.into_iter().filter(|name| dir.path().join(name).exists()).collect();
    assert_eq!(left, names[1..]);
}

#[test]
fn probes_have_a_timeout() {
    let mut two = Member::start(2);
    let mut other = std::mem::replace(&mut two.other, tokio::sync::mpsc::channel(1).1);
    let answering = std::thread::spawn(move || {
        let (request, answer) = other.blocking_recv().unwrap();
        let text = format!("{} {:?} {:?}", request.uri(), request.headers()["content-type"], request.body());
        answer.send(http::Response::new(text.into())).unwrap();
        // The next probe gets no answer.
        other.blocking_recv()
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let tls = tls::Client::default();
        let question = client::post("/leases?x=y", "application/protobuf", "body");
        let answer = client::send(&tls, &two.url, question, TIMEOUT).await.unwrap();
        assert_eq!(answer.body(), "/leases?x=y \"application/protobuf\" b\"body\"");
        let late = client::send(&tls, &two.url, client::get("/members"), Duration::from_millis(50)).await;
        assert!(matches!(late, Err(ClientError::TimedOut)), "{late:?}");
        let nobody = Port::reserve().unwrap();
        let refused = client::send(&tls, &nobody.url(), client::get("/version"), TIMEOUT).await;
        assert!(matches!(refused, Err(ClientError::Io(_))), "{refused:?}");
        for odd in ["", "version", "ftp://127.0.0.1", "unix://"] {
            let refused = client::send(&tls, odd, client::get("/version"), TIMEOUT).await;
            assert!(matches!(refused, Err(ClientError::Url(_))), "{odd}: {refused:?}");
        }
    });
    // The probe may have timed out before the member read it. Then the thread waits until the member stops.
    two.peers.stop();
    drop(answering.join());
}

#[test]
fn a_panic_of_the_member_is_reported() {
    let (one, two) = pair();
    two.wait_for_streams(&one);
    two.record.seen().fragile = true;
    one.peers.send(vec![heartbeat(1, 2, 1)]);
    let seen = two.record.once("the failure", |seen| !seen.failed.is_empty());
    assert_eq!(seen.failed, ["a broken raft"]);
}
