//! Answers of the peer port to strangers, removed members and invalid requests.

use std::io::{Read as _, Write as _};
use std::net::Shutdown;

use crate::common::raw::{RawResponse, ask, connect, head, headers, listen_to};
use crate::common::{Member, pair, wait_until};
use bytes::Bytes;
use http::{HeaderValue, Response};

/// The headers of a member, one of them changed.
fn with(name: &str, value: &str) -> Vec<(&'static str, String)> {
    let mut headers = headers(2, 1);
    headers.iter_mut().find(|(known, _)| *known == name).unwrap().1 = value.to_owned();
    headers
}

fn get(member: &Member, path: &str, headers: &[(&str, String)]) -> RawResponse {
    ask(member, "GET", path, headers, b"")
}

/// A member whose only peer, 2, does not run.
fn one() -> Member {
    let one = Member::start(1);
    one.peers.add(2, &["http://127.0.0.1:1".to_owned()]);
    one
}

#[test]
fn invalid_stream_requests_are_refused() {
    let one = one();
    one.record.seen().removed.push(3);
    let stream = "/raft/stream/message/2";
    let cases = [
        (stream, with("X-Etcd-Cluster-ID", "1"), 412, "cluster ID mismatch\n"),
        (stream, with("X-Etcd-Cluster-ID", ""), 412, "cluster ID mismatch\n"),
        (stream, with("X-Server-Version", "2.3.0"), 412, "incompatible version\n"),
        (stream, with("X-Min-Cluster-Version", "4.0.0"), 412, "incompatible version\n"),
        (stream, with("X-Server-Version", "nonsense"), 412, "incompatible version\n"),
        (stream, with("X-Raft-To", "9"), 412, "to field mismatch\n"),
        ("/raft/stream/message/3", headers(3, 1), 410, "removed member\n"),
        ("/raft/stream/message/x", headers(2, 1), 404, "invalid from\n"),
        ("/raft/stream/msgappv3/2", headers(2, 1), 404, "invalid path\n"),
        ("/raft/stream/2", headers(2, 1), 404, "invalid path\n"),
        ("/raft/stream/message/4", headers(4, 1), 404, "error sender not found\n"),
        ("/raft/elsewhere", headers(2, 1), 404, "404 page not found\n"),
    ];
    for (path, headers, status, text) in cases {
        let answer = get(&one, path, &headers);
        assert_eq!((answer.status, answer.text()), (status, text), "{path} {headers:?}");
        if path.starts_with("/raft/stream/") {
            assert!(answer.head.contains("x-etcd-cluster-id: c1a5\r\n"), "{}", answer.head);
            assert!(answer.head.contains("x-server-version: 3.7.5\r\n"), "{}", answer.head);
        }
    }
    let answer = ask(&one, "POST", stream, &headers(2, 1), b"");
    assert_eq!(answer.status, 405);
    assert!(answer.head.contains("allow: get\r\n"), "{}", answer.head);
    // An unknown member that has sent a request can be sent messages; a removed one cannot.
    let ids: Vec<_> = one.peers.status().iter().map(|status| (status.id, status.is_member)).collect();
    assert_eq!(ids, [(2, true), (4, false)]);
}

#[test]
fn a_second_stream_replaces_the_first() {
    let one = one();
    let mut first = listen_to(&one, "message", 2);
    wait_until("a listener", || one.peers.status()[0].listening == 1);
    let second = listen_to(&one, "message", 2);
    let mut rest = Vec::new();
    first.read_to_end(&mut rest).unwrap();
    assert_eq!(rest, b"0\r\n\r\n", "ended in order");
    assert_eq!(one.peers.status()[0].listening, 1);
    drop(second);
    wait_until("no listener", || one.peers.status()[0].listening == 0);
}

#[test]
fn a_removed_peer_loses_its_streams() {
    let one = one();
    let mut stream = listen_to(&one, "msgapp", 2);
    one.peers.remove(2);
    let mut rest = Vec::new();
    stream.read_to_end(&mut rest).unwrap();
    assert_eq!(rest, b"0\r\n\r\n");
    assert_eq!(one.peers.status(), []);
}

