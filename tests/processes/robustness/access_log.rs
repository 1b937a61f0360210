//! The access log of a server under load: complete, without secrets, and no burden where its disk is full.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, EventType, GetOptions, PutOptions, Txn, TxnOp, WatchOptions,
};
use serde_json::Value;
use tests::support::{Rng, get};
use tests::{Server, TIMEOUT, connect_as, wait_for};

const SECRET: &str = "what-nobody-may-read";

/// The lines of a log.
fn lines(log: &Path) -> Result<Vec<Value>> {
    let text = std::fs::read_to_string(log)?;
    ensure!(!text.contains(SECRET), "the log has a value or a password");
    text.lines().map(|line| serde_json::from_str(line).with_context(|| line.to_owned())).collect()
}

/// The operations of a line, each with its revision.
fn operations(line: &Value) -> Vec<(i64, Value)> {
    let several = line["ops"].as_array().cloned();
    let all = several.unwrap_or_else(|| vec![line.clone()]).into_iter().filter(|one| one["op"].is_string());
    all.map(|one| (one["revision"].as_i64().or(line["revision"].as_i64()).unwrap_or(0), one)).collect()
}

fn covers(operation: &Value, key: &str) -> bool {
    let first = operation["key"].as_str().unwrap_or_default();
    match operation["range_end"].as_str() {
        Some(end) => (first..end).contains(&key),
        None => first == key,
    }
}

async fn write(mut client: Client, seed: u64) -> Result<()> {
    let mut random = Rng(seed);
    for _ in 0..150 {
        let key = format!("/load/{}/{}", random.below(5), random.below(20));
        match random.below(6) {
            0..3 => _ = client.put(key, SECRET, None).await?,
            3 => _ = client.delete(key, None).await?,
            4 => {
                let prefix = DeleteOptions::new().with_prefix();
                client.delete(format!("/load/{}/1", random.below(5)), Some(prefix)).await?;
            }
            _ => {
                let exists = Compare::version(key.clone(), CompareOp::Greater, 0);
                let change = [TxnOp::put(format!("{key}/a"), SECRET, None), TxnOp::delete(key.clone(), None)];
                let txn = Txn::new().when([exists]).and_then(change).or_else([TxnOp::get(key, None)]);
                client.txn(txn).await?;
            }
        }
    }
    Ok(())
}

