//! Members that are removed, join, are promoted, and return after missing many entries.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use etcd_client::{AlarmAction, AlarmType, Client, GetOptions, PutOptions};
use tests::support::{count, get, refusal};
use tests::{Cluster, Plan, System, TIMEOUT, wait_for};
use tokio::task::JoinSet;

use crate::load::Load;

const WRITES: u64 = 100;
/// gRPC's codes.
const FAILED_PRECONDITION: i32 = 9;
const UNAVAILABLE: i32 = 14;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_is_replaced_under_load() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    load.progress(WRITES).await?;
    cluster.make_leader(0).await?;
    cluster.kill(0)?;
    replace(&mut cluster, 0).await?;
    load.progress(WRITES).await?;
    cluster.make_leader(2).await?;
    cluster.pause(1)?;
    replace(&mut cluster, 1).await?;
    load.progress(WRITES).await?;
    load.finish(&cluster, &[2, 3, 4]).await?;
    // All members that the clients knew are removed.
    replace(&mut cluster, 2).await?;
    cluster.wait_for_same_data(&[3, 4, 5]).await?;
    cluster.client(&[3]).await?.put("all", "new", None).await?;
    Ok(())
}

async fn replace(cluster: &mut Cluster, leaving: usize) -> Result<()> {
    let runs = cluster.running().contains(&leaving);
    cluster.remove(leaving).await?;
    if runs {
        cluster.ended(leaving).await?;
    }
    let joining = cluster.add(System::under_test(), false).await?;
    cluster.start_member(joining)?;
    let running: Vec<usize> = cluster.running().into_iter().filter(|index| *index != leaving).collect();
    cluster.leader_of(&running).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_stops_and_logs_the_reason() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    load.progress(WRITES).await?;
    let leader = cluster.leader().await?;
    let follower = cluster.others(leader)[0];
    let says_why = |cluster: &Cluster, index: usize| {
        let log = cluster.log(index);
        assert!(log.contains("permanently removed from the cluster"), "{}", cluster.log_tails());
    };
    cluster.remove(follower).await?;
    cluster.ended(follower).await?;
    says_why(&cluster, follower);
    load.progress(WRITES).await?;

    let third = cluster.others(leader).into_iter().find(|index| *index != follower).context("a third")?;
    load.finish(&cluster, &[leader, third]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_leader_transfers_its_leadership_and_stops() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    load.progress(WRITES).await?;
    let leader = cluster.leader().await?;
    let others = cluster.others(leader);
    cluster.remove(leader).await?;
    cluster.ended(leader).await?;
    let log = cluster.log(leader);
    assert!(log.contains("permanently removed from the cluster"), "{}", cluster.log_tails());
    cluster.leader_of(&others).await?;
    load.progress(WRITES).await?;
    load.finish(&cluster, &others).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_catches_up_before_it_is_promoted() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    load.progress(WRITES).await?;
    let learner = cluster.add(System::under_test(), true).await?;
    let mut client = cluster.client(&[0, 1, 2]).await?;
    // The learner does not run yet.
    let early = refusal(client.member_promote(cluster.id(learner)).await);
    let text = "etcdserver: can only promote a learner member which is in sync with leader";
    assert_eq!(early, (FAILED_PRECONDITION, text.to_owned()));

    cluster.start_member(learner)?;
    cluster.ready().await?;
    let status = wait_for("the learner answers", async || cluster.status(learner).await).await?;
    assert!(status.is_learner());
    let mut at_learner = cluster.client(&[learner]).await?;
    let refused = refusal(at_learner.put("k", "v", None).await);
    // etcd 3.5 answers `Unavailable`.
    let code = if System::under_test() == System::Etcd { UNAVAILABLE } else { FAILED_PRECONDITION };
    assert_eq!(refused, (code, "etcdserver: rpc not supported for learner".to_owned()));
    at_learner.get("k", Some(GetOptions::new().with_serializable())).await?;

    let id = cluster.id(learner);
    wait_for("the learner is promoted", async || client.member_promote(id).await.ok()).await?;
    wait_for("the learner is a voter", async || {
        cluster.status(learner).await.filter(|status| !status.is_learner())
    })
    .await?;
    let again = refusal(client.member_promote(id).await);
    assert_eq!(again.1, "etcdserver: can only promote a learner member");

    // Four voters need a quorum of three, so the promoted one must count.
    let leader = cluster.leader().await?;
    let gone = cluster.others(leader).into_iter().find(|index| *index != learner).context("a follower")?;
    cluster.kill(gone)?;
    load.progress(WRITES).await?;
    cluster.restart(gone).await?;
    load.finish(&cluster, &[0, 1, 2, learner]).await?;
    Ok(())
}

/// Members with these flags keep few entries in their memory.
pub(crate) fn keep_few_entries(plan: Plan) -> Plan {
    match System::under_test() {
        System::Cairn => plan.flags(&KEEP_FEW_ENTRIES),
        // etcd 3.5.1 always keeps 5000 entries before a snapshot.
        System::Etcd | System::LaterEtcd => plan.flags(&["--snapshot-count", "1000"]),
    }
}

/// The flags for that in Cairn.
pub(crate) const KEEP_FEW_ENTRIES: [&str; 2] = ["--snapshot-count=10", "--snapshot-catchup-entries=100"];

/// Writes so much that a member without these entries needs a snapshot. The plan must keep few entries, in
/// small segments.
pub(crate) async fn fill_too_much(cluster: &Cluster, indexes: &[usize]) -> Result<()> {
    if cluster.system(indexes[0]) != System::Cairn {
        return fill(cluster, indexes, 7_000, 100).await;
    }
    let segments = segments(cluster, indexes)?;
    fill(cluster, indexes, 500, 4_000).await?;
    wait_for_release(cluster, indexes, &segments).await
}

/// The WAL segments that these members of Cairn have now.
pub(crate) fn segments(cluster: &Cluster, indexes: &[usize]) -> Result<Vec<PathBuf>> {
    let mut segments = Vec::new();
    for &index in indexes {
        for file in std::fs::read_dir(cluster.data_directory(index).join("member/wal"))? {
            segments.push(file?.path());
        }
    }
    segments.retain(|path| path.extension().is_some_and(|kind| kind == "wal"));
    Ok(segments)
}

/// Waits until full segments are deleted, so that their entries can no longer be sent to a member that is
/// behind. It writes meanwhile, since a member deletes segments only after a flush of new entries.
pub(crate) async fn wait_for_release(
    cluster: &Cluster,
    indexes: &[usize],
    segments: &[PathBuf],
) -> Result<()> {
    let mut client = cluster.client(indexes).await?;
    wait_for("the segments are released", async || {
        client.put("filler", "", None).await.ok()?;
        segments.iter().all(|segment| !segment.exists()).then_some(())
    })
    .await
}

/// Puts so many values of so many bytes, several at a time.
pub(crate) async fn fill(cluster: &Cluster, indexes: &[usize], puts: usize, length: usize) -> Result<()> {
    const AT_ONCE: usize = 64;
    let mut writers = JoinSet::new();
    for number in 0..AT_ONCE {
        // Each put waits for all that are before it.
        let mut client: Client = cluster.client_within(&[indexes[number % indexes.len()]], TIMEOUT).await?;
        writers.spawn(async move {
            for put in (number..puts).step_by(AT_ONCE) {
                let key = format!("fill/{}", put % 5_000);
                client.put(key, vec![b'x'; length], None).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(writer) = writers.join_next().await {
        writer??;
    }
    Ok(())
}

/// The number of snapshots that a member has received, by its metrics.
pub(crate) fn snapshots_received(cluster: &Cluster, index: usize) -> Result<usize> {
    metric(cluster, index, "etcd_network_snapshot_receive_success")
}

/// The sum of a metric over all its labels.
pub(crate) fn metric(cluster: &Cluster, index: usize, name: &str) -> Result<usize> {
    let endpoint = cluster.endpoint(index);
    let (_, port) = endpoint.rsplit_once(':').context("a port")?;
    let metrics = get(port.parse()?, "/metrics")?.body;
    let values = metrics.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(['{', ' ']));
    let counts = values.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    Ok(counts.sum::<f64>() as usize)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_far_behind_receives_a_snapshot() -> Result<()> {
    let more = count("CAIRN_TEST_MISSED_ENTRIES", 0);
    let mut cluster = Cluster::start(keep_few_entries(Plan::of(3).small_segments())).await?;
    let (leader, term) = cluster.leader_and_term_of(&[0, 1, 2]).await?;
    let follower = cluster.others(leader)[0];
    let others = cluster.others(follower);
    let mut client = cluster.client(&others).await?;
    let lease = client.lease_grant(3_600, None).await?.id();
    client.put("leased", "v", Some(PutOptions::new().with_lease(lease))).await?;
    cluster.kill(follower)?;
    fill(&cluster, &others, more, 100).await?;
    fill_too_much(&cluster, &others).await?;
    let load = Load::start(&cluster, &others);
    load.progress(WRITES).await?;
    let begun = std::time::Instant::now();
    cluster.restart(follower).await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    println!("the same data again {:?} after its start", begun.elapsed());
    let received = snapshots_received(&cluster, follower)?;
    match System::under_test() {
        System::Cairn => assert_eq!(received, 1, "{}", cluster.log_tails()),
        System::Etcd | System::LaterEtcd => assert!(received > 0, "{}", cluster.log_tails()),
    }
    for (index, times) in [(leader, "send"), (follower, "receive")] {
        let times = format!("etcd_network_snapshot_{times}_total_duration_seconds_count");
        assert!(metric(&cluster, index, &times)? > 0, "{times}");
    }
    assert_eq!(cluster.leader_and_term_of(&[0, 1, 2]).await?, (leader, term));

    // The member has the leases, history and members of the snapshot, and can lead.
    let mut client = cluster.client(&[follower]).await?;
    assert!(client.lease_time_to_live(lease, None).await?.ttl() > 3_000);
    cluster.make_leader(follower).await?;
    client.put("led", "by it", None).await?;
    client.lease_revoke(lease).await?;
    assert_eq!(client.get("leased", None).await?.count(), 0);
    cluster.kill(follower)?;
    cluster.restart(follower).await?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    Ok(())
}

/// The missing entries are on the leader's disk, and no longer in its memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_catches_up_with_entries_from_the_leaders_disk() -> Result<()> {
    let missed = count("CAIRN_TEST_MISSED_ENTRIES", 5_000);
    let mut cluster = Cluster::start(keep_few_entries(Plan::of(3))).await?;
    let (leader, term) = cluster.leader_and_term_of(&[0, 1, 2]).await?;
    let follower = cluster.others(leader)[0];
    let others = cluster.others(follower);
    cluster.kill(follower)?;
    fill(&cluster, &others, missed, 100).await?;
    let load = Load::start(&cluster, &others);
    load.progress(WRITES).await?;
    let begun = std::time::Instant::now();
    cluster.restart(follower).await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    println!("{missed} entries missed, the same data again {:?} after its start", begun.elapsed());
    assert_eq!(cluster.leader_and_term_of(&[0, 1, 2]).await?, (leader, term));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_joins_a_cluster_with_history_is_sent_all_of_it() -> Result<()> {
    let mut cluster = Cluster::start(keep_few_entries(Plan::of(3).small_segments())).await?;
    fill_too_much(&cluster, &[0, 1, 2]).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    let joining = cluster.add(System::under_test(), false).await?;
    cluster.start_member(joining)?;
    cluster.ready().await?;
    load.progress(WRITES).await?;
    load.finish(&cluster, &[joining, 0, 1, 2]).await?;
    assert!(snapshots_received(&cluster, joining)? > 0, "{}", cluster.log_tails());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_member_does_not_disturb_the_leader() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let (leader, term) = cluster.leader_and_term_of(&[0, 1, 2]).await?;
    let follower = cluster.others(leader)[0];
    let load = Load::start(&cluster, &cluster.others(follower));
    for _ in 0..3 {
        cluster.kill(follower)?;
        load.progress(WRITES).await?;
        cluster.restart(follower).await?;
        assert_eq!(cluster.leader_and_term_of(&[0, 1, 2]).await?, (leader, term));
    }
    load.finish(&cluster, &[0, 1, 2]).await?;
    assert_eq!(cluster.leader_and_term_of(&[0, 1, 2]).await?, (leader, term));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_that_takes_a_members_id_takes_its_name() -> Result<()> {
    let plan = Plan { systems: vec![System::Cairn; 2], ..Plan::of(0) };
    let mut cluster = Cluster::start(plan.flags(&["--strict-reconfig-check=false"])).await?;
    let learner = cluster.add(System::Cairn, true).await?;
    cluster.restart(learner).await?;
    let endpoints = cluster.endpoints(&[0, 1]).join(",");
    let cairn = |line: &str| {
        let mut command = std::process::Command::new(tests::binary());
        command.args(["--endpoints", &endpoints, "--command-timeout=1m", "--dial-timeout=1m"]);
        crate::etcdctl::run(&mut command, line)
    };
    let id = format!("{:x}", cluster.id(learner));
    let promoted = wait_for("its promotion", async || cairn("member promote m2").ok()).await?;
    let updated = cairn(&format!("member update m2 --peer-urls={}", cluster.advertised_peer(learner)))?;
    assert!(promoted.contains(&id) && updated.contains(&id), "{promoted}\n{updated}");
    let follower = cluster.leader().await?.min(1) ^ 1;
    cairn(&format!("move-leader m{follower}"))?;
    assert_eq!(cluster.leader().await?, follower);
    for line in
        ["member promote", "member update --peer-urls=http://127.0.0.1:1", "member remove", "move-leader"]
    {
        let error = cairn(&format!("{line} m9")).err().context("an unknown name is accepted")?.to_string();
        assert!(error.contains("no member has the name or the hexadecimal ID \"m9\""), "{error}");
    }
    assert!(cairn("member remove m2")?.contains(&id));
    assert!(cairn("member remove m2 --if-exists")?.contains("nothing was removed"));
    Ok(())
}

#[test]
fn a_name_that_is_also_a_number_is_an_id_only_for_etcdctl() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = tests::Server::start_configured(directory.path(), |client, peer| {
        let flags = [
            "--name=db1".to_owned(),
            format!("--data-dir={}", directory.path().display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
        ];
        (flags.to_vec(), Vec::new())
    })?;
    let run = |line: &str| {
        let mut command = std::process::Command::new(tests::binary());
        command.env("ETCDCTL_ENDPOINTS", server.endpoint());
        crate::etcdctl::run(
            command.env("ETCDCTL_DIAL_TIMEOUT", "1m").env("ETCDCTL_COMMAND_TIMEOUT", "1m"),
            line,
        )
    };
    run("move-leader db1")?;
    let error = run("ctl move-leader db1").err().context("etcdctl takes a number for a name")?;
    assert!(error.to_string().contains("bad leader transferee"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_disk_was_wiped_is_refused() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    load.progress(WRITES).await?;
    let leader = cluster.leader().await?;
    let wiped = cluster.others(leader)[0];
    cluster.kill(wiped)?;
    cluster.wipe(wiped)?;
    cluster.start_member(wiped)?;
    let status = cluster.ended(wiped).await?;
    assert!(!status.success(), "{status}");
    assert!(cluster.log(wiped).contains("has already been bootstrapped"), "{}", cluster.log_tails());
    load.progress(WRITES).await?;
    load.finish(&cluster, &cluster.others(wiped)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_of_another_cluster_at_a_members_address_is_refused() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let (leader, term) = cluster.leader_and_term_of(&[0, 1, 2]).await?;
    let index = cluster.others(leader)[0];
    let others = cluster.others(index);
    let load = Load::start(&cluster, &others);
    load.progress(WRITES).await?;
    cluster.kill(index)?;
    cluster.wipe(index)?;
    // With another token, the same addresses are another cluster.
    cluster.flags_mut().extend(["--initial-cluster-token".to_owned(), "another".to_owned()]);
    cluster.start_member(index)?;
    wait_for("both sides tell of the other cluster", async || {
        let told = |index: usize| cluster.log(index).to_lowercase().contains("cluster id mismatch");
        (told(index) && others.iter().any(|&other| told(other))).then_some(())
    })
    .await
    .with_context(|| cluster.log_tails())?;
    load.progress(WRITES).await?;
    assert_eq!(cluster.leader_and_term_of(&others).await?, (leader, term));
    load.finish(&cluster, &others).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_raises_its_alarm_when_a_write_at_another_exceeds_its_quota() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let leader = cluster.leader().await?;
    let small = cluster.others(leader)[0];
    cluster.kill(small)?;
    cluster.flags_mut().push("--quota-backend-bytes=500000".to_owned());
    cluster.restart(small).await?;
    let id = cluster.client(&[small]).await?.status().await?.header().context("a header")?.member_id();
    let mut client = cluster.client(&[leader]).await?;
    client.put("large", vec![b'v'; 600_000], None).await?;
    let alarm = wait_for("the alarm is raised", async || {
        client.alarm(AlarmAction::Get, AlarmType::None, None).await.ok()?.alarms().first().cloned()
    })
    .await?;
    assert_eq!((alarm.member_id(), alarm.alarm()), (id, AlarmType::Nospace));
    let refused = client.put("k", "v", None).await.err().context("a refusal")?;
    assert!(refused.to_string().contains("database space exceeded"), "{refused}");
    Ok(())
}