/// `raftpb.Message`: a heartbeat in term 5.
fn heartbeat(to: u8, from: u8) -> Vec<u8> {
    vec![8, 8, 16, to, 24, from, 32, 5]
}

#[test]
fn a_posted_message_is_accepted_or_refused_with_a_reason() {
    let one = one();
    one.record.seen().removed.push(3);
    let post = |headers: &[(&str, String)], body: &[u8]| {
        let answer = ask(&one, "POST", "/raft", headers, body);
        assert!(answer.head.contains("x-etcd-cluster-id: c1a5\r\n"), "{}", answer.head);
        (answer.status, answer.text().to_owned())
    };
    let (status, text) = post(&headers(2, 1), b"\xffgarbage");
    assert!(status == 400 && text.starts_with("error unmarshalling raft message"), "{status} {text}");
    assert_eq!(post(&headers(2, 1), &[8, 99, 16, 1, 24, 2, 32, 5]).0, 400, "of no type");
    assert_eq!(post(&headers(2, 1), &[8, 0, 16, 1, 24, 2, 32, 5]).0, 400, "of a local type");
    let (status, text) = post(&headers(2, 1), &heartbeat(9, 2));
    assert_eq!((status, text.as_str()), (403, "cannot process message to mismatch member\n"));
    let (status, text) = post(&headers(3, 1), &heartbeat(1, 3));
    assert_eq!((status, text.as_str()), (403, "cannot process message from removed member\n"));
    let (status, text) = post(&with("X-Etcd-Cluster-ID", "7"), &heartbeat(1, 2));
    assert_eq!((status, text.as_str()), (412, "cluster ID mismatch\n"));
    assert!(one.record.seen().messages.is_empty());
    assert_eq!(post(&headers(2, 1), &heartbeat(1, 2)), (204, String::new()));
    assert_eq!(one.record.seen().messages.len(), 1, "received before it is answered");
    assert_eq!(ask(&one, "GET", "/raft", &headers(2, 1), b"").status, 405);
    assert_eq!(one.peers.status()[0].received_failures, 3);
}

/// A member whose streams are open sends by them, so this is somebody else.
#[test]
fn posts_are_refused_from_members_with_open_streams() {
    let (one, two) = pair();
    two.wait_for_streams(&one);
    let post = |body: &[u8]| ask(&two, "POST", "/raft", &headers(1, 2), body).status;
    // The reader of a stream notices it a moment after the writer.
    wait_until("both streams are known", || post(&heartbeat(2, 1)) == 400);
    let proposal = [8, 2, 16, 2, 24, 1, 32, 0, 0x3a, 4, 0x22, 2, b'x', b'y'];
    assert_eq!(post(&proposal), 400, "a proposal");
    assert_eq!(post(&heartbeat(2, 2)), 400, "in the receiver's own name");
    assert_eq!(post(&[8, 9, 16, 2, 24, 1, 32, 5]), 204, "a response");
    one.peers.stop();
    wait_until("no stream is left", || post(&heartbeat(2, 1)) == 204);
}

#[test]
fn an_unknown_sender_can_be_sent_messages() {
    let one = Member::start(1);
    let two = Member::start(2);
    for urls in ["no URL", "http://", "ftp://a:1,,", "unix://", "http://[::1", &two.url] {
        let answer = ask(&one, "POST", "/raft", &with("X-PeerURLs", urls), &heartbeat(1, 2));
        assert_eq!(answer.status, 204, "{urls}");
    }
    one.peers.send(vec![crate::common::heartbeat(1, 2, 1)]);
    let seen = two.record.once("an answer", |seen| !seen.messages.is_empty());
    assert_eq!(seen.messages, [crate::common::heartbeat(1, 2, 1)]);
}

