//! Members that share a secret, and those that do not know it.

use peer::Secret;
use peer::client::{self, ClientError, Credentials};

use crate::common::raw::{ask, headers, listen_to};
use crate::common::{Member, TIMEOUT, database, heartbeat, snapshot, wait_until};

const OURS: &str = "the-secret-of-our-members";
const THEIRS: &str = "the-secret-of-other-ones";

fn start(id: u64, secret: &str) -> (Member, Secret) {
    let secret = if secret.is_empty() { Secret::default() } else { Secret::parse(secret).unwrap() };
    let change = |settings: &mut peer::Settings| settings.secret = secret.clone();
    (Member::start_with(id, change), secret)
}

/// Two connected members, with these secrets.
fn pair(secrets: [&str; 2]) -> [(Member, Secret); 2] {
    let [one, two] = [start(1, secrets[0]), start(2, secrets[1])];
    one.0.add_peer(&two.0);
    two.0.add_peer(&one.0);
    [one, two]
}

#[test]
fn members_with_a_secret_refuse_unsigned_requests() {
    let [(one, secret), (two, other)] = pair([OURS, OURS]);
    wait_until("both know", || one.peers.shares_secret(2) && two.peers.shares_secret(1));
    secret.demand();
    other.demand();

    // Who knows the cluster's id alone speaks for nobody, and gets no messages.
    let message = heartbeat(2, 1, 7).encode();
    for (method, path, body) in [
        ("POST", "/raft", &message[..]),
        ("POST", "/raft/snapshot", &message[..]),
        ("GET", "/raft/stream/message/2", b""),
        ("POST", "/members/join", b"{}"),
        ("POST", "/leases", b""),
    ] {
        let answer = ask(&one, method, path, &headers(2, 1), body);
        assert_eq!(answer.status, 401, "{path}");
        assert!(answer.text().contains("signed with its cluster secret"), "{}", answer.text());
    }
    assert_eq!(ask(&one, "GET", "/raft/probing", &[], b"").status, 200);
    assert!(one.record.seen().messages.is_empty());

    // Posts, streams and databases of members arrive.
    let [(three, third), (four, fourth)] = [start(3, OURS), start(4, OURS)];
    third.demand();
    fourth.demand();
    three.peers.add_remote(4, std::slice::from_ref(&four.url));
    three.peers.send(vec![heartbeat(3, 4, 1), heartbeat(3, 4, 2)]);
    four.record.wait("messages without streams", |seen| seen.messages.len() == 2);
    two.wait_for_streams(&one);
    one.peers.send(vec![heartbeat(1, 2, 1)]);
    two.record.wait("a message by stream", |seen| !seen.messages.is_empty());
    let data = vec![7; 3_000_000];
    one.peers.send_snapshot(snapshot(1, 2, 9), database(&data));
    let seen = two.record.once("the database", |seen| !seen.snapshots.is_empty());
    assert!(std::fs::read(&seen.snapshots[0].1).unwrap() == data);
}

#[test]
fn unsigned_requests_are_accepted_while_a_secret_is_rolled_out() {
    let [(one, secret), (two, _)] = pair([OURS, ""]);
    one.wait_for_streams(&two);
    two.wait_for_streams(&one);
    assert!(!one.peers.shares_secret(2) && !two.peers.shares_secret(1));
    // Once it is demanded, the other one is cut off.
    drop(listen_to(&one, "message", 2));
    secret.demand();
    assert_eq!(ask(&one, "GET", "/raft/stream/message/2", &headers(2, 1), b"").status, 401);
}

#[test]
fn members_with_different_secrets_do_not_trust_each_other() {
    let [(one, secret), (two, _)] = pair([OURS, THEIRS]);
    one.wait_for_streams(&two);
    assert!(!one.peers.shares_secret(2), "another secret");
    secret.demand();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let tls = tls::Client::default();
        let ours = Credentials { tls: &tls, secret: Some(&secret), id: None };
        // The question is not even asked: the answer of a stranger would count for nothing.
        let question = client::post("/leases", "text/plain", "x");
        let answer = client::send(ours, &two.url, question, TIMEOUT).await;
        let Err(ClientError::Io(error)) = answer else { panic!("{answer:?}") };
        assert!(error.to_string().contains("has a different cluster secret, or none"), "{error}");
        assert!(client::send(&tls, &two.url, client::get("/raft/probing"), TIMEOUT).await.is_ok());
    });
}

#[test]
fn small_requests_are_signed_on_one_connection() {
    let (mut one, secret) = start(1, OURS);
    secret.demand();
    let mut other = std::mem::replace(&mut one.other, tokio::sync::mpsc::channel(1).1);
    std::thread::spawn(move || {
        while let Some((request, answer)) = other.blocking_recv() {
            let text = format!("{} {:?}", peer::caller(&request).is_peer(), request.body());
            answer.send(http::Response::new(text.into())).unwrap();
        }
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let tls = tls::Client::default();
        let ours = Credentials { tls: &tls, secret: Some(&secret), id: None };
        let question = client::post("/leases?a=b", "text/plain", "x");
        for _ in 0..3 {
            let answer = client::send(ours, &one.url, question.clone(), TIMEOUT).await.unwrap();
            assert_eq!((answer.status().as_u16(), &answer.body()[..]), (200, &b"true b\"x\""[..]));
        }
        for (id, is_sent) in [(1, true), (2, false)] {
            let mut addressed = question.clone();
            addressed.extensions_mut().insert(client::To(id));
            assert_eq!(client::send(ours, &one.url, addressed, TIMEOUT).await.is_ok(), is_sent, "to {id}");
        }
        assert!(client::requires_signatures(ours, &one.url, TIMEOUT).await.unwrap());
        let unsigned = client::send(&tls, &one.url, question, TIMEOUT).await.unwrap();
        assert_eq!(unsigned.status(), 401);
        let open = client::send(&tls, &one.url, client::get("/members"), TIMEOUT).await.unwrap();
        assert_eq!(open.body(), "false b\"\"");
    });
}
