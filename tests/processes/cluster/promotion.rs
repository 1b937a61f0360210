//! `cairn replica promote`: with a lost source, and planned, where at most one side may accept writes.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use etcd_client::{GetOptions, PutOptions, WatchOptions};
use tests::support::{refusal, retry};
use tests::{Cluster, Link, Plan, Server, System, wait_for};

use crate::replicas::{cairn, page, refuses_to_start, renew, until_unready, value};

/// Runs `cairn replica promote` with flags, and checks its result and a part of its output.
fn promote(cluster: &Cluster, at: usize, flags: &str, (succeeds, words): (bool, &str)) -> Result<()> {
    let (is_ok, text) = cairn(cluster, at, format!("replica promote {flags}").trim())?;
    ensure!(
        is_ok == succeeds && text.contains(words),
        "promote {flags} at {at}: {text}\n{}",
        cluster.log_tails()
    );
    Ok(())
}

/// Starts a process with `--join` on a data directory, which may be relative to the cluster's directory.
fn join(cluster: &mut Cluster, member: usize, directory: &Path) -> Result<Server> {
    join_as(cluster, member, directory, "127.0.0.1")
}

/// The same, with `host` in `--join`.
fn join_as(cluster: &mut Cluster, member: usize, directory: &Path, host: &str) -> Result<Server> {
    let directory = cluster.directory().join(directory);
    let secret = cluster.flags_mut().last().unwrap().clone();
    Server::start_configured(&directory, |client, peer| {
        let flags = [
            format!("--name=joiner --data-dir={} {secret}", directory.display()),
            format!("--listen-client-urls={client} --advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"),
            format!("--join={},{peer}", cluster.advertised_peer(member)).replace("127.0.0.1", host),
        ];
        (flags.join(" ").split(' ').map(str::to_owned).collect(), Vec::new())
    })
}

