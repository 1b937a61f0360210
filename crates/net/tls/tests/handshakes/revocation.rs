//! Revocation lists on open and on outgoing connections.

use std::io::ErrorKind;

use super::*;

/// A member with the list `crl`.
fn member(certificates: &Certificates, serial: u64) -> Settings {
    let subject = Subject { names: &["localhost"], serial, ..Subject::default() };
    Settings { crl_file: Some(certificates.path("crl")), ..certificates.of(&format!("m{serial}"), subject) }
}

fn without_list(settings: Settings) -> Settings {
    Settings { crl_file: None, ..settings }
}

/// The outgoing and the incoming end.
async fn connect(client: &Client, server: &Server) -> Result<[Stream; 2], String> {
    let (near, far) = UnixStream::pair().unwrap();
    let (near, far) = tokio::join!(client.connect(near.into(), "localhost"), server.accept(far.into()));
    Ok([near.map_err(|error| error.to_string())?, far.map_err(|rejection| rejection.why)?])
}

/// Opening it blocks until there is a writer.
fn make_it_hang(list: &Path) {
    let _ = fs::remove_file(list);
    assert!(std::process::Command::new("mkfifo").arg(list).status().unwrap().success());
}

#[tokio::test]
async fn waiting_reads_and_writes_fail_on_either_end_once_it_is_revoked() {
    let certificates = Certificates::new();
    replace(&certificates.path("crl"), &certificates.authority.revoke(&[]).0);
    let sides = |settings: Settings| (Client::new(settings.clone()).unwrap(), server(settings));
    let own = sides(member(&certificates, 1));
    let lost = sides(without_list(member(&certificates, 2)));
    let [outgoing, _silent] = connect(&own.0, &lost.1).await.unwrap();
    let [_silent, incoming] = connect(&lost.0, &own.1).await.unwrap();
    let [mut near, mut far] = connect(&own.0, &own.1).await.unwrap();
    let mut tasks = Vec::new();
    for (mut reader, mut writer) in [outgoing, incoming].map(tokio::io::split) {
        tasks.push(tokio::spawn(async move { reader.read_u8().await.map(drop) }));
        tasks.push(tokio::spawn(async move { writer.write_all(&vec![0; 16 << 20]).await }));
    }
    replace(&certificates.path("crl"), &certificates.authority.revoke(&[2]).0);
    for task in tasks {
        tests::wait_for("it fails", async || task.is_finished().then_some(())).await.unwrap();
        assert_eq!(task.await.unwrap().unwrap_err().kind(), ErrorKind::ConnectionAborted);
    }
    near.write_u8(7).await.unwrap();
    assert_eq!(far.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn outgoing_connections_use_the_last_good_list() {
    let certificates = Certificates::new();
    let list = certificates.path("crl");
    let client = Client::new(member(&certificates, 1)).unwrap();
    let [lost, other] = [2, 3].map(|serial| server(without_list(member(&certificates, serial))));
    assert!(connect(&client, &other).await.is_err(), "there has been no list");
    replace(&list, &certificates.authority.revoke(&[2]).0);
    let [mut near, mut far] = connect(&client, &other).await.unwrap();
    let accidents: [fn(&Path); 3] =
        [|list| replace(list, b"02"), |list| fs::remove_file(list).unwrap(), make_it_hang];
    for accident in accidents {
        accident(&list);
        assert_eq!(connect(&client, &lost).await.unwrap_err(), "transport: certificate serial 02 revoked");
        connect(&client, &other).await.unwrap();
        near.write_u8(7).await.unwrap();
        assert_eq!(far.read_u8().await.unwrap(), 7);
    }
}

#[tokio::test]
async fn only_a_list_that_is_needed_and_was_never_read_is_reported() {
    let certificates = Certificates::new();
    let list = certificates.path("crl");
    let settings = member(&certificates, 1);
    assert_eq!(server(Settings { trusted_ca_file: None, ..settings.clone() }).unread_list().await, None);
    let first = server(settings.clone());
    assert!(first.unread_list().await.unwrap().contains("No such file"));
    replace(&list, &certificates.authority.revoke(&[]).0);
    assert_eq!(first.unread_list().await, None);
    make_it_hang(&list);
    let second = server(settings);
    let hangs = async || second.unread_list().await.unwrap().ends_with("does not respond").then_some(());
    tests::wait_for("the read hangs", hangs).await.unwrap();
    assert_eq!(first.unread_list().await, None);
}