/// The body of a snapshot request: message with this index, then this database.
fn snapshot(index: u8, data: &[u8]) -> Vec<u8> {
    let meta = [0x0a, 2, 8, 1, 0x10, index, 0x18, 1];
    let snapshot = [&[0x12, meta.len() as u8], &meta[..]].concat();
    let message = [&[8, 7, 16, 1, 24, 2, 32, 5, 0x4a, snapshot.len() as u8], &snapshot[..]].concat();
    [&(message.len() as u64).to_be_bytes()[..], &message, data].concat()
}

/// An incomplete database leaves no file.
#[test]
fn a_truncated_database_leaves_no_file() {
    let one = one();
    let data: Vec<u8> = (0..200_000u32).map(|n| n as u8).collect();
    let body = snapshot(7, &data);
    let step = body.len() / 50;
    for end in [0, 4, 8, 20, 33].into_iter().chain((40..body.len()).step_by(step)) {
        let mut stream = connect(&one);
        let head = head("POST", "/raft/snapshot", &headers(2, 1), body.len());
        stream.write_all(head.as_bytes()).unwrap();
        stream.write_all(&body[..end]).unwrap();
        stream.shutdown(Shutdown::Both).unwrap();
    }
    wait_until("no more transfers", || {
        let status = &one.peers.status()[0];
        status.snapshots_receiving == 0 && status.snapshot_receive_failures >= 40
    });
    wait_until("no file", || one.files().is_empty());
    assert!(one.record.seen().snapshots.is_empty());
    assert_eq!(ask(&one, "POST", "/raft/snapshot", &headers(2, 1), &body).status, 204);
    let seen = one.record.seen();
    assert!(std::fs::read(&seen.snapshots[0].1).unwrap() == data);
    assert_eq!(one.files(), ["0000000000000007.snap.db"]);
}

/// The database would replace the receiver's state.
#[test]
fn a_database_is_refused_if_its_named_sender_does_not_confirm_it() {
    let (one, two) = pair();
    wait_until("it knows the other", || two.peers.status().len() == 1);
    // `snapshot` names member 2 as the sender, and member 1 as the receiver.
    let answer = ask(&one, "POST", "/raft/snapshot", &headers(2, 1), &snapshot(7, b"forged"));
    assert_eq!(
        (answer.status, answer.text()),
        (400, "refused a snapshot, because the member named as its sender denies sending it\n")
    );
    assert_eq!(one.files(), [""; 0]);
    assert!(one.record.seen().snapshots.is_empty());
    two.peers.stop();
    // Member 2 does not run, so it cannot confirm that.
    assert_eq!(ask(&one, "POST", "/raft/snapshot", &headers(2, 1), &snapshot(7, b"data")).status, 204);
}

/// All members have the same state at an index, and the first file may be about to be installed.
#[test]
fn a_second_database_does_not_replace_the_first() {
    let one = one();
    for data in [&b"first"[..], b"second"] {
        assert_eq!(ask(&one, "POST", "/raft/snapshot", &headers(2, 1), &snapshot(7, data)).status, 204);
    }
    let seen = one.record.seen();
    assert_eq!(seen.snapshots.len(), 2);
    assert_eq!(std::fs::read(&seen.snapshots[1].1).unwrap(), b"first");
    assert_eq!(one.files(), ["0000000000000007.snap.db"]);
}

#[test]
fn a_snapshot_request_is_checked_before_it_is_accepted() {
    let one = one();
    one.record.seen().removed.push(3);
    let post =
        |headers: &[(&str, String)], body: &[u8]| ask(&one, "POST", "/raft/snapshot", headers, body).status;
    let heartbeat = [&8u64.to_be_bytes()[..], &heartbeat(1, 2)].concat();
    assert_eq!(post(&headers(2, 1), &heartbeat), 400, "no snapshot");
    assert_eq!(post(&headers(2, 1), &u64::MAX.to_be_bytes()), 400, "no length");
    assert_eq!(post(&headers(2, 1), &snapshot(0, b"")), 400, "of nothing");
    assert_eq!(post(&with("X-Etcd-Cluster-ID", "7"), &snapshot(7, b"database")), 412);
    assert_eq!(ask(&one, "GET", "/raft/snapshot", &headers(2, 1), b"").status, 405);
    assert_eq!(one.files(), [""; 0]);
    assert_eq!(post(&headers(2, 1), &snapshot(7, b"database")), 204);
    assert_eq!(one.record.seen().snapshots.len(), 1);
}

