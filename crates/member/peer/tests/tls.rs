//! Peers with valid certificates, and with invalid ones.

use std::net::TcpListener;
use std::path::Path;

use crate::common::{Member, TIMEOUT, append, heartbeat, wait_until};
use peer::client::{self, ClientError};
use tests::authority::{Authority, Subject};
use tls::{Acceptor, Client, Listener, Server};

/// The settings of a member at 127.0.0.1, with a certificate of `issuer`. It trusts `trusted`.
fn settings(dir: &Path, issuer: &Authority, trusted: &Authority) -> tls::Settings {
    let pair = issuer.issue(Subject { names: &["127.0.0.1"], common_name: "member", serial: 0 });
    let (cert, key) = pair.write(dir, "member");
    tls::Settings {
        cert_file: Some(cert),
        key_file: Some(key),
        trusted_ca_file: Some(trusted.write(&dir.join("ca.crt"))),
        client_cert_auth: true,
        check_addresses: true,
        ..tls::Settings::default()
    }
}

/// A member, and what it shows to others.
fn start(id: u64, dir: &Path, settings: &tls::Settings) -> (Member, Client) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let acceptor = Acceptor::tls(Server::new(settings.clone(), &["http/1.1"]).unwrap());
    let client = Client::new(settings.clone()).unwrap();
    let listener = Listener::tcp(listener, acceptor);
    (start_behind(id, dir, url, listener, &client), client)
}

fn start_behind(id: u64, dir: &Path, url: String, listener: Listener, client: &Client) -> Member {
    let member = Member::start_behind(id, url, listener, |settings| settings.tls = client.clone());
    // The snapshots' directory is the member's own; certificates stay where they are.
    assert_ne!(member.dir.path(), dir);
    member
}

fn know_each_other(one: &Member, two: &Member) {
    one.add_peer(two);
    two.add_peer(one);
}

#[test]
fn only_members_with_trusted_certificates_connect() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let (ours, theirs) = (Authority::new("ours"), Authority::new("ours"));
    let (one, client) = start(1, dirs[0].path(), &settings(dirs[0].path(), &ours, &ours));
    let (two, _) = start(2, dirs[1].path(), &settings(dirs[1].path(), &ours, &ours));
    know_each_other(&one, &two);
    one.wait_for_streams(&two);
    two.wait_for_streams(&one);
    one.peers.send(vec![append(1, 2, 1, 0, 3, &[7; 100_000]), heartbeat(1, 2, 5)]);
    two.record.wait("both messages", |seen| seen.messages.len() == 2);

    // A member with a wrong certificate is refused as a client, and as a server.
    let stranger = settings(dirs[2].path(), &theirs, &ours);
    let (three, foreign) = start(3, dirs[2].path(), &stranger);
    know_each_other(&one, &three);
    one.peers.send(vec![heartbeat(1, 3, 1)]);
    one.record.wait("that it cannot be reached", |seen| seen.unreachable.contains(&3));
    three.peers.send(vec![heartbeat(3, 1, 1)]);
    three.record.wait("that nobody can be reached", |seen| seen.unreachable.contains(&1));
    assert_eq!((one.peers.active_since(3), three.peers.active_since(1)), (None, None));
    assert!(one.peers.active_since(2).is_some(), "the others are not harmed");

    // Small requests use the same certificates.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let probing = client::send(&client, &two.url, client::get("/raft/probing"), TIMEOUT).await.unwrap();
        assert_eq!(probing.status(), 200);
        for tls in [foreign, Client::default()] {
            let refused = client::send(&tls, &two.url, client::get("/raft/probing"), TIMEOUT).await;
            assert!(matches!(refused, Err(ClientError::Io(_))), "{refused:?}");
        }
        let plain = two.url.replace("https", "http");
        let refused = client::send(&client, &plain, client::get("/raft/probing"), TIMEOUT).await;
        assert!(refused.is_err(), "{refused:?}");
    });
}

#[test]
fn peers_connect_over_unix_sockets() {
    let dir = tempfile::tempdir().unwrap();
    let ours = Authority::new("ours");
    let settings = settings(dir.path(), &ours, &ours);
    let unproved = tls::Settings { cert_file: None, key_file: None, ..tls::Settings::default() };
    let at = |name: &str| dir.path().join(name).display().to_string();
    let plain = Listener::unix(Path::new(&at("one")), Acceptor::plain()).unwrap();
    // Its certificate has no path of the file system.
    let pair = ours.issue(Subject { names: &["localhost"], ..Subject::default() });
    let (cert, key) = pair.write(dir.path(), "local");
    let settings = tls::Settings { cert_file: Some(cert), key_file: Some(key), ..settings };
    let acceptor = Acceptor::tls(Server::new(settings.clone(), &["http/1.1"]).unwrap());
    let secured = Listener::unix(Path::new(&at("two")), acceptor).unwrap();
    let client = Client::new(settings).unwrap();
    let one = start_behind(1, dir.path(), format!("unix://{}", at("one")), plain, &client);
    let two = start_behind(
        2,
        dir.path(),
        format!("unixs://{}", at("two")),
        secured,
        &Client::new(unproved).unwrap(),
    );
    know_each_other(&one, &two);
    two.wait_for_streams(&one);
    wait_until("a stream to the one who shows itself", || one.peers.active_since(2).is_some());
    two.peers.send(vec![heartbeat(2, 1, 1)]);
    one.record.wait("a heartbeat", |seen| !seen.messages.is_empty());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        for url in [&one.url, &two.url] {
            let probing = client::send(&client, url, client::get("/raft/probing"), TIMEOUT).await.unwrap();
            assert_eq!(probing.status(), 200);
        }
    });
}