/// Puts a key as JSON over HTTP.
fn put_json(port: u16) -> Result<()> {
    let body = r#"{"key": "L2pzb24=", "value": "eA=="}"#;
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    write!(
        stream,
        "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nUser-Agent: a-browser\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    ensure!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    Ok(())
}

/// All events up to a revision: the truth.
async fn history(client: &mut Client, until: i64) -> Result<Vec<(i64, EventType, String)>> {
    let options = WatchOptions::new().with_all_keys().with_start_revision(1);
    let mut answers = client.watch("", Some(options)).await?;
    let mut events: Vec<(i64, EventType, String)> = Vec::new();
    while events.last().is_none_or(|(revision, ..)| *revision < until) {
        for event in answers.message().await?.context("an answer")?.events() {
            let kv = event.kv().context("a key")?;
            events.push((kv.mod_revision(), event.event_type(), kv.key_str()?.to_owned()));
        }
    }
    Ok(events)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_change_of_a_key_has_its_line() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let log = directory.path().join("access.log");
    let flag = format!("--access-log={}", log.display());
    let server = Server::start(&directory.path().join("data"), &[&flag])?;
    let mut client = server.client().await?;
    // The lease may expire before the put on a busy machine.
    let lease = wait_for("a key has a short lease", async || {
        let lease = client.lease_grant(1, None).await.ok()?.id();
        client.put("/leased", SECRET, Some(PutOptions::new().with_lease(lease))).await.ok().map(|_| lease)
    })
    .await?;
    let loads: Vec<_> = (0..8).map(|seed| tokio::spawn(write(client.clone(), seed))).collect();
    for load in loads {
        load.await??;
    }
    put_json(server.client_port())?;
    // Returns the revision if a prefix has so many keys.
    let has_keys = async |prefix: &str, keys: i64| -> Option<i64> {
        let found = client.clone().get(prefix, Some(GetOptions::new().with_prefix())).await.ok()?;
        Some(found.header()?.revision()).filter(|_| found.count() == keys)
    };
    // The server deletes the key of a canceled lock request after the call.
    let mut holder = client.clone();
    let mut waiter = client.clone();
    let held = holder.lock("/lock", None).await?;
    tokio::select! {
        locked = waiter.lock("/lock", None) => anyhow::bail!("the second lock did not wait: {locked:?}"),
        waits = wait_for("the second lock waits", async || has_keys("/lock", 2).await) => waits?,
    };
    wait_for("its key is deleted", async || has_keys("/lock", 1).await).await?;
    holder.unlock(held.key()).await?;
    let until = wait_for("the lease expires", async || has_keys("/leased", 0).await).await?;
    let events = history(&mut client, until).await?;
    drop((client, holder, waiter));
    server.terminate()?;

    let lines = lines(&log)?;
    let mut told: BTreeMap<i64, Vec<Value>> = BTreeMap::new();
    for (revision, operation) in lines.iter().flat_map(operations) {
        told.entry(revision).or_default().push(operation);
    }
    for (revision, kind, key) in &events {
        let op = if *kind == EventType::Put { "put" } else { "delete" };
        // A deletion that finds nothing has the revision of another change.
        let is_told =
            |operation: &&Value| operation["op"] == op && operation["deleted"] != 0 && covers(operation, key);
        let found = told.get(revision).into_iter().flatten().filter(is_told).count();
        assert_eq!(found, 1, "{op} of {key} at {revision}");
    }
    // And nothing that did not happen.
    let count = |op: &str, number: fn(&Value) -> i64| {
        let all = told.values().flatten().filter(|operation| operation["op"] == op);
        all.map(number).sum::<i64>()
    };
    let puts = events.iter().filter(|(_, kind, _)| *kind == EventType::Put).count() as i64;
    assert_eq!(count("put", |_| 1), puts);
    assert_eq!(count("delete", |one| one["deleted"].as_i64().unwrap_or(0)), events.len() as i64 - puts);
    let is_expiry = |line: &&Value| line["method"] == "lease-expired" && line["key"] == "/leased";
    let expired = lines.iter().find(is_expiry).context("the end of the lease")?;
    assert_eq!(expired["lease"], format!("{lease:016x}"));
    let json = lines.iter().find(|line| line["key"] == "/json").context("the JSON request")?;
    ensure!(json["user-agent"] == "a-browser" && json["remote"].is_string(), "{json}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_access_log_names_users_and_their_refused_requests() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let log = directory.path().join("access.log");
    let flag = format!("--access-log={}", log.display());
    let flags = [&*flag, "--access-log-level=all", "--bcrypt-cost=4"];
    let server = Server::start(&directory.path().join("data"), &flags)?;
    let mut client = server.client().await?;
    client.user_add("root", SECRET, None).await?;
    client.role_add("root").await?;
    client.user_grant_role("root", "root").await?;
    client.user_add("ann", SECRET, None).await?;
    client.auth_enable().await?;
    let mut ann = connect_as(Some(("ann", SECRET)), &[server.endpoint()], TIMEOUT).await?;
    ensure!(ann.put("/a", "x", None).await.is_err(), "ann may write nothing");
    ensure!(ann.get("/b", None).await.is_err(), "ann may read nothing");
    drop((client, ann));
    server.terminate()?;
    let lines = lines(&log)?;
    let find = |text: &str| lines.iter().find(|line| line["key"] == text).with_context(|| text.to_owned());
    for key in ["/a", "/b"] {
        let line = find(key)?;
        assert_eq!((&line["user"], &line["code"]), (&"ann".into(), &"PermissionDenied".into()), "{line}");
    }
    let added = lines.iter().any(|line| line["request"] == "auth_user_add:<name:ann>");
    ensure!(added, "{lines:#?}");
    Ok(())
}

/// Every write to `/dev/full` fails as on a full disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_drops_log_lines_but_fails_no_request() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--access-log=/dev/full"])?;
    let mut client = server.client().await?;
    for number in 0..100 {
        client.put(format!("k{number}"), "v", None).await?;
    }
    let lost = async || {
        let metrics = get(server.client_port(), "/metrics").ok()?.body;
        metrics.contains("\ncairn_access_log_lost_lines_total 100\n").then_some(())
    };
    wait_for("the lost lines are counted", lost).await?;
    let told = wait_for("the loss is logged", async || {
        let told = server.log().iter().filter(|line| line.contains("dropping access log lines")).count();
        (told > 0).then_some(told)
    })
    .await?;
    ensure!(told == 1, "told {told} times");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_lines_are_counted_while_a_pipe_is_blocked() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let pipe = directory.path().join("pipe");
    ensure!(std::process::Command::new("mkfifo").arg(&pipe).status()?.success());
    let _unread = std::fs::File::options().read(true).write(true).open(&pipe)?;
    let flags = [&format!("--access-log={}", pipe.display()), "--unsafe-no-fsync"];
    let server = Server::start(&directory.path().join("data"), &flags)?;
    let mut client = server.client().await?;
    for _ in 0..4_000 {
        client.put([b'k'; 4_000], "", None).await?;
    }
    let metrics = get(server.client_port(), "/metrics")?.body;
    let lost = metrics.lines().find_map(|line| line.strip_prefix("cairn_access_log_lost_lines_total "));
    ensure!(lost.is_some_and(|lost| lost != "0"), "{lost:?}");
    Ok(())
}
