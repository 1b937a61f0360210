//! Replicas of real processes: what they serve, how they change their source, and whom they refuse.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, GetOptions, LockOptions, Permission, PutOptions, WatchOptions};
use tests::support::{get, refusal, retry};
use tests::{Cluster, Link, Plan, System, TIMEOUT, connect_as, wait_for};

use crate::members::{segments, wait_for_release};

/// Runs `cairn` with an endpoint. Returns whether it succeeded, and all that it printed.
pub(crate) fn cairn(cluster: &Cluster, at: usize, line: &str) -> Result<(bool, String)> {
    let output = Command::new(tests::binary())
        .args(line.split(' '))
        .args(["--endpoints", &cluster.endpoint(at)])
        .output()?;
    Ok((
        output.status.success(),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
    ))
}

/// The status and the body at an HTTP path.
pub(crate) fn page(cluster: &Cluster, at: usize, path: &str) -> Option<(u16, String)> {
    let port = cluster.endpoint(at).rsplit_once(':')?.1.parse().ok()?;
    get(port, path).ok().map(|response| (response.status, response.body))
}

/// Waits until `/readyz` fails with these words.
pub(crate) async fn until_unready(cluster: &Cluster, at: usize, words: &str) -> Result<()> {
    let fails =
        async || page(cluster, at, "/readyz").filter(|(status, body)| *status == 503 && body.contains(words));
    wait_for(words, fails).await.map(drop).with_context(|| cluster.log_tails())
}

/// Waits until a linearizable read of `key` succeeds, and returns its value.
pub(crate) async fn value(cluster: &Cluster, at: usize, key: &str) -> Result<Option<String>> {
    let read =
        wait_for("a read succeeds", async || cluster.client(&[at]).await.ok()?.get(key, None).await.ok())
            .await;
    let read = read.with_context(|| cluster.log_tails())?;
    Ok(read.kvs().first().map(|pair| String::from_utf8_lossy(pair.value()).into_owned()))
}

/// The names, times and lengths of all files below a directory.
fn files(directory: &Path) -> Vec<(String, u32)> {
    let mut found = Vec::new();
    for path in std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let length = path.metadata().map_or(0, |metadata| metadata.len() as u32);
        found.push((
            format!("{} {:?}", path.display(), path.metadata().and_then(|metadata| metadata.modified()).ok()),
            length,
        ));
        found.extend(files(&path));
    }
    found.sort();
    found
}

/// Starts a process that must exit with these words in its log, and leave its directory as it is.
pub(crate) async fn refuses_to_start(cluster: &mut Cluster, at: usize, words: &str) -> Result<()> {
    let before = files(cluster.data_directory(at));
    let logged = cluster.log(at).len();
    cluster.start_member(at)?;
    ensure!(cluster.ended(at).await?.code() == Some(1));
    ensure!(cluster.log(at)[logged..].contains(words), "{words} is missing: {}", cluster.log_tails());
    ensure!(files(cluster.data_directory(at)) == before, "the directory has changed");
    Ok(())
}