async fn is_fenced(cluster: &Cluster, at: usize) -> Result<bool> {
    match cluster.client(&[at]).await?.put("probe", "", None).await {
        Err(error) if error.to_string().contains("the cluster is fenced") => Ok(true),
        written => Ok(written.map(|_| false)?),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_becomes_a_cluster_when_its_source_is_lost() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1).flags(&["--replica-max-lag=1s"])).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let lower = cluster.add_replica(&[standby]).await?;
    let mut client = cluster.client(&[standby]).await?;
    // It refuses writes whenever it is a second behind.
    let lease = wait_for("a lease is granted", async || client.lease_grant(600, None).await.ok()).await?.id();
    wait_for("a write is accepted", async || {
        client.put("key", "1", Some(PutOptions::new().with_lease(lease))).await.ok()
    })
    .await?;
    promote(&cluster, standby, "", (false, "two clusters would accept writes"))?;
    promote(&cluster, 0, "", (false, "this is a member"))?;
    promote(&cluster, standby, "--force --cluster=1", (false, "this command is for cluster 1"))?;

    cluster.kill(0)?;
    promote(&cluster, standby, "--planned", (false, "nothing was changed"))?;
    promote(&cluster, standby, "--dry-run", (true, "has revision 2. Nothing was changed"))?;
    promote(&cluster, standby, "--failover", (true, "The last revision from the source is 2, current"))?;
    promote(&cluster, standby, "--failover", (true, "was already promoted"))?;
    promote(&cluster, standby, "--planned", (false, "promoted without --planned"))?;
    let mut client = cluster.client(&[standby]).await?;
    let revision = client.put("new", "1", None).await?.header().unwrap().revision();
    assert!(revision > 10_000_000_000 && revision % 1_000_000 == 3, "{revision}");
    assert!(
        refusal(client.get("key", Some(GetOptions::new().with_revision(2))).await).1.contains("compacted")
    );
    assert!(client.lease_time_to_live(lease, None).await?.ttl() > 300);
    assert_eq!(value(&cluster, standby, "key").await?.as_deref(), Some("1"));
    until_unready(&cluster, lower, "no longer shares this replica's history").await?;
    promote(&cluster, lower, "", (false, "has been promoted from this one"))?;

    // Its old flags keep it a member; other sources must not look like a way back.
    cluster.kill(standby)?;
    cluster.set_sources(standby, &[lower]);
    refuses_to_start(&mut cluster, standby, "the data directory of a member").await?;
    cluster.set_sources(standby, &[0]);
    cluster.start_member(standby)?;
    assert_eq!(value(&cluster, standby, "new").await?.as_deref(), Some("1"));
    // Machines can join without the flag too.
    cluster.kill(standby)?;
    cluster.set_sources(standby, &[]);
    cluster.start_member(standby)?;
    assert_eq!(value(&cluster, standby, "new").await?.as_deref(), Some("1"));
    // The old member may have writes that the standby lacks.
    cluster.set_sources(0, &[standby]);
    refuses_to_start(&mut cluster, 0, "the data directory of a member").await?;

    let joiner = join(&mut cluster, standby, "joiner".as_ref())?;
    wait_for("it votes", async || joiner.client().await.ok()?.put("joined", "1", None).await.ok()).await?;
    tests::wait_for_same_data(&[joiner.endpoint(), cluster.endpoint(standby)]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_promotion_loses_nothing_and_old_members_become_replicas() -> Result<()> {
    // The watch at the lower replica ends unless that has found the promoted one within this time.
    let mut cluster = Cluster::start_with_secret(Plan::of(3).flags(&["--replica-max-lag=60s"])).await?;
    let standby = cluster.add_replica(&[0, 1, 2]).await?;
    let lower = cluster.add_replica(&[standby]).await?;
    let mut watch =
        cluster.client(&[lower]).await?.watch("key/", Some(WatchOptions::new().with_prefix())).await?;
    watch.message().await?;
    let mut client = cluster.client(&[1]).await?;
    let lease = client.lease_grant(600, None).await?.id();
    let writer = tokio::spawn(async move {
        let mut last = 1;
        while let Ok(written) = client.put(format!("key/{last}"), "", None).await {
            last = written.header().unwrap().revision();
        }
        last
    });
    let mut seen = watch.message().await?.unwrap().events().last().unwrap().kv().unwrap().mod_revision();

    promote(&cluster, standby, "--planned", (true, "Nothing was lost"))?;
    let last = writer.await?;
    let mut client = cluster.client(&[standby]).await?;
    assert_eq!(client.put("key/new", "1", None).await?.header().unwrap().revision(), last + 1);
    assert_eq!(client.get("key/1", Some(GetOptions::new().with_revision(2))).await?.kvs().len(), 1);
    while seen <= last {
        for event in watch.message().await?.unwrap().events() {
            seen += 1;
            assert_eq!(event.kv().unwrap().mod_revision(), seen);
        }
    }

    // The old members follow with the data that they have, also after a restart.
    promote(&cluster, standby, "--revert", (false, "cannot be reverted"))?;
    for old in 0..3 {
        assert_eq!(value(&cluster, old, "key/new").await?.as_deref(), Some("1"));
    }
    cluster.kill(0)?;
    cluster.start_member(0)?;
    assert_eq!(value(&cluster, 0, "key/new").await?.as_deref(), Some("1"));
    let mut old = cluster.client(&[0]).await?;
    assert_eq!(old.lease_time_to_live(lease, None).await?.granted_ttl(), 600);
    for at in cluster.indexes() {
        let mut client = cluster.client(&[at]).await?;
        assert_eq!(retry("the lease is renewed", async || renew(&mut client, lease).await).await?, 600);
    }
    assert!(
        old.member_list().await?.members().iter().any(|one| one.client_urls() == [cluster.endpoint(standby)])
    );
    let (_, status) = cairn(&cluster, 0, "status")?;
    assert!(
        status.contains(&format!("source cluster: m{standby} at {}", cluster.endpoint(standby))),
        "{status}"
    );
    cluster.wait_for_same_data(&[standby, lower, 0, 1, 2]).await?;

    // And back again.
    promote(&cluster, 0, "--planned", (true, "Nothing was lost"))?;
    cluster.client(&[0]).await?.put("back", "1", None).await?;
    for at in cluster.indexes() {
        assert_eq!(value(&cluster, at, "back").await?.as_deref(), Some("1"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_follow_and_join_a_promoted_replica_without_a_snapshot() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let sibling = cluster.add_replica(&[0]).await?;
    cluster.client(&[sibling]).await?.put("key", "1", None).await?;
    // Both have the fence then, however slow they are.
    promote(&cluster, standby, "--planned --fence-only", (true, "fenced at revision 2"))?;
    value(&cluster, sibling, "key").await?;
    promote(&cluster, standby, "--planned", (true, "Nothing was lost"))?;
    cluster.client(&[standby]).await?.put("key", "2", None).await?;
    for at in [0, sibling] {
        assert_eq!(value(&cluster, at, "key").await?.as_deref(), Some("2"));
        assert!(!cluster.log(at).contains("fetching a snapshot"), "{}", cluster.log(at));
    }

    cluster.terminate(sibling).await?;
    let directory = cluster.data_directory(sibling).to_owned();
    let joiner = join(&mut cluster, standby, &directory)?;
    wait_for("it votes", async || joiner.client().await.ok()?.put("joined", "1", None).await.ok()).await?;
    tests::wait_for_same_data(&[joiner.endpoint(), cluster.endpoint(standby)]).await?;
    assert!(!cluster.log(standby).contains("sent database snapshot"), "{}", cluster.log(standby));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_member_accepts_no_connections_until_it_reaches_its_successor() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1).links()).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let mut watch = cluster.client(&[0]).await?.watch("key", None).await?;
    watch.message().await?;
    promote(&cluster, standby, "--planned --fence-only", (true, "fenced at revision"))?;
    // The peer URL of the standby leads nowhere from now on.
    cluster.links().set(standby, standby, Link::Refused);
    promote(&cluster, standby, "--planned", (true, "Nothing was lost"))?;
    let address = cluster.endpoint(0).replace("http://", "");
    let is_closed = async || std::net::TcpStream::connect(&address).is_err().then_some(());
    wait_for("the port is closed", is_closed).await?;
    assert!(!matches!(watch.message().await, Ok(Some(_))), "open connections end");

    cluster.kill(0)?;
    let logged = cluster.log(0).len();
    cluster.start_member(0)?;
    wait_for("it has started", async || cluster.log(0)[logged..].contains("has handed over").then_some(()))
        .await?;
    wait_for("the port is closed after a restart", is_closed).await?;

    cluster.client(&[standby]).await?.put("key", "1", None).await?;
    cluster.links().heal();
    assert_eq!(value(&cluster, 0, "key").await?.as_deref(), Some("1"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_state_files_of_a_standby_are_reported() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    cluster.kill(0)?;
    cluster.kill(standby)?;
    for name in ["replica-current-at", "replica-rival"] {
        std::fs::write(cluster.data_directory(standby).join("member").join(name), "1\n00000000\n")?;
    }
    cluster.start_member(standby)?;
    until_unready(&cluster, standby, "this replica is not current").await?;
    assert_eq!(cluster.log(standby).matches("is damaged").count(), 2, "{}", cluster.log(standby));
    promote(&cluster, standby, "", (false, "replica-rival is damaged"))?;
    promote(&cluster, standby, "--force --failover", (true, "replica-current-at is damaged"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_not_promoted_beside_members_that_it_does_not_name() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(3)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    cluster.kill(0)?;
    let leader = cluster.leader_of(&[1, 2]).await?;
    promote(&cluster, standby, "", (false, "two clusters would accept writes"))?;
    cluster.client(&[leader]).await?.put("key", "1", None).await?;
    assert_eq!(
        value(&cluster, standby, "key").await?.as_deref(),
        Some("1"),
        "it has learned the other members"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_prints_the_checks_and_an_alarm_stops_the_move() -> Result<()> {
    use etcd_client::{AlarmAction, AlarmOptions, AlarmType};
    let mut cluster = Cluster::start_with_secret(Plan::of(2)).await?;
    cluster.flags_mut().push("--max-txn-ops=7".to_owned());
    let standby = cluster.add_replica(&[0]).await?;
    for words in [
        "hash matches a majority",
        "this replica is reachable from the cluster at",
        "--max-txn-ops is 7 on this replica, but 128",
    ] {
        promote(&cluster, standby, "--planned --dry-run", (true, words))?;
    }
    let mut options = AlarmOptions::new();
    options.with_member(cluster.id(1));
    cluster.client(&[0]).await?.alarm(AlarmAction::Activate, AlarmType::Corrupt, Some(options)).await?;
    for flags in ["--planned --dry-run", "--planned"] {
        promote(&cluster, standby, flags, (false, "the alarm CORRUPT is raised"))?;
    }
    assert!(page(&cluster, 0, "/metrics").unwrap().1.contains("cairn_server_fenced 0"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_two_sides_that_accept_writes() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let status = format!("status --endpoints {}", cluster.endpoint(0));
    assert!(cairn(&cluster, standby, &status)?.0, "a member and its replica are one side");
    promote(&cluster, standby, "--force", (true, "The last revision from the source"))?;
    let names_both = |(is_ok, text): &(bool, String)| !is_ok && text.contains("both accept writes");
    wait_for("status names both sides", async || cairn(&cluster, standby, &status).ok().filter(names_both))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fence_holds_across_restarts_and_stops_expiry_until_it_is_reverted() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let one = cluster.add_replica(&[0]).await?;
    let other = cluster.add_replica(&[0]).await?;
    let mut client = cluster.client(&[0]).await?;
    // Neither may expire before the fence is raised.
    let lease = client.lease_grant(15, None).await?.id();
    let longer = client.lease_grant(17, None).await?.id();
    client.put("leased", "1", Some(PutOptions::new().with_lease(lease))).await?;
    promote(&cluster, one, "--planned --fence-only", (true, "fenced at revision 2"))?;
    promote(&cluster, other, "--planned", (false, "fenced for the promotion of replica m1"))?;
    promote(&cluster, other, "", (false, "fenced for the promotion of replica m1"))?;

    cluster.kill(0)?;
    cluster.kill(one)?;
    cluster.restart(0).await?;
    let late = cluster.add_replica(&[0]).await?;
    assert!(is_fenced(&cluster, 0).await? && is_fenced(&cluster, late).await?);
    assert!(
        page(&cluster, late, "/metrics").unwrap().1.contains("cairn_server_fenced 1"),
        "a snapshot has the fence"
    );
    let mut client = cluster.client(&[0]).await?;
    assert!(refusal(client.role_add("role").await).1.contains("fenced"));
    let learner = Some(etcd_client::MemberAddOptions::new().with_is_learner());
    assert!(refusal(client.member_add(["http://127.0.0.1:1"], learner).await).1.contains("fenced"));
    wait_for("the time of both leases is over", async || {
        client.lease_time_to_live(longer, None).await.ok().filter(|left| left.ttl() == 0)
    })
    .await?;
    assert_eq!(value(&cluster, 0, "leased").await?.as_deref(), Some("1"));

    promote(&cluster, 0, "--revert", (true, "The fence is lifted"))?;
    promote(&cluster, other, "--revert", (true, "not fenced"))?;
    assert!(!is_fenced(&cluster, 0).await?);
    wait_for("the lease expires", async || {
        client.get("leased", None).await.ok().filter(|read| read.count() == 0)
    })
    .await
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_promotions_leave_one_leader_with_all_writes() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let one = cluster.add_replica(&[0]).await?;
    let other = cluster.add_replica(&[0]).await?;
    cluster.terminate(one).await?;
    let copy = cluster.expect_replica(&[0])?;
    Command::new("cp")
        .arg("-a")
        .args([cluster.data_directory(one), cluster.data_directory(copy)])
        .status()?;
    cluster.restart(one).await?;
    cluster.restart(copy).await?;

    cluster.client(&[0]).await?.put("key", "1", None).await?;
    let promoted = tests::support::with_each(vec![one, other, copy], 3, |at| {
        Ok((at, cairn(&cluster, at, "replica promote --planned")?))
    })?;
    let has_waited = |text: &str| text.contains("timed out") || text.contains("this replica is behind");
    assert!(promoted.iter().all(|(_, (is_ok, text))| *is_ok || !has_waited(text)), "{promoted:?}");
    // Several may succeed: a command that arrives after a handover starts the next one.
    let winner = only_writer(&cluster, 1).await?;
    assert!(promoted.iter().any(|(at, (is_ok, _))| *at == winner && *is_ok), "{promoted:?}");
    let late = if winner == other { one } else { other };
    promote(&cluster, late, "--planned", (true, "Nothing was lost"))?;
    assert_eq!(only_writer(&cluster, 5).await?, late);
    Ok(())
}

/// Increments `key` from `first` at each process in turn, which needs one history. Returns the only member.
async fn only_writer(cluster: &Cluster, first: usize) -> Result<usize> {
    let mut members = Vec::new();
    for at in cluster.indexes() {
        assert_eq!(value(cluster, at, "key").await?, Some((first + at).to_string()), "at {at}");
        let next = (first + at + 1).to_string();
        let put = async || cluster.client(&[at]).await.ok()?.put("key", next.as_str(), None).await.ok();
        wait_for("a write is accepted", put).await?;
        let (_, metrics) = wait_for("the metrics", async || page(cluster, at, "/metrics")).await?;
        if metrics.contains(&format!("cairn_server_member{{name=\"m{at}\"}} 1")) {
            members.push(at);
        }
    }
    ensure!(members.len() == 1, "the members are {members:?}");
    Ok(members[0])
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_and_other_replicas_refuse_a_second_promotion() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let upper = cluster.add_replica(&[0]).await?;
    let lower = cluster.add_replica(&[upper]).await?;
    let sibling = cluster.add_replica(&[upper]).await?;
    until_it_knows(&cluster, lower, sibling).await?;
    cluster.kill(0)?;
    promote(&cluster, lower, "--failover", (true, "The last revision from the source"))?;
    for at in [upper, sibling] {
        promote(
            &cluster,
            at,
            "--failover",
            (false, &format!("replica m{lower} has announced its promotion")),
        )?;
    }
    promote(&cluster, upper, "--force --failover", (true, "The last revision from the source"))
}

/// Waits until the replica `at` has the peer URL of `other` on its disk.
async fn until_it_knows(cluster: &Cluster, at: usize, other: usize) -> Result<()> {
    let record = cluster.data_directory(at).join("member/replica");
    let url = cluster.advertised_peer(other);
    let knows = async || std::fs::read_to_string(&record).ok()?.contains(&format!("\"{url}\"")).then_some(());
    wait_for("it has learned its sibling", knows).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_replica_of_a_lost_cluster_is_promoted() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(2)).await?;
    let running = cluster.add_replica(&[0]).await?;
    let down = cluster.add_replica(&[0]).await?;
    let standby = cluster.add_replica(&[1]).await?;
    for (at, other) in [(standby, running), (standby, down), (down, standby)] {
        until_it_knows(&cluster, at, other).await?;
    }
    [0, 1, down].into_iter().try_for_each(|at| cluster.kill(at))?;
    // Neither an ordinary sibling nor one that is down is an obstacle.
    promote(&cluster, standby, "--failover", (true, "The last revision from the source"))?;
    promote(
        &cluster,
        running,
        "--failover",
        (false, &format!("replica m{standby} has announced its promotion")),
    )?;
    // This one has missed the announcement.
    cluster.start_member(down)?;
    until_unready(&cluster, down, "this replica is not current").await?;
    promote(&cluster, down, "", (false, "has been promoted from this one"))?;
    promote(&cluster, down, "--force --failover", (true, "The last revision from the source"))
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_move_replicas_of_the_old_members_follow_the_new_ones_and_a_tree_stays() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let upper = cluster.add_replica(&[0]).await?;
    let lower = cluster.add_replica(&[upper, 0]).await?;
    // This one knows the member by another name than its peer URL.
    let aliased = cluster.expect_replica(&[0])?;
    cluster.set_source_urls(aliased, &[cluster.advertised_peer(0).replace("127.0.0.1", "localhost")]);
    cluster.restart(aliased).await?;
    for replica in [upper, lower, aliased] {
        until_it_knows(&cluster, replica, standby).await?;
    }
    let follows = async |cluster: &Cluster, at: usize, source: usize| {
        let is_shown = async || {
            let id = cluster.client(&[source]).await.ok()?.status().await.ok()?.header()?.member_id();
            let own = format!("{{replica=\"m{at}\"");
            let ending = format!("source_id=\"{id:x}\"}} 1");
            let is_current =
                |line: &str| line.starts_with("cairn_replica_current") && line.ends_with(&ending);
            page(cluster, at, "/metrics")?
                .1
                .lines()
                .any(|line| is_current(line) && line.contains(&own))
                .then_some(())
        };
        wait_for(&format!("m{at} follows m{source}"), is_shown).await
    };
    // They find the successor through the old member.
    cluster.kill(upper)?;
    cluster.kill(aliased)?;
    promote(&cluster, standby, "--planned", (true, "Nothing was lost"))?;
    follows(&cluster, 0, standby).await?;
    for replica in [upper, aliased] {
        cluster.start_member(replica)?;
        follows(&cluster, replica, standby).await?;
    }
    follows(&cluster, lower, upper).await?;

    let is_member = |at| {
        page(&cluster, at, "/metrics")
            .unwrap()
            .1
            .contains(&format!("cairn_server_member{{name=\"m{at}\"}} 1"))
    };
    assert_eq!([standby, 0, upper].map(is_member), [true, false, false]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_member_joins_again_if_its_join_has_host_names() -> Result<()> {
    let mut cluster =
        Cluster::start_with_secret(Plan::of(1).flags(&["--auto-replace", "--auto-promote"])).await?;
    let joiner = join_as(&mut cluster, 0, "joiner".as_ref(), "localhost")?;
    let has_two_voters = async |cluster: &Cluster| {
        let list = cluster.client(&[0]).await.ok()?.member_list().await.ok()?;
        let voters = list.members().iter().filter(|one| !one.is_learner() && !one.client_urls().is_empty());
        (voters.count() == 2).then_some(())
    };
    wait_for("it votes", async || has_two_voters(&cluster).await).await?;
    let standby = cluster.add_replica(&[0]).await?;
    promote(&cluster, standby, "--planned", (true, "Nothing was lost"))?;
    cluster.client(&[standby]).await?.put("key", "1", None).await?;
    for endpoint in [cluster.endpoint(0), joiner.endpoint()] {
        let read =
            async || etcd_client::Client::connect([&endpoint], None).await.ok()?.get("key", None).await.ok();
        wait_for("it follows", async || read().await.filter(|read| read.count() == 1)).await?;
    }
    promote(&cluster, 0, "--planned", (true, "Nothing was lost"))?;
    wait_for("it votes again", async || has_two_voters(&cluster).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_copy_does_not_block_a_later_promotion() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let copy = cluster.add_replica(&[standby]).await?;
    promote(&cluster, copy, "--force", (true, "The last revision from the source"))?;
    cluster.kill(0)?;
    promote(&cluster, standby, "--failover", (true, "The last revision from the source"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_without_a_fence_enters_the_log_and_spares_later_promotions() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let mut member = cluster.client(&[0]).await?;
    let before = member.status().await?.raft_index();
    promote(&cluster, 0, "--revert", (true, "no promotion is under way"))?;
    assert!(member.status().await?.raft_index() > before, "the log has the revert");
    value(&cluster, standby, "a").await?;
    promote(&cluster, standby, "--planned", (true, "Nothing was lost"))
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_for_members_refuse_a_replica() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let replica = cluster.add_replica(&[0]).await?;
    let (is_ok, text) = cairn(&cluster, replica, "check cluster")?;
    assert!(!is_ok && text.contains("this is a replica"), "{text}");
    cluster.terminate(replica).await?;
    let mut export = Command::new(tests::binary());
    export.args(["migrate", "export", "--in-place", "--data-dir"]).arg(cluster.data_directory(replica));
    let text = String::from_utf8(export.output()?.stderr)?;
    assert!(text.contains("this is the data directory of a replica"), "{text}");
    cluster.restart(replica).await?;
    value(&cluster, replica, "a").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_refuses_the_secret_does_not_count_as_lost() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    cluster.kill(0)?;
    std::fs::write(cluster.directory().join("secret"), "the-next-secret-of-this-cluster")?;
    cluster.start_member(0)?;
    cluster.leader_of(&[0]).await?;
    promote(&cluster, standby, "", (false, "a source is running"))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_fence_is_raised_for_a_replica_that_could_not_serve() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let damaged = cluster.add_replica(&[0]).await?;
    std::fs::remove_file(cluster.data_directory(damaged).join("member/cairn.redb"))?;
    promote(&cluster, damaged, "--planned", (false, "the check of its database and WAL has failed"))?;
    cluster.kill(damaged)?;
    cluster.flags_mut().push("--quota-backend-bytes=1".to_owned());
    let small = cluster.add_replica(&[0]).await?;
    promote(&cluster, small, "--planned", (false, "a higher --quota-backend-bytes"))?;
    assert!(!is_fenced(&cluster, 0).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_fence_is_raised_while_a_member_might_not_honour_it() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(3)).await?;
    let leader = cluster.leader().await?;
    let standby = cluster.add_replica(&[leader]).await?;
    let down = (leader + 1) % 3;
    cluster.kill(down)?;
    promote(
        &cluster,
        standby,
        "--planned",
        (false, &format!("cannot verify that member m{down} supports a planned promotion")),
    )?;
    assert!(!is_fenced(&cluster, leader).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_continue_in_a_new_timeline_without_a_competing_one() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let mut cluster =
        Cluster::start_with_secret(Plan::of(1).flags(&[&format!("--backup-url={url}")])).await?;
    let standby = cluster.add_replica(&[0]).await?;
    assert!(cairn(&cluster, 0, "backup now")?.0);
    let mut client = cluster.client(&[0]).await?;
    let overwritten = client.put("key", "overwritten", None).await?.header().unwrap().revision();
    client.put("key", "1", None).await?;
    promote(&cluster, standby, "--planned", (true, "Nothing was lost"))?;
    assert!(cairn(&cluster, standby, "backup now")?.0);
    let metrics = page(&cluster, standby, "/metrics").unwrap().1;
    assert!(metrics.contains("\ncairn_backup_gaps_total 0\n"), "a planned promotion is no gap");
    tests::wait_for_problem(&cluster.endpoint(standby), "BackupGap", false).await?;
    // While the old member restarts as a replica, it has no handler for the signal.
    let has_restarted =
        async || (cluster.log(0).matches("ready to serve client requests").count() > 1).then_some(());
    wait_for("the old member serves as a replica", has_restarted).await?;
    cluster.terminate(0).await?;

    let read = ["backup", "get", "key", &url, &format!("--at={overwritten}"), "--print-value-only"];
    assert_eq!(Command::new(tests::binary()).args(read).output()?.stdout, b"overwritten\n");
    let listed = Command::new(tests::binary()).args(["backup", "list", "--backup-url", &url]).output()?;
    let listed = String::from_utf8(listed.stdout)?;
    assert!(listed.contains("(earlier)") && listed.contains("(latest)"), "{listed}");
    let restored = cluster.directory().join("restored");
    let restore =
        Command::new(tests::binary()).args(["restore", &url, "--data-dir"]).arg(restored).output()?;
    assert!(restore.status.success(), "{}", String::from_utf8_lossy(&restore.stderr));
    Ok(())
}

async fn restore_fenced_snapshot(tool: System) -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    promote(&cluster, standby, "--planned --fence-only", (true, "fenced at revision"))?;
    let path = cluster.directory().join("fenced.db");
    let snapshot = crate::backup::save(&mut cluster.client(&[0]).await?, path).await?;
    let mut restored = Cluster::prepare(Plan { systems: vec![tool], ..Plan::of(0) })?;
    restored.restore(0, &snapshot, &[])?;
    restored.set_system(0, System::Cairn);
    restored.restart(0).await?;
    assert!(!is_fenced(&restored, 0).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_of_a_fenced_cluster_is_restored_without_the_fence() -> Result<()> {
    restore_fenced_snapshot(System::Cairn).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn etcdutl_restores_a_snapshot_of_a_fenced_cluster_without_the_fence() -> Result<()> {
    restore_fenced_snapshot(System::Etcd).await
}
