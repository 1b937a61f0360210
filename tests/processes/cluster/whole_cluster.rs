//! The commands and RPCs that cover all members and replicas: settings, locks, authors, and the subjects of
//! problems.

use anyhow::{Context as _, Result, ensure};
use api::cairnpb::inspect_client::InspectClient;
use api::cairnpb::{LocksRequest, LogRequest, MembersRequest, SettingsRequest, SettingsResponse};
use serde_json::Value;
use tests::support::retry;
use tests::{Cluster, Link, Plan, System, TIMEOUT, connect_as};
use tonic::transport::Channel;

use crate::commands::{put, run};
use crate::survey::says;

const VERSION: &str = env!("CARGO_PKG_VERSION");

fn plan(size: usize) -> Plan {
    Plan { systems: vec![System::Cairn; size], ..Plan::of(0) }
}

async fn inspect(cluster: &Cluster, at: usize) -> Result<InspectClient<Channel>> {
    Ok(InspectClient::new(Channel::from_shared(cluster.endpoint(at))?.connect().await?))
}

/// Waits until the console of a process gets the settings of exactly these processes.
async fn compared(cluster: &Cluster, at: usize, names: &str) -> Result<SettingsResponse> {
    retry("the processes have reported", async || {
        let all =
            inspect(cluster, at).await?.settings(SettingsRequest { whole_cluster: true }).await?.into_inner();
        ensure!(all.processes.join(" ") == names, "{:?} without {:?}", all.processes, all.missing);
        Ok(all)
    })
    .await
}

