//! Problems are raised on real processes, and following the advice of a critical one ends it.
//!
//! Those of disks need root, and are in `robustness/disk.rs`.

mod quota;

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result, ensure};
use api::cairnpb::inspect_client::InspectClient;
use api::cairnpb::{OverviewRequest, Problem};
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::{AlarmRequest, AlarmType};
use api::problems::Kind;
use tests::support::retry;
use tests::{Cluster, Link, Plan, Server, wait_for, wait_for_problem};

use crate::commands::{Ran, run};

async fn problems(endpoint: &str) -> Result<Vec<Problem>> {
    let channel = tonic::transport::Channel::from_shared(endpoint.to_owned())?.connect().await?;
    Ok(InspectClient::new(channel).overview(OverviewRequest {}).await?.into_inner().problems)
}

/// Waits until a member reports a problem of this kind with these words.
async fn raised(cluster: &Cluster, at: usize, kind: Kind, words: &str) -> Result<Problem> {
    retry(kind.name(), async || {
        let all = problems(&cluster.endpoint(at)).await?;
        let found = all.iter().find(|one| one.is(kind) && one.text.contains(words));
        found.cloned().with_context(|| format!("{words:?} is not in {all:#?}"))
    })
    .await
}

/// Waits until no running member reports a problem of this kind, and each accepts a write.
async fn ended(cluster: &mut Cluster, kind: Kind) -> Result<()> {
    for at in cluster.running() {
        retry("the problem ends", async || {
            let all = problems(&cluster.endpoint(at)).await?;
            ensure!(!all.iter().any(|one| one.is(kind)), "{all:#?}");
            Ok(cluster.client(&[at]).await?.put("written", "again", None).await?)
        })
        .await?;
    }
    Ok(())
}

/// Runs a command as the console prints it.
fn paste(cluster: &Cluster, at: usize, command: &str) -> Result<Ran> {
    let timeout = if command.contains("--command-timeout") { "" } else { "--command-timeout 1m" };
    run(&format!("{command} --endpoints {} {timeout}", cluster.endpoint(at)))
}