pub(crate) async fn renew(client: &mut Client, lease: i64) -> Result<i64> {
    let (mut keeper, mut renewed) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    Ok(renewed.message().await?.context("a response")?.ttl())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_of_a_replica_serves_every_kind_of_request() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(3)).await?;
    let mut member = cluster.client(&[0]).await?;
    member.put("before", "1", None).await?;
    let follower = (cluster.leader().await? + 1) % 3;
    let upper = cluster.add_replica(&[follower]).await?;
    let lower = cluster.add_replica(&[upper]).await?;
    let mut client = cluster.client(&[lower]).await?;

    let mut watch = client.watch("k", Some(WatchOptions::new().with_prefix())).await?;
    watch.message().await?;
    let serializable = || Some(GetOptions::new().with_serializable());
    for round in 0..20 {
        let written = member.put("k1", round.to_string(), None).await?.header().unwrap().revision();
        assert_eq!(client.get("k1", None).await?.kvs()[0].mod_revision(), written, "a stale read");
        let written = client.put("k2", round.to_string(), None).await?.header().unwrap().revision();
        assert_eq!(
            client.get("k2", serializable()).await?.kvs()[0].mod_revision(),
            written,
            "acknowledged too early"
        );
    }
    let mut revisions = Vec::new();
    while revisions.len() < 40 {
        revisions.extend(
            watch.message().await?.unwrap().events().iter().map(|event| event.kv().unwrap().mod_revision()),
        );
    }
    assert_eq!(revisions, (3..43).collect::<Vec<i64>>());

    let lease = client.lease_grant(600, None).await?.id();
    client.put("leased", "", Some(PutOptions::new().with_lease(lease))).await?;
    assert_eq!(renew(&mut client, lease).await?, 600);
    assert_eq!(client.lease_time_to_live(lease, None).await?.granted_ttl(), 600);
    assert_eq!(client.lease_time_to_live(lease + 1, None).await?.ttl(), -1);
    let lock = client.lock("lock", Some(LockOptions::new().with_lease(lease))).await?;
    client.unlock(lock.key()).await?;
    client.compact(10, None).await?;

    let listed = client.member_list().await?;
    assert_eq!(
        (listed.members()[0].client_urls(), listed.members().len()),
        (&[cluster.endpoint(lower)][..], 4)
    );
    assert!(refusal(client.member_remove(cluster.id(0)).await).1.contains("this is a replica"));
    assert_eq!(member.member_list().await?.members().len(), 3);
    cluster.wait_for_same_data(&cluster.indexes().collect::<Vec<_>>()).await?;

    let is_listed = |(_, text): &(bool, String)| text.contains("\n  m4 ") && !text.contains("not current");
    let (is_ok, status) =
        wait_for("status has the tree", async || cairn(&cluster, 0, "status").ok().filter(is_listed)).await?;
    assert!(is_ok && status.contains("\nm3 "), "{status}");
    let metrics = page(&cluster, follower, "/metrics").unwrap().1;
    assert!(metrics.contains(&format!(
        r#"cairn_replica_lag_seconds{{replica="m4",replica_id="{:x}""#,
        cluster.id(lower)
    )));

    // After a restart it goes on from its own disk.
    cluster.kill(lower)?;
    member.put("while-down", "1", None).await?;
    cluster.restart(lower).await?;
    assert_eq!(value(&cluster, lower, "while-down").await?.as_deref(), Some("1"));
    assert_eq!(cluster.log(lower).matches("snapshot-index").count(), 1, "{}", cluster.log(lower));
    cluster.terminate(lower).await
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_and_logins_keep_the_identity_of_their_caller() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1).flags(&["--bcrypt-cost=4"])).await?;
    let replica = cluster.add_replica(&[0]).await?;
    let mut anonymous = cluster.client(&[replica]).await?;
    let endpoints = cluster.endpoints(&[replica]);
    for name in ["root", "ann"] {
        anonymous.user_add(name, "password", None).await?;
        anonymous.role_add(name).await?;
        anonymous.user_grant_role(name, name).await?;
    }
    anonymous.role_grant_permission("ann", Permission::read_write("own")).await?;
    cluster.client(&[0]).await?.auth_enable().await?;

    assert!(refusal(anonymous.put("own", "", None).await).1.contains("user name is empty"));
    let mut ann = connect_as(Some(("ann", "password")), &endpoints, TIMEOUT).await?;
    ann.put("own", "1", None).await?;
    assert!(refusal(ann.put("other", "1", None).await).1.contains("permission denied"));
    let mut root = connect_as(Some(("root", "password")), &cluster.endpoints(&[0]), TIMEOUT).await?;
    root.user_revoke_role("ann", "ann").await?;
    assert!(ann.put("own", "2", None).await.is_err() && ann.get("own", None).await.is_err());

    // The replica checks the password itself when the source is lost.
    cluster.kill(0)?;
    for (user, words) in [
        ("", "log in"),
        (" --user=ann:password", "role root"),
        (" --user=root:wrong", "authentication failed"),
    ] {
        let (is_ok, text) = cairn(&cluster, replica, &format!("replica promote{user}"))?;
        assert!(!is_ok && text.contains(words), "{text}");
    }
    let (is_ok, text) = cairn(&cluster, replica, "replica promote --failover --user=root:password")?;
    assert!(is_ok, "{text}");
    let mut root = connect_as(Some(("root", "password")), &endpoints, TIMEOUT).await?;
    assert_eq!(root.get("own", None).await?.kvs()[0].value(), b"1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_changes_its_source_and_fails_when_it_is_cut_off() -> Result<()> {
    // A watch that requires a leader ends after three election timeouts without one.
    let mut cluster =
        Cluster::start_with_secret(Plan::of(1).quick_elections().flags(&["--replica-max-lag=3s"])).await?;
    let top = cluster.add_replica(&[0]).await?;
    let upper = cluster.add_replica(&[top]).await?;
    let lower = cluster.add_replica(&[upper, 0]).await?;
    let mut member = cluster.client(&[0]).await?;
    member.put("key", "1", None).await?;
    assert_eq!(value(&cluster, upper, "key").await?.as_deref(), Some("1"));
    let options = etcd_client::ConnectOptions::new().with_require_leader(true);
    let mut demanding = Client::connect([cluster.endpoint(upper)], Some(options)).await?;
    let mut watch = retry("a watch is opened", async || demanding.watch("key", None).await).await?;
    watch.message().await?;

    cluster.pause(top)?;
    member.put("key", "2", None).await?;
    assert_eq!(value(&cluster, lower, "key").await?.as_deref(), Some("2"));
    until_unready(&cluster, upper, "this replica is not current").await?;
    assert!(refusal(watch.message().await).1.contains("no leader"));
    let mut client = cluster.client(&[upper]).await?;
    assert!(refusal(client.get("key", None).await).1.contains("no leader"));
    assert!(refusal(client.put("key", "3", None).await).1.contains("no leader"));
    assert_eq!(client.get("key", Some(GetOptions::new().with_serializable())).await?.kvs()[0].value(), b"1");
    assert_eq!(page(&cluster, upper, "/livez").unwrap().0, 200);

    cluster.resume(top)?;
    assert_eq!(value(&cluster, upper, "key").await?.as_deref(), Some("2"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_replica_holds_back_no_more_log_than_data_and_catches_up_by_a_snapshot() -> Result<()> {
    let flags = ["--snapshot-count=1", "--snapshot-catchup-entries=1", "--unsafe-no-fsync"];
    let mut cluster = Cluster::start_with_secret(Plan::of(1).small_segments().flags(&flags)).await?;
    let replica = cluster.add_replica(&[0]).await?;
    let mut watch = cluster.client(&[replica]).await?.watch("last", None).await?;
    watch.message().await?;
    cluster.pause(replica)?;

    let mut member = cluster.client(&[0]).await?;
    // Failed writes fill the log, and not the snapshot. They are more than the buffers of a connection hold.
    let missing_lease = || Some(PutOptions::new().with_lease(1));
    let mut old_segments = Vec::new();
    for _ in 0..12 {
        old_segments = segments(&cluster, &[0])?;
        assert!(member.put("large", vec![0; 1_400_000], missing_lease()).await.is_err());
    }
    wait_for_release(&cluster, &[0], &old_segments).await?;
    member.put("last", "1", None).await?;

    cluster.resume(replica)?;
    assert_eq!(watch.message().await?.unwrap().events().len(), 1);
    wait_for("it logs the snapshot", async || {
        cluster.log(replica).contains("applied snapshot").then_some(())
    })
    .await?;
    cluster.kill(replica)?;
    cluster.restart(replica).await?;
    cluster.wait_for_same_data(&[0, replica]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_keeps_the_log_for_a_silent_replica_while_that_is_smaller_than_the_data() -> Result<()> {
    let flags = ["--snapshot-count=1", "--snapshot-catchup-entries=1", "--unsafe-no-fsync"];
    let mut cluster = Cluster::start_with_secret(Plan::of(1).small_segments().flags(&flags)).await?;
    let mut member = cluster.client(&[0]).await?;
    let mut old_segments = Vec::new();
    for key in 0..12 {
        member.put(key.to_string(), vec![0; 1_000_000], None).await?;
        old_segments = if key == 0 { segments(&cluster, &[0])? } else { old_segments };
    }
    wait_for_release(&cluster, &[0], &old_segments).await?;
    let replica = cluster.add_replica(&[0]).await?;
    cluster.kill(replica)?;

    // More than the source has in memory.
    for _ in 0..5 {
        assert!(
            member.put("large", vec![0; 1_000_000], Some(PutOptions::new().with_lease(1))).await.is_err()
        );
    }
    // Each record of a snapshot lets the log drop segments.
    let records = || -> Option<u64> {
        let (_, metrics) = page(&cluster, 0, "/metrics")?;
        let name = "etcd_debugging_snap_save_total_duration_seconds_count ";
        metrics.lines().find_map(|line| line.strip_prefix(name))?.parse().ok()
    };
    let before = records().context("the metric is missing")?;
    wait_for("the log could have dropped them", async || {
        member.put("last", "1", None).await.ok().filter(|_| records() > Some(before + 1))
    })
    .await?;
    cluster.restart(replica).await?;
    assert_eq!(value(&cluster, replica, "last").await?.as_deref(), Some("1"));
    assert!(!cluster.log(replica).contains("fetching a snapshot"), "{}", cluster.log(replica));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_at_a_replica_outlast_a_rolling_restart_of_the_members() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(3).flags(&["--replica-max-lag=60s"])).await?;
    let replica = cluster.add_replica(&[0, 1, 2]).await?;
    let running = tokio::sync::watch::Sender::new(());
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let mut client = cluster.client_within(&[replica], TIMEOUT).await?;
        let running = running.subscribe();
        writers.spawn(async move {
            while running.has_changed().is_ok() {
                client.put("key", "", None).await?;
            }
            anyhow::Ok(())
        });
    }
    for member in 0..3 {
        cluster.terminate(member).await?;
        cluster.restart(member).await?;
    }
    drop(running);
    writers.join_all().await.into_iter().collect::<Result<()>>().with_context(|| cluster.log_tails())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_not_current_forwards_writes_and_renewals() -> Result<()> {
    let mut cluster =
        Cluster::start_with_secret(Plan::of(1).links().flags(&["--replica-max-lag=500ms"])).await?;
    let replica = cluster.add_replica(&[0]).await?;
    let lease = cluster.client(&[0]).await?.lease_grant(600, None).await?.id();
    // Each confirmation is too old when it arrives.
    cluster.links().set_both(0, replica, Link::Slow(Duration::from_millis(300)));
    until_unready(&cluster, replica, "this replica is not current").await?;
    let mut client = cluster.client(&[replica]).await?;
    retry("a write is forwarded", async || client.put("key", "1", None).await).await?;
    assert_eq!(retry("a renewal is forwarded", async || renew(&mut client, lease).await).await?, 600);
    assert_eq!(page(&cluster, replica, "/readyz").unwrap().0, 503);
    Ok(())
}

/// The archive has the directories of a planned promotion by 0.1.0: the old member, the promoted replica, and
/// another replica, which was killed before. `key` was written before and after. Most trailing zeros of the
/// WALs are left out.
#[tokio::test(flavor = "multi_thread")]
async fn directories_of_the_first_release_open_also_in_the_middle_of_a_handover() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan::of(0))?;
    let secret = cluster.directory().join("secret");
    std::fs::write(&secret, "the-secret-of-this-cluster")?;
    cluster.flags_mut().push(format!("--cluster-secret-file={}", secret.display()));
    // 0.1.0 fetches into `member.fetching`, moves a separate WAL aside, then `member`, and renames the new
    // directory.
    let fetching = "mkdir member.fetching; touch member.fetching/fetched";
    for (name, interruption) in [
        ("promoted", String::new()),
        ("following", String::new()),
        ("handed-over", fetching.to_owned()),
        ("handed-over", format!("{fetching}; cd member/wal; mkdir handed-over-1; mv *.wal handed-over-1")),
        ("handed-over", format!("{fetching}; mv member member.handed-over-0000000000000001")),
    ] {
        let at = cluster.expect_replica(if name == "promoted" { &[] } else { &[0] })?;
        let archive =
            concat!(env!("CARGO_MANIFEST_DIR"), "/processes/cluster/fixtures/promotion-0.1.0.tar.gz");
        std::fs::create_dir_all(cluster.data_directory(at))?;
        let script = format!("tar -xzf \"$0\" --strip-components=1 {name}; {interruption}");
        let mut unpack = Command::new("sh");
        ensure!(
            unpack
                .args(["-ec", &script, archive])
                .current_dir(cluster.data_directory(at))
                .status()?
                .success()
        );
        cluster.start_member(at)?;
        assert_eq!(value(&cluster, at, "key").await?.as_deref(), Some("after"), "{name}: {interruption}");
    }
    cluster.wait_for_same_data(&cluster.indexes().collect::<Vec<_>>()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn another_incarnation_another_history_and_a_source_cycle_are_refused() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1).flags(&["--replica-max-lag=1s"])).await?;
    let replica = cluster.add_replica(&[0]).await?;
    let data = cluster.data_directory(0).to_owned();
    let image = cluster.directory().join("image");
    let copy = |from: &Path, to: &Path| Command::new("cp").arg("-a").args([from, to]).status();
    cluster.terminate(0).await?;
    copy(&data, &image)?;
    cluster.restart(0).await?;
    // It refuses writes whenever it is a second behind.
    let mut client = cluster.client(&[replica]).await?;
    wait_for("a write is accepted", async || client.put("key", "kept", None).await.ok()).await?;
    let backup = cluster.directory().join("backup");
    assert!(cairn(&cluster, 0, &format!("ctl snapshot save {}", backup.display()))?.0);

    for (words, change) in
        [("a different history", "image"), ("no longer shares", "force"), ("no longer shares", "restore")]
    {
        cluster.kill(0)?;
        cluster.kill(replica)?;
        match change {
            "image" => cluster.wipe(0).and_then(|()| Ok(copy(&image, &data).map(drop)?))?,
            "force" => cluster.flags_mut().push("--force-new-cluster".to_owned()),
            _ => cluster.wipe(0).and_then(|()| cluster.restore(0, &backup, &[]))?,
        }
        cluster.restart(0).await?;
        cluster.flags_mut().retain(|flag| flag != "--force-new-cluster");
        for _ in 0..5 {
            cluster.client(&[0]).await?.put("key", "other", None).await?;
        }
        let logged = cluster.log(replica).len();
        cluster.start_member(replica)?;
        wait_for(words, async || cluster.log(replica)[logged..].contains(words).then_some(())).await?;
    }
    until_unready(&cluster, replica, "no longer shares").await?;
    // Its probes respond before it accepts clients.
    let refusal = async || {
        let (is_ok, text) =
            cairn(&cluster, replica, "ctl get key --consistency=s --command-timeout=1s").ok()?;
        assert!(!is_ok, "{text}");
        text.contains("abandoned").then_some(())
    };
    wait_for("a read is refused with the reason", refusal).await?;

    cluster.kill(replica)?;
    let upper = cluster.add_replica(&[0]).await?;
    let lower = cluster.add_replica(&[upper]).await?;
    cluster.kill(upper)?;
    // A replica that could turn to the member would never close the circle.
    cluster.kill(0)?;
    cluster.set_sources(upper, &[lower]);
    cluster.start_member(upper)?;
    let is_refused = async || {
        [upper, lower]
            .iter()
            .any(|at| cluster.log(*at).contains("must not follow each other in a circle"))
            .then_some(())
    };
    wait_for("the circle is refused", is_refused).await
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_settings_are_refused_and_change_nothing() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(2)).await?;
    let replica = cluster.expect_replica(&[0])?;
    let secret = cluster.flags_mut().pop().unwrap();
    refuses_to_start(&mut cluster, replica, "does not accept this replica's credentials").await?;
    let wrong = cluster.directory().join("wrong");
    std::fs::write(&wrong, "the-secret-of-another-cluster")?;
    cluster.flags_mut().push(format!("--cluster-secret-file={}", wrong.display()));
    refuses_to_start(&mut cluster, replica, "does not accept this replica's credentials").await?;
    *cluster.flags_mut().last_mut().unwrap() = secret;
    assert!(!cluster.data_directory(replica).exists());

    cluster.restart(replica).await?;
    cluster.terminate(replica).await?;
    cluster.set_sources(replica, &[]);
    refuses_to_start(&mut cluster, replica, "the data directory of a replica").await?;
    cluster.set_sources(replica, &[replica]);
    refuses_to_start(&mut cluster, replica, "no peer URL other than this replica's own").await?;
    cluster.kill(1)?;
    cluster.set_sources(1, &[0]);
    refuses_to_start(&mut cluster, 1, "the data directory of a member").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn etcd_is_no_source_and_neither_is_a_cluster_with_etcd() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan { systems: vec![System::Etcd, System::Cairn], ..Plan::of(2) })?;
    cluster.start_member(0)?;
    let file = cluster.directory().join("secret");
    std::fs::write(&file, "the-secret-of-this-cluster")?;
    cluster.flags_mut().push(format!("--cluster-secret-file={}", file.display()));
    cluster.restart(1).await?;
    let replica = cluster.expect_replica(&[0])?;
    refuses_to_start(&mut cluster, replica, "cannot be a source: it runs etcd").await?;
    cluster.set_sources(replica, &[1]);
    refuses_to_start(&mut cluster, replica, "has a member m0 that runs etcd").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_certificate_is_enough_and_an_open_peer_port_is_not() -> Result<()> {
    let directory = tempfile::tempdir()?;
    crate::tls::certificates(directory.path());
    let mut cluster = Cluster::start(Plan::of(1).security(directory.path().to_owned())).await?;
    let replica = cluster.add_replica(&[0]).await?;
    cluster.client(&[replica]).await?.put("key", "1", None).await?;

    // The certificates of another CA are a refusal, and not a source that is down.
    let other = tempfile::tempdir()?;
    crate::tls::certificates(other.path());
    let mut foreign = Cluster::prepare(Plan::of(0).security(other.path().to_owned()))?;
    foreign.flags_mut().push(format!("--replica-of={}", cluster.advertised_peer(0)));
    let replica = foreign.expect_replica(&[])?;
    foreign.start_member(replica)?;
    assert!(!foreign.ended(replica).await?.success());
    assert!(foreign.log(replica).contains("that each side trusts"), "{}", foreign.log(replica));

    // Self-signed certificates prove nothing.
    let mut cluster = Cluster::start(Plan::of(1).auto_tls()).await?;
    let replica = cluster.expect_replica(&[0])?;
    cluster.start_member(replica)?;
    assert!(
        !cluster.ended(replica).await?.success()
            && cluster.log(replica).contains("this replica's credentials")
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_serves_watches_and_linearizable_reads_with_its_flag() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(1).flags(&["--learner-reads"])).await?;
    let learner = cluster.add(System::Cairn, true).await?;
    cluster.restart(learner).await?;
    let mut client = cluster.client(&[learner]).await?;
    let mut watch = client.watch("key", None).await?;
    watch.message().await?;
    cluster.client(&[0]).await?.put("key", "1", None).await?;
    assert_eq!(client.get("key", None).await?.kvs().len(), 1);
    assert_eq!(watch.message().await?.unwrap().events().len(), 1);
    assert!(refusal(client.put("key", "2", None).await).1.contains("not supported for learner"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_whose_data_differ_fetches_them_again() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let replica = cluster.add_replica(&[0]).await?;
    let data = cluster.data_directory(0).to_owned();
    let image = cluster.directory().join("image");
    cluster.terminate(0).await?;
    Command::new("cp").arg("-a").args([&data, &image]).status()?;
    // Two histories that differ in one value. Their last entries are equal, so the log shows nothing.
    for text in ["wrong", "right"] {
        cluster.wipe(0)?;
        Command::new("cp").arg("-a").args([&image, &data]).status()?;
        cluster.restart(0).await?;
        cluster.client(&[0]).await?.put("key", text, None).await?;
        cluster.terminate(0).await?;
        cluster.restart(0).await?;
        cluster.client(&[0]).await?.get("key", None).await?;
        if text == "wrong" {
            assert_eq!(value(&cluster, replica, "key").await?.as_deref(), Some(text));
            cluster.terminate(replica).await?;
            cluster.terminate(0).await?;
        }
    }
    cluster.start_member(replica)?;
    wait_for("it has the cluster's value", async || {
        value(&cluster, replica, "key").await.ok()?.filter(|found| found == "right")
    })
    .await
    .with_context(|| cluster.log_tails())?;
    assert!(cluster.log(replica).contains("differs from the cluster's"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it needs the last release in CAIRN_RELEASED_BIN"]
async fn a_tree_of_two_releases_follows_a_move_and_its_directories_open_in_both() -> Result<()> {
    let released = std::env::var_os("CAIRN_RELEASED_BIN").context("CAIRN_RELEASED_BIN is not set")?;
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let old = cluster.expect_replica(&[standby])?;
    cluster.set_binary(old, Some(released.clone().into()));
    cluster.restart(old).await?;
    let new = cluster.add_replica(&[old]).await?;
    assert!(cairn(&cluster, standby, "replica promote --planned")?.0);
    for (round, binary) in [Some(released.clone()), None, Some(released)].into_iter().enumerate() {
        cluster.client(&[standby]).await?.put("key", round.to_string(), None).await?;
        assert_eq!(value(&cluster, new, "key").await?, Some(round.to_string()));
        cluster.terminate(old).await?;
        cluster.set_binary(old, binary.map(Into::into));
        cluster.restart(old).await?;
    }
    cluster.wait_for_same_data(&[standby, old, new]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it needs the last release in CAIRN_RELEASED_BIN"]
async fn siblings_of_two_releases_do_not_block_a_promotion() -> Result<()> {
    let released = std::env::var_os("CAIRN_RELEASED_BIN").context("CAIRN_RELEASED_BIN is not set")?;
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let old = cluster.expect_replica(&[0])?;
    cluster.set_binary(old, Some(released.into()));
    cluster.restart(old).await?;
    let standby = cluster.add_replica(&[0]).await?;
    cluster.kill(0)?;
    let (is_ok, text) = cairn(&cluster, standby, "replica promote --failover")?;
    assert!(is_ok, "{text}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it needs the last release in CAIRN_RELEASED_BIN"]
async fn a_cluster_and_a_standby_of_two_releases_move_in_both_directions() -> Result<()> {
    let released = std::env::var_os("CAIRN_RELEASED_BIN").context("CAIRN_RELEASED_BIN is not set")?;
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let old = cluster.expect_replica(&[0])?;
    cluster.set_binary(old, Some(released.into()));
    cluster.restart(old).await?;
    let reader = cluster.add_replica(&[0, old]).await?;
    for (round, (from, to)) in [(0, old), (old, 0)].into_iter().enumerate() {
        let (is_ok, text) = cairn(&cluster, to, "replica promote --planned")?;
        assert!(is_ok, "{text}");
        cluster.client(&[to]).await?.put("key", round.to_string(), None).await?;
        for at in [from, reader] {
            assert_eq!(value(&cluster, at, "key").await?, Some(round.to_string()));
        }
    }
    cluster.wait_for_same_data(&[0, old, reader]).await.map(drop)
}

/// The balancer leads each connection to another member, and its delay makes requests overlap.
#[tokio::test(flavor = "multi_thread")]
async fn a_distant_replica_follows_members_behind_a_load_balancer() -> Result<()> {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    let mut cluster = Cluster::start_with_secret(Plan::of(3)).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let replica = cluster.expect_replica(&[])?;
    cluster.set_source_urls(replica, &[format!("http://{}", listener.local_addr()?)]);
    let members = [0, 1, 2].map(|at| cluster.advertised_peer(at).replace("http://", ""));
    tokio::spawn(async move {
        for member in members.iter().cycle() {
            let (mut requests, mut to_replica) = listener.accept().await?.0.into_split();
            let (mut responses, mut to_member) = TcpStream::connect(member).await?.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut responses, &mut to_replica).await });
            tokio::spawn(async move {
                let mut bytes = Vec::with_capacity(1 << 16);
                while tokio::io::AsyncReadExt::read_buf(&mut requests, &mut bytes).await? > 0 {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    to_member.write_all(&bytes).await?;
                    bytes.clear();
                }
                anyhow::Ok(())
            });
        }
        anyhow::Ok(())
    });
    let mut client = cluster.client(&[0]).await?;
    for key in 0..6 {
        client.put(key.to_string(), vec![key; 1 << 20], None).await?;
    }
    cluster.restart(replica).await?;
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let mut client = cluster.client_within(&[replica], TIMEOUT).await?;
        writers.spawn(async move {
            for _ in 0..10 {
                client.put("counted", "", None).await?;
            }
            anyhow::Ok(())
        });
    }
    writers.join_all().await.into_iter().collect::<Result<()>>().with_context(|| cluster.log_tails())?;
    ensure!(client.get("counted", None).await?.kvs()[0].version() == 40);
    Ok(())
}
