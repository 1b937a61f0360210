//! What a prefix was comes back: after puts, deletions and ended leases, and beside writes that nobody may
//! lose.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, DeleteOptions, GetOptions, LockOptions, PutOptions, Txn, TxnOp};
use serde_json::Value;
use tests::{Cluster, Plan, Server, System, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Barrier;

use crate::commands::{
    Ran, count, on_terminal, printed_after, put, run, shell, twin_of, type_and_wait, until_question,
};

/// Runs a command of the binary under test. Returns what it prints, and whether it has succeeded.
fn cairn(cluster: &Cluster, arguments: &[&str]) -> Result<(bool, String, String)> {
    let endpoints = cluster.endpoints(&cluster.indexes().collect::<Vec<_>>()).join(",");
    let output = Command::new(tests::binary()).args(arguments).args(["--endpoints", &endpoints]).output()?;
    let text = |bytes| String::from_utf8(bytes);
    Ok((output.status.success(), text(output.stdout)?, text(output.stderr)?))
}

/// As [`cairn`], for a command that must succeed.
fn printed(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let (succeeded, output, error) = cairn(cluster, arguments)?;
    ensure!(succeeded, "{arguments:?}: {output}{error}");
    Ok(output)
}

/// The keys below `/shop/` with their values and leases, now or at a revision.
async fn shop(client: &mut Client, revision: i64) -> Result<BTreeMap<Vec<u8>, (Vec<u8>, i64)>> {
    let options = GetOptions::new().with_prefix().with_revision(revision);
    let found = client.get("/shop/", Some(options)).await?;
    Ok(found.kvs().iter().map(|kv| (kv.key().to_vec(), (kv.value().to_vec(), kv.lease()))).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_restores_a_prefix_and_keeps_later_writes() -> Result<()> {
    let cluster = Cluster::start(Plan { systems: vec![System::Cairn], ..Plan::of(0) }).await?;
    let client = &mut cluster.client(&[0]).await?;
    let lives = client.lease_grant(600, None).await?.id();
    let ends = client.lease_grant(600, None).await?.id();
    // More than one transaction takes.
    for number in 0..300 {
        let lease = [0, 0, lives][number % 3];
        let options = PutOptions::new().with_lease(lease);
        client.put(format!("/shop/{number}"), format!("value {number}"), Some(options)).await?;
    }
    let options = PutOptions::new().with_lease(ends);
    client.put("/shop/session", "short", Some(options)).await?;
    let put = client.put("/shopping", "not below it", None).await?;
    let wanted_revision = put.header().context("a header")?.revision();
    let mut wanted = shop(client, wanted_revision).await?;

    for number in (0..300).step_by(2) {
        client.delete(format!("/shop/{number}"), None).await?;
    }
    for number in (1..300).step_by(4) {
        client.put(format!("/shop/{number}"), "another value", None).await?;
    }
    client.put("/shop/new", "was not there", None).await?;
    client.put("/shopping", "stays", None).await?;
    client.lease_revoke(ends).await?;

    let to = wanted_revision.to_string();
    let dry = printed(&cluster, &["undo", "/shop/", "--to", &to, "--include-leased", "--dry-run"])?;
    ensure!(dry.contains("leave out    /shop/session  (its lease "), "{dry}");
    let line = printed_after(&dry, "To write it: ")?;
    assert!(!shop(client, 0).await?.contains_key(&b"/shop/0"[..]), "a dry run writes nothing");

    // Meanwhile others go on: one key is written, one is deleted, and one is new.
    client.put("/shop/1", "written since", None).await?;
    client.delete("/shop/3", None).await?;
    client.put("/shop/newer", "written since", None).await?;
    run(&line)?.fails_with("1 key was written after revision")?;
    wanted.remove(&b"/shop/session"[..]);
    let mut beside = wanted.clone();
    beside.insert(b"/shop/1".to_vec(), (b"written since".to_vec(), 0));
    beside.insert(b"/shop/newer".to_vec(), (b"written since".to_vec(), 0));
    beside.remove(&b"/shop/3"[..]);
    assert_eq!(shop(client, 0).await?, beside);

    // What was written since is undone once it is named, and all of it by a new look.
    let named = run(&format!("{line} --overwrite /shop/1 --overwrite /shop/3"))?.out;
    ensure!(named.contains("1 put back, 1 changed, 0 deleted"), "the others are done already: {named}");
    for key in [b"/shop/1", b"/shop/3"] {
        beside.insert(key.to_vec(), wanted[&key[..]].clone());
    }
    assert_eq!(shop(client, 0).await?, beside);
    let again = run(&format!(
        "cairn undo /shop/ --to {to} --yes --include-leased --endpoints {}",
        cluster.endpoint(0)
    ))?;
    again.fails_with("1 key is left out because the lease is gone")?;
    assert_eq!(shop(client, 0).await?, wanted);
    printed(&cluster, &["undo", "/shop/", "--to", &to, "--yes", "--without-lease"])?;
    wanted.insert(b"/shop/session".to_vec(), (b"short".to_vec(), 0));
    assert_eq!(shop(client, 0).await?, wanted);
    assert_eq!(client.get("/shopping", None).await?.kvs()[0].value(), b"stays");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_keep_their_holders_and_named_keys_stay_inside_the_prefix() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    let lease = client.lease_grant(600, None).await?.id();
    let session = || Some(LockOptions::new().with_lease(lease));
    let released = client.lock("/shop/released", session()).await?;
    let good = put(client, "/shop/a,b", "good").await?;
    client.unlock(released.key()).await?;
    let held = String::from_utf8(client.lock("/shop/held", session()).await?.key().to_vec())?;
    client.put("/shop/leader", "node 2", Some(PutOptions::new().with_lease(lease))).await?;
    let seen = put(client, "/shop/a,b", "bad").await?;
    put(client, "/shop/a,b", "worse").await?;
    put(client, "b", "unrelated").await?;
    let keys = async |client: &mut Client| -> Result<Vec<String>> {
        Ok(shop(client, 0).await?.into_keys().map(|key| String::from_utf8_lossy(&key).into_owned()).collect())
    };

    let undo = format!("cairn undo /shop/ --to {good} --seen {seen} --endpoints {}", server.endpoint());
    let step = run(&format!("{undo} -w json --dry-run"))?.ok()?;
    let step: Value = serde_json::from_str(step.lines().next().context("a step")?)?;
    assert_eq!((&step["seen"], &step["reason"]), (&seen.into(), &"written later".into()));
    run(&format!("{undo} --yes --overwrite /shop/x --overwrite b"))?
        .fails_with("b is outside of the keys to undo (/shop/)")?;
    run(&format!("{undo} --yes --overwrite /shop/a,b"))?.fails_with("1 key with a live lease is left")?;
    assert_eq!(keys(client).await?, ["/shop/a,b", &held, "/shop/leader"]);
    assert_eq!(shop(client, 0).await?[&b"/shop/a,b"[..]].0, b"good");
    assert_eq!(count(client, "b").await?, 1);
    let rest = run(&format!("{undo} --yes --include-leased"))?.ok()?;
    ensure!(rest.contains("2 keys of locks and elections are left alone"), "{rest}");
    assert_eq!(keys(client).await?, ["/shop/a,b", &held]);
    run(&format!("{undo} --yes --include-leased --overwrite {held}"))?.ok()?;
    assert_eq!(keys(client).await?, ["/shop/a,b"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_from_the_log_spares_live_leases_and_later_deletions() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    let newest =
        || printed_after(&run(&format!("cairn log --endpoints {}", server.endpoint()))?.ok()?, "undo: ");
    let lease = client.lease_grant(600, None).await?.id();
    client.put("/leader", "node 1", Some(PutOptions::new().with_lease(lease))).await?;
    run(&newest()?)?.fails_with("1 key with a live lease is left")?;
    assert_eq!(count(client, "/leader").await?, 1);
    // The lock is released, and its lease lives on.
    client.delete("/leader", None).await?;
    let line = newest()?;
    run(&line)?.fails_with("1 key with a live lease is left")?;
    assert_eq!(count(client, "/leader").await?, 0);
    run(&format!("{line} --overwrite /leader"))?.ok()?;
    assert_eq!(count(client, "/leader").await?, 1);
    // The lease ends. Its key would block the lock forever.
    client.lease_revoke(lease).await?;
    let line = format!("{} --yes", newest()?);
    run(&line)?.fails_with("a lock would never be released")?;
    assert_eq!(count(client, "/leader").await?, 0);
    ensure!(run(&format!("{line} --without-lease"))?.ok()?.contains("will never expire; may be a lock"));

    for key in ["/jobs/1", "/jobs/2"] {
        put(client, key, "first").await?;
    }
    client.delete("/jobs/", Some(DeleteOptions::new().with_prefix())).await?;
    let line = newest()?;
    put(client, "/jobs/1", "second").await?;
    client.delete("/jobs/1", None).await?;
    run(&line)?.fails_with("1 key was written after revision")?;
    assert_eq!((count(client, "/jobs/1").await?, count(client, "/jobs/2").await?), (0, 1));
    // The job that was put back is done, and the command is repeated.
    client.delete("/jobs/2", None).await?;
    run(&line)?.fails_with("2 keys were written after revision")?;
    assert_eq!(count(client, "/jobs/").await?, 0);
    run(&format!("{line} --overwrite /jobs/1 --overwrite /jobs/2"))?.ok()?;
    assert_eq!(count(client, "/jobs/").await?, 2);
    Ok(())
}

/// Forwards connections to `port`. The first data from a client that contains `marker` waits for the test at
/// the barrier, twice.
async fn delaying_proxy(port: u16, marker: &'static [u8], barrier: Arc<Barrier>) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let barrier = Arc::new(Mutex::new(Some(barrier)));
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let far = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            let (mut from_client, mut to_client) = near.into_split();
            let (mut from_server, mut to_server) = far.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
            let barrier = Arc::clone(&barrier);
            tokio::spawn(async move {
                let mut sent = Vec::new();
                while let Ok(length @ 1..) = from_client.read_buf(&mut sent).await {
                    let has_marker = sent.windows(marker.len()).any(|window| window == marker);
                    let barrier = barrier.lock().unwrap().take_if(|_| has_marker);
                    if let Some(barrier) = barrier {
                        barrier.wait().await;
                        barrier.wait().await;
                    }
                    to_server.write_all(&sent[sent.len() - length..]).await?;
                }
                std::io::Result::Ok(())
            });
        }
    });
    Ok(address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_is_created_and_deleted_while_an_undo_writes_stays_deleted() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    let mut good = 0;
    for key in ["/shop/1", "/shop/2", "/shop/3"] {
        good = put(client, key, "old value").await?;
    }
    client.delete("/shop/", Some(DeleteOptions::new().with_prefix())).await?;
    let barrier = Arc::new(Barrier::new(2));
    let proxy = delaying_proxy(server.client_port(), b"old value", Arc::clone(&barrier)).await?;
    // One key in each request.
    let flags = format!("--max-txn-ops 2 --command-timeout 1m --dial-timeout 1m --endpoints {proxy}");
    let line = format!("cairn undo /shop/ --to {good} --yes {flags}");
    let mut undo = tokio::task::spawn_blocking(move || run(&line));
    tokio::select! {
        _ = barrier.wait() => {}
        ran = &mut undo => anyhow::bail!("nothing was written: {ran:?}"),
    }
    // The request for the first key is under way.
    for key in ["/shop/1", "/shop/2"] {
        put(client, key, "new").await?;
        client.delete(key, None).await?;
    }
    barrier.wait().await;
    undo.await??.fails_with("2 keys were written after revision")?;
    assert_eq!(Vec::from_iter(shop(client, 0).await?.into_keys()), [b"/shop/3"]);
    let history = run(&format!("cairn history /shop/2 --endpoints {}", server.endpoint()))?.ok()?;
    assert_eq!(history.matches("created").count(), 2, "it was never put back: {history}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_can_restore_any_accepted_put() -> Result<()> {
    const LIMIT: usize = 10_000;
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[&format!("--max-request-bytes={LIMIT}")])?;
    let client = &mut server.client().await?;
    put(client, "/shop/2-largest", &"x".repeat(LIMIT - 50)).await?;
    let mut good = 0;
    for number in 0..6 {
        good = put(client, format!("/shop/{number}"), &"x".repeat(LIMIT / 3)).await?;
    }
    let wanted = shop(client, good).await?;
    client.delete("/shop/", Some(DeleteOptions::new().with_prefix())).await?;
    let undo = format!("cairn undo /shop/ --to {good} --yes --endpoints {}", server.endpoint());
    run(&undo)?.fails_with("1 key is too large for a transaction")?;
    assert_eq!(count(client, "/shop/").await?, 6);
    run(&format!("{undo} --overwrite /shop/2-largest"))?.ok()?;
    assert_eq!(shop(client, 0).await?, wanted);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_prompts_resumes_after_interruption_and_can_be_undone() -> Result<()> {
    const KEYS: i64 = 2_000;
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    for part in 0..KEYS / 100 {
        let puts: Vec<TxnOp> =
            (0..100).map(|number| TxnOp::put(format!("/shop/{part}-{number}"), "v", None)).collect();
        client.txn(Txn::new().and_then(puts)).await?;
    }
    put(client, "/shop/0-5", "held value").await?;
    let good = put(client, "outside", "v").await?;
    client.delete("/shop/", Some(DeleteOptions::new().with_prefix())).await?;
    let undo = format!("cairn undo /shop/ --to {good} --endpoints {}", server.endpoint());

    let declined = on_terminal(&undo, "\n")?;
    ensure!(
        declined.code == 1
            && declined.out.matches("put back     /shop/").count() == 2_000
            && declined.out.contains("[y/N]"),
        "{declined:?}"
    );
    ensure!(declined.out.contains("Cluster ") && declined.out.contains(&server.endpoint()), "{declined:?}");
    assert_eq!(count(client, "/shop/").await?, 0);

    // One key in each request. One of the first requests is held until the signal is sent.
    let barrier = Arc::new(Barrier::new(2));
    let proxy = delaying_proxy(server.client_port(), b"held value", Arc::clone(&barrier)).await?;
    let flags = format!("--max-txn-ops 2 --command-timeout 1m --dial-timeout 1m --endpoints {proxy}");
    let mut writing = shell(&format!("cairn undo /shop/ --to {good} --yes {flags}"));
    let writing = writing.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    tokio::time::timeout(tests::TIMEOUT, barrier.wait()).await.context("nothing was written")?;
    let pid = rustix::process::Pid::from_child(&writing);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
    barrier.wait().await;
    let stopped = Ran::of(writing.wait_with_output()?)?;
    let written = count(client, "/shop/").await?;
    stopped.fails_with("interrupted; the undo stopped after")?;
    ensure!(
        written < KEYS && stopped.out.contains(&format!(": {written} put back")),
        "{written}: {stopped:?}"
    );

    put(client, "/shop/between", "v").await?;
    let resumed = run(&printed_after(&stopped.err, "To resume: ")?.replace("--max-txn-ops 2 ", ""))?.ok()?;
    assert_eq!(count(client, "/shop/").await?, KEYS + 1);
    put(client, "/shop/later", "v").await?;
    let reverse = printed_after(&resumed, "To undo this undo: ")?.replace(" --yes", "");
    on_terminal(&reverse, "y\n")?.ok()?;
    assert_eq!(count(client, "/shop/").await?, 2, "both runs are undone, and the other writes stay");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compacted_prefix_comes_back_from_a_backup() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let backups = tempfile::tempdir()?;
    let url = format!("file://{}/backups", backups.path().display());
    let server = Server::start(directory.path(), &["--backup-url", &url])?;
    let client = &mut server.client().await?;
    let list = format!("cairn backup list --backup-url {url}");
    wait_for("the first full backup", async || run(&list).ok().filter(|list| list.out.contains("revision")))
        .await?;
    // More keys than one page of the comparison has.
    for part in 0..12 {
        let puts: Vec<TxnOp> =
            (0..100).map(|key| TxnOp::put(format!("/shop/{part}-{key}"), [0xff, key], None)).collect();
        client.txn(Txn::new().and_then(puts)).await?;
    }
    client.delete("/shop/5-5", None).await?;
    let secret = r#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"a"},"data":{"pw":"b2xk"}}"#;
    put(client, "secret", secret).await?;
    let good = put(client, "/shopping", "old").await?;
    let wanted = shop(client, good).await?;
    for prefix in ["/shop/0-", "/shop/9-"] {
        client.delete(prefix, Some(DeleteOptions::new().with_prefix())).await?;
    }
    for key in ["/shop/3-3", "/shop/5-5", "/shopping"] {
        put(client, key, "new").await?;
    }
    // An increment is written after 10 MiB.
    let mut last = 0;
    for _ in 0..12 {
        last = put(client, "large", &"x".repeat(1 << 20)).await?;
    }
    client.compact(last, None).await?;

    let undo = format!("cairn undo /shop/ --to {good} --endpoints {}", server.endpoint());
    run(&undo)?.fails_with("--backup-url")?;
    let undo = format!("{undo} --backup-url {url}");
    wait_for("the increment", async || run(&format!("{undo} --dry-run")).ok()?.ok().ok()).await?;
    // This copy of the backups ends before the revisions at which the plans are made.
    let original = url.trim_start_matches("file://");
    let url = format!("{url}-copy");
    wait_for("a copy", async || run(&format!("cp -RT {original} {original}-copy")).ok()?.ok().ok()).await?;
    let undo = format!("{undo}-copy");
    put(client, "unrelated", "v").await?;
    let plan = run(&format!("{undo} --dry-run"))?.ok()?;
    ensure!(plan.contains("200 would be put back, 1 changed, 1 deleted"), "{plan}");
    run(&format!("{undo} --backup-cluster 123 --yes"))?.fails_with("nothing was done")?;
    let elsewhere = tempfile::tempdir()?;
    // A path has no password, so the beginning of a key stands for one.
    let link = elsewhere.path().join("-----BEGIN-hidden");
    std::os::unix::fs::symlink(url.trim_start_matches("file://"), &link)?;
    let with_password = |line: &str| run(&format!("ETCD_BACKUP_URL=file://{} {line}", link.display()));
    let shown = with_password(&undo.replace(&format!("--backup-url {url}"), "--from-backup --dry-run"))?;
    ensure!(!format!("{shown:?}").contains("hidden"), "{shown:?}");
    let again =
        with_password(&printed_after(&shown.ok()?, "To write it: ")?.replace(" --yes", " --dry-run"))?
            .ok()?;
    ensure!(again.contains("200 would be put back"), "{again}");
    // A compaction hides whether a missing key was created and deleted again.
    let line = printed_after(&plan, "To write it: ")?;
    put(client, "/shop/0-0", "new").await?;
    client.delete("/shop/0-0", None).await?;
    let unrelated = put(client, "unrelated", "v").await?;
    client.compact(unrelated, None).await?;
    let refused = run(&line)?;
    refused.fails_with("the keys may have changed since")?;
    assert_eq!(count(client, "/shop/0-").await?, 0);
    let plan = run(&printed_after(&refused.err, "To see a new plan: ")?)?.ok()?;
    run(&format!("TMPDIR=/nonexistent {}", printed_after(&plan, "To write it: ")?))?.ok()?;
    assert_eq!(shop(client, 0).await?, wanted);
    put(client, "/shop/3-3", "newer").await?;
    let refused = run(&line)?;
    refused.fails_with("the keys may have changed since")?;
    let plan = run(&printed_after(&refused.err, "To see a new plan: ")?)?.ok()?;
    ensure!(plan.contains("1 changed"), "{plan}");
    // A command that revives nothing outlives a compaction, as long as its keys stay the same.
    let line = printed_after(&plan, "To write it: ")?;
    let unrelated = put(client, "unrelated", "v").await?;
    client.compact(unrelated, None).await?;
    run(&line)?.ok()?;
    assert_eq!(shop(client, 0).await?, wanted);
    assert_eq!(client.get("/shopping", None).await?.kvs()[0].value(), b"new");

    let get = format!("cairn backup get secret --print-value-only --at {good} --backup-url {url}");
    assert_eq!(run(&get)?.ok()?.trim_end(), secret);
    let masked = on_terminal(&get, "")?.ok()?;
    ensure!(masked.contains("kind: Secret") && !masked.contains("b2xk"), "{masked}");
    ensure!(run(&format!("{get} --yaml --show-secrets"))?.ok()?.contains("pw: b2xk"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_survive_a_crash_and_an_unresponsive_member_is_listed() -> Result<()> {
    let mut cluster = Cluster::start(Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) }).await?;
    let leader = cluster.leader().await?;
    let client = &mut cluster.client(&[leader]).await?;
    let now = || std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs().cast_signed());
    let before = now();
    client.put("a", "1", None).await?;
    let time = |cluster: &Cluster| -> Result<i64> {
        let history = printed(cluster, &["history", "a", "-w", "json"])?;
        let history: Value = serde_json::from_str(&history)?;
        Ok(history["versions"][0]["time"].as_i64().unwrap_or(0))
    };
    let written =
        wait_for("its time is noted", async || time(&cluster).ok().filter(|time| *time > 0)).await?;
    for index in cluster.indexes() {
        wait_for("it is on disk", async || {
            // After a head of 24 bytes, each note ends with its revision and a checksum.
            let file = std::fs::read(cluster.data_directory(index).join("member/moments")).ok()?;
            let last = file.get(24..)?.last_chunk::<12>()?;
            last.starts_with(&2_i64.to_le_bytes()).then_some(())
        })
        .await?;
    }
    // Each member has noted the time by its own clock, and to a few seconds.
    let possible = before - 5..=now() + 5;
    for index in cluster.indexes() {
        cluster.kill(index)?;
    }
    for index in cluster.indexes() {
        cluster.start_member(index)?;
    }
    let leader = cluster.ready().await?;
    for time in [written, time(&cluster)?] {
        assert!(possible.contains(&time), "{time} is not in {possible:?}");
    }

    let silent = cluster.others(leader)[0];
    cluster.kill(silent)?;
    // A member that is slow counts as silent too.
    let status = wait_for("one member is silent", async || {
        let status = printed(&cluster, &["status", "--command-timeout", "2s"]).ok()?;
        status.contains("3 members (1 silent: no response)").then_some(status)
    })
    .await?;
    let line =
        |name: String| status.lines().find(|line| line.starts_with(&name)).unwrap_or_default().to_owned();
    ensure!(line(format!("m{silent}")).contains("silent"), "{status}");
    ensure!(line(format!("m{leader}")).contains("leader"), "{status}");
    let json = wait_for("the leader reports", async || {
        let status = printed(&cluster, &["status", "-w", "json", "--command-timeout", "2s"]).ok()?;
        serde_json::from_str::<Value>(&status).ok().filter(|json| json[leader]["overview"].is_object())
    })
    .await?;
    assert_eq!(json.as_array().map(Vec::len), Some(3));
    assert!(json[silent]["error"].is_string() && json[leader]["overview"]["keys"] == 1, "{json}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_beyond_the_quota_and_a_log_since_the_future_are_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--quota-backend-bytes", "8000000"])?;
    let client = &mut server.client().await?;
    for number in 0..45 {
        client.put(format!("/shop/{number}"), vec![b'v'; 100_000], None).await?;
    }
    client.delete("/shop/", Some(DeleteOptions::new().with_prefix())).await?;
    let at = format!("--endpoints {}", server.endpoint());
    run(&format!("cairn undo /shop/ --to 46 --yes {at}"))?.fails_with("of the database quota is free")?;
    assert!(shop(client, 0).await?.is_empty());
    run(&format!("cairn undo /shop/44 --to 46 --yes {at}"))?.ok()?;
    assert_eq!(shop(client, 0).await?.len(), 1);
    run(&format!("cairn log --since 1405 {at}"))?.fails_with("is later than the last revision to list")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undoing_an_undo_keeps_what_other_clients_wrote_before_and_meanwhile() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    let mut good = 0;
    for name in ["1", "2", "3", "4", "5"] {
        good = put(client, format!("/shop/{name}"), &format!("value {name}")).await?;
    }
    client.delete("/shop/", Some(DeleteOptions::new().with_prefix())).await?;
    put(client, "/shop/1", "value 1").await?;
    let barrier = Arc::new(Barrier::new(2));
    let proxy = delaying_proxy(server.client_port(), b"value 3", Arc::clone(&barrier)).await?;
    let flags = format!("--max-txn-ops 2 --command-timeout 1m --dial-timeout 1m --endpoints {proxy}");
    let line = format!("cairn undo /shop/ --to {good} --seen {} --yes {flags}", good + 1);
    let mut undo = tokio::task::spawn_blocking(move || run(&line));
    tokio::select! {
        _ = barrier.wait() => {}
        ran = &mut undo => anyhow::bail!("nothing was written: {ran:?}"),
    }
    let history_requests = || {
        let page = tests::support::get(server.client_port(), "/metrics")?.body;
        printed_after(&page, "grpc_server_started_total{grpc_method=\"History\",")
    };
    let planned = history_requests()?;
    // Key 2 is back, and the request for key 3 is under way.
    put(client, "/shop/4", "value 4").await?;
    put(client, "/shop/new", "v").await?;
    barrier.wait().await;
    let report = undo.await??.ok()?;
    assert_eq!(history_requests()?, planned, "no key was deleted meanwhile");
    assert_eq!(count(client, "/shop/").await?, 6);
    run(&printed_after(&report, "To undo this undo: ")?)?.ok()?;
    let left = Vec::from_iter(shop(client, 0).await?.into_keys());
    assert_eq!(left, ["/shop/1", "/shop/4", "/shop/new"].map(str::as_bytes));
    let wider = printed_after(&report, " instead: ")?;
    ensure!(report.contains("does not cover 2 keys") && !wider.contains("--yes"), "{report}");
    ensure!(run(&format!("{wider} --dry-run"))?.ok()?.contains("3 deleted"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_survives_a_restart_at_its_prompt_and_lists_skipped_keys() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    for number in 10..40 {
        put(client, format!("/shop/{number}"), "bad").await?;
    }
    let lease = client.lease_grant(600, None).await?.id();
    client.put("/shop/leased", "v", Some(PutOptions::new().with_lease(lease))).await?;
    let flags = format!("--command-timeout 1m --dial-timeout 1m --endpoints {}", server.endpoint());
    let undo = until_question(&format!("TERM=xterm cairn undo /shop/ --to 1 {flags}"))?;
    put(client, "/shop/20", "later").await?;
    let server = server.kill()?.start()?;
    let ran = type_and_wait(undo, "y\n")?;
    // Only what differs from the plan is listed again.
    for text in ["Writing: 31 of 31 keys", "/shop/20  (written later)", "1 key with a live lease"] {
        ensure!(ran.code == 1 && ran.out.contains(text) && !ran.out.contains("/shop/3"), "{text}: {ran:?}");
    }
    assert_eq!(count(&mut server.client().await?, "/shop/").await?, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_printed_command_adapts_to_the_limits_of_the_members() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--max-txn-ops=1", "--max-request-bytes=4000000"])?;
    let client = &mut server.client().await?;
    for (name, size) in [("1", 1), ("2", 1), ("3", 1), ("4", 2_200_000), ("5", 1)] {
        put(client, format!("/shop/{name}"), &"x".repeat(size)).await?;
    }
    client.delete("/shop/", Some(DeleteOptions::new().with_prefix())).await?;
    let log = run(&format!("cairn log -n 1 --command-timeout 1m --endpoints {}", server.endpoint()))?.ok()?;
    let line = printed_after(&log, "undo: ")?;
    run(&format!("{line} --max-request-bytes 100000"))?.fails_with("1 key is too large")?;
    assert_eq!(count(client, "/shop/").await?, 4);
    run(&line)?.ok()?;
    assert_eq!(count(client, "/shop/").await?, 5);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_another_history_is_only_used_on_request() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?, tempfile::tempdir()?];
    let url = format!("file://{}/backups", directories[2].path().display());
    let abandoned = Server::start(directories[0].path(), &["--backup-url", &url])?;
    put(&mut abandoned.client().await?, "/shop/a", "abandoned").await?;
    let back_up = format!("cairn backup now --endpoints {}", abandoned.endpoint());
    wait_for("a backup", async || run(&back_up).ok()?.ok().ok().filter(|out| out.contains("revision 2,")))
        .await?;
    let live = twin_of(&abandoned, directories[1].path())?;
    let client = &mut live.client().await?;
    let flags = format!("--command-timeout 1m --dial-timeout 1m --endpoints {}", live.endpoint());
    let undo = format!("cairn undo /shop/ --to 2 --backup-url {url} --yes {flags}");
    // The cluster's own revision 2 is in the future, then readable, then compacted.
    run(&undo)?.fails_with("another history")?;
    put(client, "/shop/b", "precious").await?;
    run(&undo)?.fails_with("another history")?;
    let last = put(client, "/shop/b", "more precious").await?;
    client.compact(last, None).await?;
    let refused = run(&undo)?;
    refused.fails_with("another history")?;
    assert_eq!(Vec::from_iter(shop(client, 0).await?.into_keys()), [b"/shop/b"]);
    let advice = printed_after(&refused.err, "add --timeline ")?;
    run(&format!("{undo} --timeline {}", advice.split(' ').next().context("a life")?))?.ok()?;
    assert_eq!(Vec::from_iter(shop(client, 0).await?.into_keys()), [b"/shop/a"]);
    Ok(())
}

/// An object as the API server stores a custom resource.
fn object(is_terminating: bool) -> String {
    let mark = if is_terminating { r#","deletionTimestamp":"2026-01-01T00:00:00Z""# } else { "" };
    format!(r#"{{"apiVersion":"v1","kind":"Any","metadata":{{"name":"a"{mark}}}}}"#)
}

async fn registry(client: &mut Client) -> Result<BTreeMap<String, String>> {
    let found = client.get("/registry/", Some(GetOptions::new().with_prefix())).await?;
    found.kvs().iter().map(|kv| Ok((kv.key_str()?.to_owned(), kv.value_str()?.to_owned()))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_namespace_comes_back_from_before_its_deletion_began() -> Result<()> {
    const NAMESPACE: &str = "/registry/namespaces/shop";
    const CLAIM: &str = "/registry/persistentvolumeclaims/shop/data";
    const LEASE: &str = "/registry/leases/shop/leader";
    const OTHER: &str = "/registry/secrets/other/shop";
    let contents = ["/registry/example.com/widgets/shop/one", "/registry/services/specs/shop/web"];
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    let cairn = |line: &str| run(&format!("cairn {line} --endpoints {}", server.endpoint()));
    let mut good = 0;
    for key in [NAMESPACE, CLAIM, contents[0], contents[1]] {
        good = put(client, key, &object(false)).await?;
    }
    let mut wanted = registry(client).await?;
    cairn("undo --namespace shop --yes")?.fails_with("namespace shop is not deleted")?;
    cairn("undo --namespace shpo --yes")?.fails_with("deletion of namespace shpo was not found")?;
    // As the namespace controller does it, while other controllers go on.
    put(client, NAMESPACE, &object(true)).await?;
    for key in contents {
        client.delete(key, None).await?;
    }
    let marked = put(client, CLAIM, &object(true)).await?;
    for key in [LEASE, OTHER] {
        put(client, key, "new").await?;
        wanted.insert(key.to_owned(), "new".to_owned());
    }
    let stuck = cairn("undo --namespace shop --dry-run")?.ok()?;
    ensure!(
        stuck.contains(&format!("revision {good}: 2 would be put back, 2 changed, 0 deleted")),
        "{stuck}"
    );
    for key in [CLAIM, NAMESPACE] {
        client.delete(key, None).await?;
    }

    let entries = |flags: &str| {
        Ok::<_, anyhow::Error>(cairn(&format!("log {flags}"))?.ok()?.matches(" revision ").count())
    };
    assert_eq!(entries("--deletions")?, 4);
    ensure!(
        cairn(&format!("undo --kind pvc --to {good}"))?
            .out
            .contains("shop is deleted, and this undo does not restore it")
    );
    ensure!(cairn(&format!("undo --namespace shop --to {}", marked + 4))?.err.contains("already deleted"));
    assert_eq!(entries("--namespace shop --kind Service,widgets.example.com")?, 4);
    assert_eq!(entries("--namespace shop --exclude /registry/p --exclude /registry/n")?, 5);
    assert_eq!(cairn(&format!("diff --kind secrets --from {good}"))?.ok()?, format!("+ {OTHER}\n"));
    ensure!(!cairn("log --kind leases")?.ok()?.contains("undo"));
    ensure!(cairn(&format!("undo --kind leases --to {good} --dry-run"))?.ok()?.contains("1 deleted"));
    let all = cairn(&format!("undo /registry/ --to {good} --dry-run"))?.ok()?;
    ensure!(all.contains("1 Lease or Event is left alone") && !all.contains(LEASE), "{all}");

    let line = printed_after(&cairn(&format!("log {CLAIM}"))?.ok()?, "undo: ")?;
    run(&line)?.fails_with("unable to use 1 object")?;
    let claim = run(&format!("{line} --force"))?.ok()?;
    assert_eq!(registry(client).await?[CLAIM], object(false));
    run(&printed_after(&claim, "To undo this undo: ")?)?.ok()?;
    let line = printed_after(&cairn(&format!("log {NAMESPACE}"))?.ok()?, "undo: ")?;
    // The two undos above have written the claim after the deletion.
    let plan = run(&format!("{line} --overwrite {CLAIM} --dry-run"))?.ok()?;
    let done = run(&printed_after(&plan, "To write it: ")?)?.ok()?;
    assert_eq!(registry(client).await?, wanted);
    run(&printed_after(&done, "To undo this undo: ")?)?.ok()?;
    assert_eq!(Vec::from_iter(registry(client).await?.into_keys()), [LEASE, OTHER]);

    client.compact(marked, None).await?;
    cairn(&format!("undo {CLAIM} --to {marked} --yes"))?.fails_with("Kubernetes would delete it again")?;
    assert_eq!(count(client, CLAIM).await?, 0);
    cairn(&format!("undo {CLAIM} --to {marked} --yes --force --overwrite {CLAIM}"))?.ok()?;
    assert_eq!(registry(client).await?[CLAIM], object(true));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_lease_is_left_alone_under_any_etcd_prefix() -> Result<()> {
    const LEASE: &str = "/kubernetes.io/leases/kube-system/kube-scheduler";
    const SECRET: &str = "/kubernetes.io/secrets/leases/db";
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    let cairn = |line: &str| run(&format!("cairn {line} --endpoints {}", server.endpoint()))?.ok();
    let good = put(client, SECRET, &object(false)).await?;
    put(client, LEASE, &object(false)).await?;
    ensure!(!cairn(&format!("log {LEASE}"))?.contains("undo"));
    for prefix in ["/kubernetes.io/", "/kubernetes.io", "/", "''"] {
        client.delete(SECRET, None).await?;
        let done = cairn(&format!("undo {prefix} --to {good} --yes"))?;
        ensure!(done.contains("1 put back, 0 changed, 0 deleted") && done.contains("1 Lease"), "{done}");
    }
    assert_eq!(count(client, "/kubernetes.io/").await?, 2);
    for named in ["/kubernetes.io/leases/", "/kubernetes.io/ --kind leases"] {
        ensure!(cairn(&format!("undo {named} --to {good} --dry-run"))?.contains("1 deleted"), "{named}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_outlasts_a_deletion_that_is_under_way() -> Result<()> {
    const NAMESPACE: &str = "/registry/namespaces/shop";
    let [early, marked, late, edited] =
        ["a", "b", "c", "d"].map(|name| format!("/registry/secrets/shop/{name}"));
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    let cairn = |line: &str| run(&format!("cairn {line} --endpoints {}", server.endpoint()));
    let mut good = 0;
    for key in [NAMESPACE, &early, &marked, &late, &edited] {
        good = put(client, key, &object(false)).await?;
    }
    put(client, NAMESPACE, &object(true)).await?;
    client.delete(early.as_str(), None).await?;
    let alone = cairn(&format!("undo --kind secrets --to {good} --force --dry-run"))?.ok()?;
    ensure!(alone.contains(&format!("will be deleted again, because it belongs to {NAMESPACE}")), "{alone}");
    let plan = cairn("undo --namespace shop --dry-run")?.ok()?;
    ensure!(plan.contains("1 would be put back, 1 changed") && !plan.contains("again"), "{plan}");

    // The controller goes on, and other clients write too.
    put(client, marked.as_str(), &object(true)).await?;
    client.delete(late.as_str(), None).await?;
    put(client, edited.as_str(), &object(false).replace("Any", "Edited")).await?;
    put(client, "/registry/secrets/shop/new", &object(false)).await?;
    let before = registry(client).await?;
    let done = run(&printed_after(&plan, "To write it: ")?)?.ok()?;
    ensure!(done.contains("2 put back, 2 changed, 0 deleted"), "{done}");
    let mut wanted = before.clone();
    wanted.extend([NAMESPACE, &early, &marked, &late].map(|key| (key.to_owned(), object(false))));
    assert_eq!(registry(client).await?, wanted);
    cairn("undo --namespace shop")?.fails_with(&format!("add --to {good} --only-deleted"))?;
    ensure!(cairn(&format!("get {NAMESPACE} --yaml"))?.ok()?.contains("\nkind: Any\n"));
    run(&printed_after(&done, "To undo this undo: ")?)?.ok()?;
    assert_eq!(registry(client).await?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_owner_is_refused_and_misspelled_names_get_a_warning() -> Result<()> {
    const OWNER: &str = "/registry/example.com/widgets/shop/one";
    const DEPENDENT: &str = "/registry/configmaps/shop/one";
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    let cairn = |line: &str| run(&format!("cairn {line} --endpoints {}", server.endpoint()));
    let reference = r#"{"apiVersion":"example.com/v1","kind":"Widget","name":"one","uid":"1"}"#;
    put(client, OWNER, &object(false).replace(r#""name":"a""#, r#""uid":"1""#)).await?;
    let dependent = object(false).replace(r#""name":"a""#, &format!(r#""ownerReferences":[{reference}]"#));
    let good = put(client, DEPENDENT, &dependent).await?;
    let is_doomed = |selection: &str| {
        let Ran { code, out: plan, .. } = cairn(&format!("undo {selection} --to {good} --dry-run"))?;
        ensure!(plan.contains(&format!("put back     {DEPENDENT}")), "{plan}");
        assert_eq!(
            code == 1,
            plan.contains(&format!("will be deleted again, because it belongs to {OWNER}")),
            "{plan}"
        );
        Ok(code == 1)
    };
    client.delete(DEPENDENT, None).await?;
    ensure!(!is_doomed("--kind cm")?);
    client.delete(OWNER, None).await?;
    ensure!(is_doomed("--kind cm")? && !is_doomed("--namespace shop")?);

    for command in ["log", "diff --from 1", "undo --to 1"] {
        ensure!(cairn(&format!("{command} --namespace shpo"))?.err.contains("in the namespace shpo"));
        let warnings = cairn(&format!("{command} --namespace shop --kind cm,widgets,wdigets"))?.err;
        ensure!(
            warnings.matches("No stored object").count() == 1 && warnings.contains("wdigets"),
            "{warnings}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_is_restored_from_any_backup_during_its_deletion() -> Result<()> {
    const NAMESPACE: &str = "/registry/namespaces/shop";
    const SECRET: &str = "/registry/secrets/shop/db";
    let directory = tempfile::tempdir()?;
    let backups = tempfile::tempdir()?;
    let url = format!("--backup-url=file://{}", backups.path().display());
    let server = Server::start(directory.path(), &[&url])?;
    let client = &mut server.client().await?;
    let cairn = |line: &str| run(&format!("cairn {line} --endpoints {}", server.endpoint()));
    for key in [NAMESPACE, SECRET] {
        put(client, key, &object(false)).await?;
    }
    let wanted = registry(client).await?;
    cairn("backup now")?.ok()?;
    put(client, NAMESPACE, &object(true)).await?;
    client.delete(SECRET, None).await?;
    // The controller updates the status.
    let during = put(client, NAMESPACE, &object(true)).await?;
    client.delete(NAMESPACE, None).await?;
    let after = put(client, "other", "v").await?;
    cairn("backup now")?.ok()?;
    client.compact(after, None).await?;

    let undo = |to: i64| cairn(&format!("undo --namespace shop --to {to} {url} --dry-run"));
    ensure!(undo(after)?.err.contains("choose an earlier --to"));
    let plan = wait_for("the increment", async || undo(during).ok()?.ok().ok()).await?;
    run(&printed_after(&plan, "To write it: ")?)?.ok()?;
    assert_eq!(registry(client).await?, wanted);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_expires_during_the_prompt_is_dropped_only_on_request() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    let flags = format!("--command-timeout 1m --dial-timeout 1m --endpoints {}", server.endpoint());
    let live = client.lease_grant(600, None).await?.id();
    for (flag, code, message, leases) in [
        ("", 1, "1 key is left out because the lease is gone", &[live, 0][..]),
        ("--without-lease", 0, "1 key that had a lease will never expire", &[0, live, 0]),
    ] {
        let ending = client.lease_grant(600, None).await?.id();
        for (key, lease) in [("/a/ending", ending), ("/a/live", live)] {
            client.put(key, "v", Some(PutOptions::new().with_lease(lease))).await?;
        }
        let to = put(client, "/a/plain", "v").await?;
        client.delete("/a/", Some(DeleteOptions::new().with_prefix())).await?;
        let undo = until_question(&format!("cairn undo /a/ --to {to} --include-leased {flag} {flags}"))?;
        client.lease_revoke(ending).await?;
        let ran = type_and_wait(undo, "y\n")?;
        ensure!(ran.code == code && ran.out.contains(message), "{ran:?}");
        let found = client.get("/a/", Some(GetOptions::new().with_prefix())).await?;
        assert_eq!(Vec::from_iter(found.kvs().iter().map(etcd_client::KeyValue::lease)), leases);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_writes_nothing_after_a_reconnection_if_its_history_is_compacted() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let client = &mut server.client().await?;
    let to = put(client, "/shop/a", "good").await?;
    put(client, "/shop/b", "bad").await?;
    let flags = format!("--command-timeout 1m --dial-timeout 1m --endpoints {}", server.endpoint());
    let undo = until_question(&format!("cairn undo /shop/ --to {to} {flags}"))?;
    let newest = put(client, "/other", "v").await?;
    client.compact(newest, None).await?;
    let server = server.kill()?.start()?;
    let ran = type_and_wait(undo, "y\n")?;
    ensure!(ran.code == 1 && ran.out.contains("the revisions to compare are compacted"), "{ran:?}");
    assert_eq!(count(&mut server.client().await?, "/shop/").await?, 2);
    Ok(())
}