async fn refuses_writes(cluster: &Cluster, at: usize, words: &str) -> Result<()> {
    let refusal = cluster.client(&[at]).await?.put("refused", "", None).await.err().context("a refusal")?;
    ensure!(refusal.to_string().contains(words), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_usual_commands_run_as_they_are_printed_and_stop_no_writes() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("--backup-url=file://{}", folder.path().display());
    let cluster = Cluster::start_with_secret(Plan::of(1).flags(&[&url])).await?;
    let commands = std::collections::BTreeSet::from_iter(Kind::ALL.iter().map(|kind| kind.command()));
    for command in commands.into_iter().filter(|command| command.starts_with("cairn ")) {
        let ran = paste(&cluster, 0, command)?;
        // The check fails on a slow or full disk.
        ensure!(ran.code == 0 || ran.out.contains("WRONG"), "{command}: {ran:?}");
    }
    cluster.client(&[0]).await?.put("key", "value", None).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_is_down_returns_when_its_members_are_started() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    cluster.client(&[0]).await?.put("key", "value", None).await?;
    let mistaken =
        run(&format!("cairn status --endpoints {}", cluster.endpoint(0).replace("http:", "https:")))?;
    ensure!(mistaken.code == 2 && !mistaken.err.contains("no member runs"), "{}", mistaken.err);
    cluster.indexes().try_for_each(|index| cluster.kill(index))?;
    // No process is left to report it. The suite `alerts` raises its alert.
    let down = run(&format!("cairn status --endpoints {} --command-timeout 1s", cluster.endpoint(0)))?;
    ensure!(down.code == 2 && down.err.contains(Kind::ClusterDown.next_step()), "{}", down.err);

    // The first to return has lost entries, so it needs all others.
    fs::write(cluster.data_directory(0).join("member/lost-entries"), "")?;
    cluster.start_member(0)?;
    wait_for_problem(&cluster.endpoint(0), "VoteWithheld", true).await?;
    cluster.others(0).into_iter().try_for_each(|index| cluster.start_member(index))?;
    ended(&mut cluster, Kind::VoteWithheld).await?;
    ensure!(paste(&cluster, 0, "cairn status")?.code == 0);
    ensure!(cluster.client(&[0]).await?.get("key", None).await?.count() == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_quorum_returns_with_a_member_or_without_the_lost_machines() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).quick_elections()).await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let gone = "If their machines are gone, follow 'Most machines are lost' in docs/recover.md";
    let problem = raised(&cluster, 0, Kind::NoLeader, gone).await?;
    // Without a quorum, a removal would fail.
    ensure!(!raised(&cluster, 0, Kind::MemberDisconnected, "m1").await?.text.contains("remove"));
    let shown = run(&format!("{} --endpoints {}", problem.command, cluster.endpoint(0)))?.out;
    ensure!(shown.contains("m1") && shown.contains("m2") && shown.contains("docs/recover.md"), "{shown}");
    cluster.start_member(1)?;
    ended(&mut cluster, Kind::NoLeader).await?;

    cluster.kill(1)?;
    raised(&cluster, 0, Kind::NoLeader, gone).await?;
    cluster.terminate(0).await?;
    cluster.flags_mut().push("--force-new-cluster".to_owned());
    cluster.start_member(0)?;
    ended(&mut cluster, Kind::NoLeader).await?;
    ended(&mut cluster, Kind::MemberDisconnected).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_diverged_member_clears_the_alarm() -> Result<()> {
    let mut cluster = crate::repair::with_other_data_at_2().await?;
    refuses_writes(&cluster, 0, "corrupt").await?;
    let problem = raised(&cluster, 0, Kind::DataDiffers, "Member m2 has different data").await?;
    assert_eq!(problem.command, "cairn member remove m2");
    retry("it is removed", async || paste(&cluster, 0, &problem.command)?.ok()).await?;
    cluster.ended(2).await?;
    ended(&mut cluster, Kind::DataDiffers).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fence_ends_when_the_promotion_is_reverted_or_finished() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    let finish = "cairn replica promote --planned";
    for finishes in [false, true] {
        paste(&cluster, standby, "cairn replica promote --planned --fence-only")?.ok()?;
        let problem = raised(&cluster, 0, Kind::Fenced, finish).await?;
        refuses_writes(&cluster, 0, "fenced").await?;
        let (at, command) = if finishes { (standby, finish) } else { (0, problem.command.as_str()) };
        paste(&cluster, at, command)?.ok()?;
        ended(&mut cluster, Kind::Fenced).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_the_old_cluster_leaves_one_writable_side() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    let standby = cluster.add_replica(&[0]).await?;
    paste(&cluster, standby, "cairn replica promote --force")?.ok()?;
    let look = format!("{} --endpoints {}", Kind::TwoWritableSides.command(), cluster.endpoint(standby));
    let names_both = |ran: &Ran| ran.out.contains("both accept writes");
    let both = async || paste(&cluster, 0, &look).ok().filter(|ran| ran.code != 0 && names_both(ran));
    wait_for("both sides are named", both).await?;
    cluster.terminate(0).await?;
    let after = paste(&cluster, 0, &look)?;
    ensure!(after.code == 0 && !names_both(&after), "{after:?}");
    cluster.client(&[standby]).await?.put("key", "value", None).await?;
    Ok(())
}

/// Restores the newest backup as a member with another ID.
async fn restored(url: &str, plan: Plan) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(plan)?;
    cluster.restore_by(0, std::process::Command::new(tests::binary()).args(["restore", url]))?;
    cluster.start_member(0)?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_command_clears_a_restored_corrupt_alarm() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let mut old = Cluster::start(Plan::of(1).flags(&["--backup-url", &url])).await?;
    let mut client = old.client(&[0]).await?;
    let member_id = client.put("key", "", None).await?.header().context("a header")?.member_id();
    let alarm =
        AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: AlarmType::Corrupt.into() };
    let channel = tonic::transport::Channel::from_shared(old.endpoint(0))?.connect().await?;
    MaintenanceClient::new(channel).alarm(alarm).await?;
    old.terminate(0).await?;
    let mut new = restored(&url, Plan::of(1)).await?;
    // With its former flags, the member keeps its ID.
    fs::remove_dir_all(old.data_directory(0))?;
    old.restore_by(0, std::process::Command::new(tests::binary()).args(["restore", &url]))?;
    old.start_member(0)?;
    for cluster in [&mut new, &mut old] {
        let problem = raised(cluster, 0, Kind::DataDiffers, "`cairn alarm disarm`").await?;
        refuses_writes(cluster, 0, "corrupt").await?;
        paste(cluster, 0, &problem.command)?.ok()?;
        ended(cluster, Kind::DataDiffers).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_machines_that_return_after_a_restore_are_reported_until_they_stop() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let plan = || Plan::of(1).flags(&["--backup-url", &url]);
    let mut old = Cluster::start(plan()).await?;
    retry("a backup", async || paste(&old, 0, "cairn backup now")?.ok()).await?;
    old.kill(0)?;
    let mut new = restored(&url, plan()).await?;
    retry("a backup", async || paste(&new, 0, "cairn backup now")?.ok()).await?;
    old.restart(0).await?;
    let problem = raised(&new, 0, Kind::OldClusterRuns, "The old machines return").await?;
    let shown = paste(&new, 0, &problem.command)?.out;
    for cluster in [&old, &new] {
        let written = cluster.client(&[0]).await?.put("key", "", None).await?;
        ensure!(
            shown.contains(&format!("cluster {:x}", written.header().context("a header")?.cluster_id())),
            "{shown}"
        );
    }
    old.terminate(0).await?;
    ended(&mut new, Kind::OldClusterRuns).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_without_its_source_is_behind() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1).flags(&["--replica-max-lag=1s"])).await?;
    let replica = cluster.add_replica(&[0]).await?;
    cluster.kill(0)?;
    raised(&cluster, replica, Kind::ReplicaBehind, "Only serializable reads").await?;
    cluster.start_member(0)?;
    ended(&mut cluster, Kind::ReplicaBehind).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_that_stalls_is_reported() -> Result<()> {
    let cluster = Cluster::start(Plan::of(3).quick_elections().links()).await?;
    cluster.links().set_both(1, 2, Link::Stalled);
    raised(&cluster, 1, Kind::BadLink, "between m1 and m2").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_not_all_members_share_are_reported() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan::of(3).quick_elections().flags(&["--keep-history=1h"]))?;
    let directory = cluster.directory().to_owned();
    cluster.flags_mut().push(format!("--cluster-secret-file={}/{{name}}.secret", directory.display()));
    for (index, secret) in ["a", "b"].into_iter().enumerate() {
        fs::write(directory.join(format!("m{index}.secret")), secret.repeat(16))?;
        cluster.start_member(index)?;
    }
    raised(&cluster, 0, Kind::SecretDiffers, "Member m1 lacks").await?;
    // The third member might not know kept history.
    raised(&cluster, 0, Kind::HistoryNotKept, "--keep-history is not in effect").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_without_authentication_and_history_without_compaction_are_reported() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(1).flags(&["--unsafe-no-fsync", "--bcrypt-cost=4"])).await?;
    let mut client = cluster.client(&[0]).await?;
    client.user_add("ann", "password", None).await?;
    let problem = raised(&cluster, 0, Kind::AuthenticationOff, "").await?;
    assert_eq!(paste(&cluster, 0, &problem.command)?.ok()?, "ann\n");
    for _ in 0..50 {
        client.put("key", vec![0; 1_400_000], None).await?;
    }
    let problem = raised(&cluster, 0, Kind::NotCompacted, "`cairn apply`").await?;
    paste(&cluster, 0, &problem.command)?.ok()?;
    ended(&mut cluster, Kind::NotCompacted).await
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_container_reports_a_missing_volume_and_an_ignored_password() -> Result<()> {
    let device = |path: &str| fs::metadata(path).ok().map(|found| found.dev());
    let on_root = ["/var/tmp", "/tmp"].into_iter().find(|path| device(path) == device("/"));
    let directory = tempfile::tempdir_in(on_root.context("a directory on the root file system")?)?;
    let data = directory.path().join("data");
    Server::start_alone(&data, &[])?.client().await?.put("key", "value", None).await?;
    let server = Server::start_configured(&data, |client, peer| {
        let flags = [
            format!("--data-dir={}", data.display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
        ];
        let variables = [("CAIRN_IMAGE", "1"), ("ETCD_ROOT_PASSWORD", "unused")];
        (flags.into(), variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into())
    })?;
    wait_for_problem(&server.endpoint(), "NoVolume", true).await?;
    wait_for_problem(&server.endpoint(), "PasswordIgnored", true).await?;
    for step in Kind::PasswordIgnored.next_step().split('`').skip(1).step_by(2) {
        let password = if step.contains("user add") { "--new-user-password=word" } else { "" };
        run(&format!("{step} {password} --endpoints {}", server.endpoint()))?.ok()?;
    }
    wait_for_problem(&server.endpoint(), "PasswordIgnored", false).await
}
