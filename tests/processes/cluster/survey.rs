//! What the commands that survey a cluster find in real processes. The model is in `ctl`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::cairnpb::MembersRequest;
use api::cairnpb::inspect_client::InspectClient;
use testkit::Distance;
use tests::support::retry;
use tests::{Cluster, Plan, Server, System, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Channel;

use crate::commands::{put, run, twin_of};
use crate::tls::certificates;

fn plan(system: System, size: usize) -> Plan {
    Plan { systems: vec![system; size], ..Plan::of(0) }
}

/// Repeats a command until it has this exit code and these words. Returns its output.
pub(crate) async fn says(command: &str, endpoints: &[String], code: i32, words: &str) -> Result<String> {
    let line = format!("cairn {command} --endpoints {} 2>&1", endpoints.join(","));
    let is_right = async || run(&line).ok().filter(|ran| ran.code == code && ran.out.contains(words));
    match wait_for(words, is_right).await {
        Ok(ran) => Ok(ran.out),
        Err(error) => Err(error.context(format!("{line}: {:?}", run(&line)))),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_member_is_named_through_a_replica_and_a_shared_address() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(plan(System::Cairn, 3)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let shared = format!("--advertise-client-urls={}", cluster.endpoints(&[0, 2]).join(","));
    cluster.flags_mut().push(shared);
    cluster.terminate(2).await?;
    cluster.restart(2).await?;
    says("migrate cluster", &cluster.endpoints(&[0]), 0, "nothing to migrate").await?;
    cluster.kill(2)?;
    let dead = format!("{} refuses connections", cluster.endpoint(2).trim_start_matches("http://"));
    for named in [&[0][..], &[standby], &[standby, 2, 1], &[1, 2, standby]] {
        let page = says("status", &cluster.endpoints(named), 0, &format!("- m2: {dead}")).await?;
        ensure!(page.matches(&dead).count() == 1, "{page}");
    }
    says("migrate cluster", &cluster.endpoints(&[0]), 1, &format!("m2 does not respond: {dead}")).await?;
    says("replica promote --dry-run", &cluster.endpoints(&[standby]), 1, &dead).await?;
    says("replica promote --dry-run", &cluster.endpoints(&[0]), 1, "this is a member").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_distant_member_that_responds_to_its_peers_is_not_silent() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(plan(System::Cairn, 3)).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let distant = format!("http://{}", listener.local_addr()?);
    let address = cluster.endpoint(2).replace("http://", "");
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let address = address.clone();
            tokio::spawn(async move {
                // The handshakes of a long link.
                tokio::time::sleep(Duration::from_secs(2)).await;
                tokio::io::copy_bidirectional(&mut near, &mut TcpStream::connect(address).await?).await
            });
        }
    });
    cluster.flags_mut().push(format!("--advertise-client-urls={distant}"));
    cluster.terminate(2).await?;
    cluster.restart(2).await?;
    says("ctl member list", &cluster.endpoints(&[0]), 0, &distant).await?;
    says("top --once", &cluster.endpoints(&[0]), 0, "").await?;
    says("top --once", &[cluster.endpoint(0), distant], 0, "").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_waits_for_the_round_trips_to_a_distant_peer() -> Result<()> {
    // The link has no handshakes, so one round trip stands for all those of a new connection.
    let round_trips = [0, 0, 1_100].map(Duration::from_millis).to_vec();
    let links = Some(Distance { round_trips, bits_per_second: None });
    let plan = Plan { links, ..plan(System::Cairn, 3) }.flags(&["--election-timeout=1000"]);
    let cluster = Cluster::start(plan).await?;
    let mut client = InspectClient::new(Channel::from_shared(cluster.endpoint(0))?.connect().await?);
    retry("all members have reported", async || {
        let reports = client.members(MembersRequest {}).await?.into_inner().members;
        let errors = Vec::from_iter(reports.into_iter().map(|report| report.error));
        ensure!(errors == ["", "", ""], "{errors:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fence_is_reverted_through_any_endpoint_that_responds() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(plan(System::Cairn, 1).flags(&["--bcrypt-cost=4"])).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let mut client = cluster.client(&[0]).await?;
    client.user_add("root", "word", None).await?;
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;
    let promote = "replica promote --user root:word";
    says(&format!("{promote} --planned --fence-only"), &cluster.endpoints(&[standby]), 0, "is fenced")
        .await?;
    cluster.kill(standby)?;
    says(&format!("{promote} --revert"), &cluster.endpoints(&[standby, 0]), 0, "is lifted").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranded_standby_is_named() -> Result<()> {
    let mut cluster =
        Cluster::start_with_secret(plan(System::Cairn, 1).flags(&["--replica-max-lag=1s"])).await?;
    let standby = cluster.add_replica(&[0]).await?;
    cluster.terminate(0).await?;
    std::fs::write(cluster.directory().join("secret"), "the-secret-of-next-year")?;
    cluster.start_member(0)?;
    for (command, named) in [("status", [standby, 0]), ("status -w json", [0, standby])] {
        says(command, &cluster.endpoints(&named), 0, "This replica is not replicating").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn differing_secrets_are_named_until_they_agree() -> Result<()> {
    let mut cluster = Cluster::prepare(plan(System::Cairn, 3).quick_elections())?;
    let directory = cluster.directory().to_owned();
    let give =
        |index, secret: &str| std::fs::write(directory.join(format!("m{index}.secret")), secret.repeat(16));
    cluster.flags_mut().push(format!("--cluster-secret-file={}/{{name}}.secret", directory.display()));
    for (index, secret) in ["a", "a", "b"].into_iter().enumerate() {
        give(index, secret)?;
        cluster.start_member(index)?;
    }
    let at = cluster.endpoints(&[0]);
    let lacks = "m2: This member lacks the cluster secret of m0, m1, so";
    says("status", &at, 0, &format!("{lacks} the secret does not protect")).await?;
    says("check cluster", &at, 1, &format!("WRONG  survey: {lacks}")).await?;

    give(2, "a")?;
    cluster.terminate(2).await?;
    cluster.restart(2).await?;
    let is_closed = |index| cluster.log(index).contains("all members share a secret");
    wait_for("the secret is required", async || cluster.indexes().all(is_closed).then_some(())).await?;
    let page = says("status", &at, 0, "3 members, ").await?;
    ensure!(!page.contains("secret"), "{page}");

    give(2, "c")?;
    cluster.terminate(2).await?;
    cluster.start_member(2)?;
    says("status", &at, 0, &format!("{lacks} its peer connections are refused")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_process_reports_why_and_keeps_its_early_clients() -> Result<()> {
    let directory = tempfile::tempdir()?;
    certificates(directory.path());
    let plan = plan(System::Cairn, 1).security(directory.path().to_owned());
    let mut cluster = Cluster::start_with_secret(plan).await?;
    cluster.terminate(0).await?;
    let standby = cluster.expect_replica(&[0])?;
    cluster.flags_mut().push("--log-level=error".to_owned());
    cluster.start_member(standby)?;
    let address = cluster.endpoint(standby).replace("http://", "");
    let mut early = wait_for("the port is bound", async || TcpStream::connect(&address).await.ok()).await?;
    early.write_all(b"GET /version HTTP/1.0\r\n\r\n").await?;

    let files = directory.path().display();
    let status = format!("status --command-timeout 200ms --dial-timeout 200ms --cacert {files}/ca.crt");
    let as_root = format!("{status} --cert {files}/root.crt --key {files}/root.key");
    let reason =
        "does not serve clients yet. It is waiting for a source of --replica-of that can send its data: http";
    says(&status, &[cluster.endpoint(standby)], 1, reason).await?;
    says(&as_root, &[cluster.secure_endpoint(standby)], 2, reason).await?;
    let anonymous = run(&format!("cairn {status} --endpoints {}", cluster.secure_endpoint(standby)))?;
    ensure!(anonymous.code != 0 && !anonymous.err.contains(reason), "{anonymous:?}");
    ensure!(!cluster.log(standby).contains("waiting"), "--log-level is ignored");

    cluster.start_member(0)?;
    let mut response = String::new();
    tokio::time::timeout(tests::TIMEOUT, early.read_to_string(&mut response)).await??;
    ensure!(response.contains("etcdserver"), "{response}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identically_configured_clusters_without_writes_are_told_apart() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let one = Server::start(directories[0].path(), &[])?;
    let twin = twin_of(&one, directories[1].path())?;
    for command in ["status", "check cluster", "migrate cluster", "du"] {
        says(command, &[one.endpoint(), twin.endpoint()], 1, "different clusters with the same ID").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn identically_configured_etcd_clusters_are_told_apart() -> Result<()> {
    let mut one = Cluster::prepare(plan(System::Etcd, 1))?;
    let mut twin = Cluster::prepare(plan(System::Etcd, 1))?;
    let flags = [
        "--initial-cluster-token=same".to_owned(),
        format!("--initial-cluster=m0={}", one.advertised_peer(0)),
        format!("--initial-advertise-peer-urls={}", one.advertised_peer(0)),
        format!("--advertise-client-urls={}", one.endpoint(0)),
    ];
    for cluster in [&mut one, &mut twin] {
        cluster.flags_mut().extend(flags.clone());
        cluster.restart(0).await?;
    }
    put(&mut twin.client(&[0]).await?, "key", "v").await?;
    for command in ["status", "migrate cluster"] {
        says(command, &[one.endpoint(0), twin.endpoint(0)], 1, "different clusters with the same ID").await?;
        says(command, &[one.endpoint(0), one.endpoint(0).replace("http://", "")], 0, "m0").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs time"]
async fn a_standbys_problems_are_seen_at_a_member_and_a_read_replica_fails_no_check() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(plan(System::Cairn, 1)).await?;
    let at = cluster.endpoints(&[0]);
    let files = cluster.directory().to_owned();
    // They expire within a day.
    certificates(&files);
    let files = files.display();
    let closed = tests::Port::reserve()?;
    let mut add = async |source, more: &[&str]| {
        let index = cluster.expect_replica(&[source])?;
        let usual = cluster.flags_mut().len();
        let listen = format!("--listen-client-urls={},https://127.0.0.1:0", cluster.endpoint(index));
        let tls =
            [listen, format!("--cert-file={files}/member.crt"), format!("--key-file={files}/member.key")];
        cluster.flags_mut().extend(tls.into_iter().chain(more.iter().map(|flag| (*flag).to_owned())));
        cluster.restart(index).await?;
        cluster.flags_mut().truncate(usual);
        anyhow::Ok(index)
    };
    // As in the chart: the peer URL is local, and the client URL leads nowhere from here.
    let reader = add(0, &[&format!("--advertise-client-urls=unix://{files}/service")]).await?;
    let page = says("status", &at, 0, "[warning: CertificateExpires]").await?;
    ensure!(!page.contains("Standby"), "{page}");

    let url = format!("--advertise-client-urls={}", closed.url());
    let list = format!("--client-crl-file={files}/revoked.crl");
    let standby =
        add(reader, &["--name=m0", &url, &list, &format!("--trusted-ca-file={files}/ca.crt")]).await?;
    for words in [
        "[error: CertificateExpires]",
        "the same --name as member m0",
        "cannot be reached from the machine",
        "m1: It rejects only 0 of 1",
    ] {
        says("status", &at, 0, words).await?;
    }
    let page = says("status", &cluster.endpoints(&[0, standby]), 0, "the same --name as member m0").await?;
    ensure!(page.matches("cannot be reached from the machine").count() == 1, "{page}");
    says("status -w json", &at, 0, "cannot be reached from the machine").await?;
    let tunnel = says("status", &[at[0].replace("127.0.0.1", "localhost")], 0, "the same --name").await?;
    ensure!(["from the machine", "this machine"].iter().all(|words| !tunnel.contains(words)), "{tunnel}");
    says("check cluster", &at, 1, "WRONG  certificates: m0: ").await?;

    cluster.kill(standby)?;
    let passes = async || {
        let page = run(&format!("cairn check cluster --endpoints {}", at[0])).ok()?.out;
        (page.contains("ok     certificates") && page.contains("warning: m1: The client")).then_some(())
    };
    wait_for("a standby that has left fails no check", passes).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs time"]
async fn a_silent_standby_is_no_problem_and_a_promoted_one_reports_its_backups() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(plan(System::Cairn, 1)).await?;
    let silent = TcpListener::bind("127.0.0.1:0").await?;
    let files = cluster.directory().display().to_string();
    std::fs::write(format!("{files}/key"), "k".repeat(64))?;
    std::fs::create_dir(format!("{files}/backups"))?;
    cluster.flags_mut().extend([
        format!("--advertise-client-urls=http://{}", silent.local_addr()?),
        format!("--backup-url=file://{files}/backups"),
        format!("--backup-key-file={files}/key"),
        "--restore-if-empty".to_owned(),
    ]);
    let standby = cluster.add_replica(&[0]).await?;
    let page =
        says("status", &cluster.endpoints(&[0, standby]), 0, "did not respond to this machine within 1s: m1")
            .await?;
    ensure!(!page.contains("StandbyUnusable") && !page.contains("RestoreWouldFail"), "{page}");

    let at = cluster.endpoints(&[standby]);
    says("replica promote --planned", &at, 0, "Promoted").await?;
    let page = says("status", &at, 0, "\n  encrypted\n").await?;
    ensure!(page.contains("Remove --replica-of") && !page.contains("as member"), "{page}");
    Ok(())
}

/// The entries of `status` that have one of these names, or none. A slow machine can add others.
fn entries<'a>(page: &'a str, names: &[&str]) -> Vec<&'a str> {
    let is_wanted = |line: &&str| !line.ends_with(']') || names.iter().any(|name| line.contains(name));
    page.lines().filter(|line| line.starts_with("- ")).filter(is_wanted).collect()
}

/// Fills the quota of three members, and then kills the last two.
async fn each_outage_is_one_entry(systems: [System; 3], binary: Option<std::path::PathBuf>) -> Result<()> {
    let plan = Plan { systems: systems.to_vec(), ..Plan::of(0) }.flags(&["--quota-backend-bytes=2000000"]);
    let mut cluster = Cluster::prepare(plan)?;
    cluster.set_binary(1, binary);
    cluster.indexes().try_for_each(|index| cluster.start_member(index))?;
    cluster.ready().await?;
    let at = cluster.endpoints(&[0]);
    let client = cluster.client(&[0]).await?;
    let is_refused = async || {
        let error = put(&mut client.clone(), "big", &"x".repeat(200_000)).await.err()?;
        error.to_string().contains("space exceeded").then_some(())
    };
    wait_for("the quota is full", is_refused).await?;
    let page = says("status", &at, 1, "[critical: QuotaReached]").await?;
    ensure!(entries(&page, &["Quota"]).len() == 1, "{page}");
    // etcd's larger file can reach the quota while the others are far from it.
    if !systems.contains(&System::Etcd) {
        says("status -w json", &at, 1, "QuotaNearlyReached").await?;
        says("check cluster", &at, 1, "[error: QuotaNearlyReached]").await?;
    }

    cluster.kill(1)?;
    cluster.kill(2)?;
    let page = says("status", &at, 1, "[critical: NoLeader]").await?;
    let [first, second] = entries(&page, &["Quota", "NoLeader", "Member"])[..] else { anyhow::bail!(page) };
    ensure!(first.ends_with("NoLeader]") && second.ends_with("QuotaReached]"), "{page}");
    for dead in [1, 2] {
        let line = page.lines().find(|line| line.starts_with(&format!("  - m{dead}: ")));
        let peer = cluster.advertised_peer(dead).replace("http://", "");
        ensure!(line.is_some_and(|line| line.contains(&peer)), "{page}");
    }
    says("status -w json", &at, 1, "MemberDisconnected").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_quota_and_a_lost_quorum_are_one_entry_each() -> Result<()> {
    each_outage_is_one_entry([System::Cairn; 3], None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn an_outage_is_one_entry_beside_etcd() -> Result<()> {
    each_outage_is_one_entry([System::Cairn, System::Etcd, System::Cairn], None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it needs the last release in CAIRN_RELEASED_BIN"]
async fn an_outage_of_two_releases_is_one_entry() -> Result<()> {
    let released = std::env::var_os("CAIRN_RELEASED_BIN").context("CAIRN_RELEASED_BIN is not set")?;
    each_outage_is_one_entry([System::Cairn; 3], Some(released.into())).await
}