/// The lines of a page, with one space between columns.
fn lines(page: &str) -> Vec<String> {
    page.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_are_compared_from_any_process_without_secrets_and_without_a_quorum() -> Result<()> {
    let flags = ["--discovery-password=hunter2", "--distributed-tracing-address=ann:hunter2@localhost:1"];
    let mut cluster = Cluster::start_with_secret(plan(3).flags(&flags)).await?;
    let upper = cluster.add_replica(&[1]).await?;
    let lower = cluster.add_replica(&[upper]).await?;
    says("settings", &cluster.endpoints(&[0]), 0, "Compared m0, m1, m2, m3, m4: no differences.").await?;
    cluster.flags_mut().push("--max-txn-ops=256".to_owned());
    cluster.terminate(2).await?;
    cluster.restart(2).await?;

    for at in [0, lower] {
        let verdict = "Compared m0, m1, m2, m3, m4: differences in --max-txn-ops.";
        let page = says("settings", &cluster.endpoints(&[at]), 0, verdict).await?;
        let expected = ["max-txn-ops ! m0, m1, m3, m4 128 (default)", "max-txn-ops ! m2 256"];
        assert_eq!(lines(&page)[3..5], expected, "{page}");
        ensure!(!page.contains("max-request-bytes"), "{page}");
        let all = compared(&cluster, at, "m0 m1 m2 m3 m4").await?;
        let differing = all.settings.iter().filter(|one| one.differs).map(|one| one.name.as_str());
        assert_eq!(Vec::from_iter(differing), ["max-txn-ops"]);
        ensure!(!format!("{all:?}").contains("hunter2"), "{all:?}");
    }
    let page = says("settings --all -w json", &cluster.endpoints(&[0]), 0, "max-request-bytes").await?;
    ensure!(
        serde_json::from_str::<Value>(&page)?["processes"][4] == "m4" && !page.contains("hunter2"),
        "{page}"
    );
    run(&format!("cairn settings max-txn-opps --endpoints {}", cluster.endpoint(0)))?
        .fails_with("is not a setting")?;

    // This may be a rolling change, so it is no problem yet. The diagnosis has what it needs to find it
    // later.
    let page = says("status -w json", &cluster.endpoints(&[0]), 0, "max-txn-ops=256").await?;
    ensure!(!page.contains("SettingsDiffer"), "{page}");
    let page = says("status", &cluster.endpoints(&[0]), 0, "  m4 ").await?;
    assert_eq!(
        lines(&page).iter().filter(|line| line.contains(&format!("{VERSION} current"))).count(),
        2,
        "{page}"
    );

    cluster.kill(lower)?;
    says("settings", &cluster.endpoints(&[0]), 0, "Not included: m4: ").await?;
    says("top --once", &cluster.endpoints(&[0]), 0, "m4").await?;
    cluster.kill(0)?;
    cluster.kill(2)?;
    let page = says("settings max-txn-ops", &cluster.endpoints(&[1]), 1, "Not included: m2: ").await?;
    ensure!(page.contains("128 (default)") && page.contains("Not included: m0: "), "{page}");
    let missing = compared(&cluster, 1, "m1 m3").await?.missing;
    assert_eq!(Vec::from_iter(missing.iter().map(|one| &one[..4])), ["m0: ", "m2: ", "m4: "]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_and_replicas_name_each_others_authors_and_lock_holders() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(plan(2)).await?;
    let replica = cluster.add_replica(&[1]).await?;
    for at in [0, replica] {
        let mut client = cluster.client(&[at]).await?;
        let lease = client.lease_grant(600, None).await?.id();
        client.campaign(format!("/vote/{at}"), "hunter2", lease).await?;
    }
    let mut client = cluster.client(&[1]).await?;
    let lease = client.lease_grant(600, None).await?.id();
    let waiting = tokio::spawn(async move { client.campaign("/vote/0", "hunter2", lease).await });

    for at in [0, replica] {
        retry("all authors are known", async || {
            let mut inspect = inspect(&cluster, at).await?;
            let log = inspect.log(LogRequest::default()).await?.into_inner();
            ensure!(log.entries.iter().filter(|entry| entry.author.is_some()).count() == 3, "{log:?}");
            let locks = inspect.locks(LocksRequest::default()).await?.into_inner();
            ensure!(
                locks.locks.iter().flat_map(|lock| &lock.waiters).all(|one| one.author.is_some()),
                "{locks:?}"
            );
            ensure!(log.unreachable.is_empty() && locks.unreachable.is_empty());
            Ok(())
        })
        .await?;
        let page = says("locks /vote/0", &cluster.endpoints(&[at]), 0, "waiting (1)").await?;
        let [_, holder, waiter] = &lines(&page)[..] else { anyhow::bail!("{page}") };
        ensure!(holder.starts_with("/vote/0 holder ") && holder.contains(" 127.0.0.1"), "{page}");
        ensure!(waiter.contains(&format!("{lease:016x}")), "{page}");
    }
    let json: Value =
        serde_json::from_str(&says("locks -w json", &cluster.endpoints(&[0]), 0, "locks").await?)?;
    let holder = &json["locks"][1]["waiters"][0];
    ensure!(holder["lease"] != Value::Null && holder["value"] == Value::Null, "{json}");
    says("locks /other", &cluster.endpoints(&[0]), 0, "No locks are held.").await?;
    waiting.abort();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_filters_by_a_user_behind_an_unreachable_replica() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("--backup-url=file://{}", folder.path().display());
    let mut cluster = Cluster::start_with_secret(plan(2).flags(&["--bcrypt-cost=4", &url])).await?;
    let mut anonymous = cluster.client(&[0]).await?;
    for name in ["root", "ann"] {
        anonymous.user_add(name, "password", None).await?;
        anonymous.user_grant_role(name, "root").await?;
    }
    // As with the default on several machines, the replica's peer URL leads to a member.
    let loopback = format!("--initial-advertise-peer-urls={}", cluster.advertised_peer(1));
    cluster.flags_mut().push(loopback);
    let replica = cluster.add_replica(&[0]).await?;
    let missing = retry("the member knows the replica", async || {
        compared(&cluster, 0, "m0 m1").await?.missing.pop().context("nothing is missing")
    });
    let missing = missing.await?;
    ensure!(missing.starts_with("m2: not asked, because its peer URL is on the loopback"), "{missing}");
    anonymous.auth_enable().await?;
    let at = cluster.endpoints(&[0]);
    let login = "--user root:password";
    retry("a backup", async || run(&format!("cairn backup now {login} --endpoints {}", at[0]))?.ok()).await?;
    let mut root = connect_as(Some(("root", "password")), &at, TIMEOUT).await?;
    root.put("before", "", None).await?;
    // A linearizable read makes the replica learn that authentication is on.
    cluster.client(&[replica]).await?.get("before", None).await.err().context("a refusal")?;
    let mut ann = connect_as(Some(("ann", "password")), &cluster.endpoints(&[replica]), TIMEOUT).await?;
    let mut revisions = Vec::new();
    for round in 0..3 {
        revisions.push(put(&mut ann, format!("of-ann-{round}"), "").await?);
        put(&mut root, format!("of-root-{round}"), "").await?;
    }
    run(&format!("cairn backup now {login} --endpoints {}", at[0]))?.ok()?;

    for source in [login, &url] {
        let page = says(&format!("log --author ann -n 2 {source}"), &at, 0, "created of-ann-1").await?;
        let entries = Vec::from_iter(page.lines().filter(|line| line.contains(" created ")));
        ensure!(entries.len() == 2 && entries[0].contains(&format!("{}, ann ", revisions[2])), "{page}");
        ensure!(!page.contains("Cannot get") && page.contains("for the next page"), "{page}");
    }
    cluster.kill(replica)?;
    let page = says(&format!("log --author ann {login}"), &at, 0, "3 changes with an unknown author").await?;
    ensure!(page.contains("Cannot get the authors of writes from m2 ("), "{page}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_problem_is_listed_under_the_member_or_replica_that_has_it() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(plan(3).quick_elections().links()).await?;
    let replica = cluster.add_replica(&[0]).await?;
    let at = cluster.endpoints(&[0]);
    says("status", &at, 0, " current").await?;
    cluster.kill(replica)?;
    says("status", &at, 0, "- m3: Replica m3 has not reported").await?;
    says("status -w json", &at, 0, r#""name":"ReplicaBehind","severity":"warning","subject":"m3""#).await?;
    let causes = inspect(&cluster, 0).await?.members(MembersRequest {}).await?.into_inner().causes;
    ensure!(causes.iter().any(|cause| cause.subjects == ["m3"]), "{causes:?}");

    for healthy in [0, 1] {
        cluster.links().set_both(healthy, 2, Link::Stalled);
    }
    // The stalled links are first bad, and then down.
    let is_of_link = |text: &str| text.contains("BadLink") || text.contains("MemberDisconnected");
    retry("only m2 is blamed", async || {
        let page = run(&format!("cairn status --endpoints {}", at[0]))?.out;
        let entries = Vec::from_iter(page.lines().filter(|line| is_of_link(line)));
        ensure!(!entries.is_empty() && entries.iter().all(|line| line.starts_with("- m2: ")), "{page}");
        let json: Value =
            serde_json::from_str(&run(&format!("cairn status -w json --endpoints {}", at[0]))?.out)?;
        let blamed = [0, 1, 2].map(|row| is_of_link(&json[row]["overview"]["problems"].to_string()));
        ensure!(blamed == [false, false, true], "{json}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_is_logged_and_the_check_names_the_certificate_that_expires() -> Result<()> {
    let folder = tempfile::tempdir()?;
    crate::tls::certificates(folder.path());
    let cluster = Cluster::start(plan(1).security(folder.path().to_owned())).await?;
    let files = folder.path().display();
    let check =
        format!("check cluster --cacert {files}/ca.crt --cert {files}/root.crt --key {files}/root.key");
    // The certificates of these tests expire in a day, so the check fails, and only its JSON has the earliest
    // expiry.
    let page = says(&format!("{check} -w json"), &[cluster.secure_endpoint(0)], 1, "the earliest expiry is ")
        .await?;
    let findings: Vec<Value> = serde_json::from_str(&page)?;
    let seen = findings.iter().find(|one| one["check"] == "certificates").map(|one| one["seen"].to_string());
    ensure!(seen.is_some_and(|seen| seen.contains(".crt on m0")), "{page}");

    ensure!(!cluster.log(0).contains("reloaded TLS files"), "{}", cluster.log_tails());
    let certificate = folder.path().join("member.crt");
    std::fs::copy(&certificate, folder.path().join("renewed.crt"))?;
    std::fs::rename(folder.path().join("renewed.crt"), certificate)?;
    retry("the reload is logged", async || {
        inspect(&cluster, 0).await?.members(MembersRequest {}).await?;
        ensure!(cluster.log(0).contains("reloaded TLS files"));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it needs the last release in CAIRN_RELEASED_BIN"]
async fn processes_of_the_last_release_are_named_as_too_old_and_show_their_versions() -> Result<()> {
    let released = std::env::var_os("CAIRN_RELEASED_BIN").context("CAIRN_RELEASED_BIN is not set")?;
    let mut cluster = Cluster::start_with_secret(plan(2)).await?;
    cluster.terminate(1).await?;
    cluster.set_binary(1, Some(released.clone().into()));
    cluster.restart(1).await?;
    // An upgrade begins with the replicas.
    let new = cluster.add_replica(&[1]).await?;
    let old = cluster.expect_replica(&[0])?;
    cluster.set_binary(old, Some(released.into()));
    cluster.restart(old).await?;
    let at = cluster.endpoints(&[0]);
    let page = says("settings", &at, 1, "Not included: m3: this server does not support").await?;
    ensure!(
        page.contains("Compared m0, m2:") && page.contains("m1: this server") && !page.contains("runs etcd"),
        "{page}"
    );
    let missing = compared(&cluster, 0, "m0").await?.missing.join("; ");
    ensure!(missing.contains("m1: runs an older release") && !missing.contains("etcd"), "{missing}");
    let page = says("status", &at, 0, "\nm3 ").await?;
    ensure!(!page.contains("unknown"), "{page}");
    for through in [1, new, old] {
        put(&mut cluster.client(&[through]).await?, format!("through-{through}"), "").await?;
        says("log", &at, 0, &format!("127.0.0.1 created through-{through}")).await?;
    }
    says("top --once", &at, 0, "2 members and 2 replicas").await.map(drop)
}