/// The checksum follows the database, which is made while it is sent.
#[test]
fn the_checksum_covers_the_whole_database() {
    let one = one();
    let body = snapshot(7, b"database");
    let mut known = headers(2, 1);
    known.push(("Connection", "close".into()));
    let head = head("POST", "/raft/snapshot", &known, 0);
    let head = head.replace("Content-Length: 0", "Transfer-Encoding: chunked");
    let post = |checksum: &str| {
        let mut stream = connect(&one);
        write!(stream, "{head}{:x}\r\n", body.len()).unwrap();
        stream.write_all(&body).unwrap();
        write!(stream, "\r\n0\r\nX-Cairn-Database-Crc32c: {checksum}\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer.split(' ').nth(1).unwrap().to_owned()
    };
    let sum = crc32c::crc32c(b"database");
    assert_eq!(post(&format!("{:x}", sum ^ 1)), "500");
    assert_eq!(post("nonsense"), "500");
    assert_eq!(one.files(), [""; 0]);
    assert_eq!(post(&format!("{sum:x}")), "204");
    assert_eq!(one.files(), ["0000000000000007.snap.db"]);
}

#[test]
fn probes_get_a_response() {
    let one = Member::start(1);
    let answer = get(&one, "/raft/probing", &[]);
    assert_eq!(answer.status, 200);
    let health: serde_json::Value = serde_json::from_slice(&answer.body).unwrap();
    assert_eq!(health["OK"], true);
    let now = health["Now"].as_str().unwrap();
    assert!(now.starts_with("20") && now.ends_with('Z') && now.contains('T'), "{now}");
}

#[test]
fn other_paths_are_handed_to_the_server() {
    let mut one = Member::start(1);
    let mut other = std::mem::replace(&mut one.other, tokio::sync::mpsc::channel(1).1);
    let answering = std::thread::spawn(move || {
        let (request, answer) = other.blocking_recv().unwrap();
        assert_eq!((request.uri().path(), &request.body()[..]), ("/members", &b"who?"[..]));
        let mut response = Response::new(Bytes::from_static(b"[]\n"));
        response.headers_mut().insert("x-what", HeaderValue::from_static("that"));
        answer.send(response).unwrap();
        drop(other.blocking_recv());
    });
    let answer = ask(&one, "POST", "/members", &[], b"who?");
    assert_eq!((answer.status, answer.text()), (200, "[]\n"));
    assert!(answer.head.contains("x-what: that\r\n"), "{}", answer.head);
    // A request that the server drops may have had an effect.
    let dropped = get(&one, "/version", &[]);
    assert_eq!((dropped.status, dropped.text().trim_end()), (503, "server stopped"));
    answering.join().unwrap();
    // The thread that would answer has ended.
    let refused = get(&one, "/version", &[]);
    assert_eq!((refused.status, refused.text().trim_end()), (503, peer::STOPPING));
}

#[test]
fn invalid_bytes_on_the_port_disturb_no_peer() {
    let one = one();
    let garbage = [
        &b"\x00\x01\x02\x03"[..],
        b"GET / HTTP/1.1\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET /raft/stream/message/2 HTTP/1.1\r\nContent-Length: -1\r\n\r\n",
        b"POST /raft HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nxyz",
        &[0xff; 100_000],
    ];
    let open: Vec<_> = garbage
        .into_iter()
        .map(|bytes| {
            let mut stream = connect(&one);
            // The connection may be closed before everything is written.
            let _ = stream.write_all(bytes);
            stream
        })
        .collect();
    assert_eq!(ask(&one, "POST", "/raft", &headers(2, 1), &heartbeat(1, 2)).status, 204);
    drop(open);
    assert_eq!(one.record.seen().failed, [""; 0]);
}
