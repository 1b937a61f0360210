//! The advice for a full quota, at each step of the way out.

use anyhow::{Result, ensure};
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::{AlarmRequest, AlarmType};
use api::problems::Kind;
use tests::support::retry;
use tests::{Cluster, Plan, wait_for_problem, wait_for_within};

use super::{ended, paste, raised, refuses_writes};

const FULL: &str = "database space exceeded";

/// A cluster whose quota is filled with versions of so many keys.
async fn full(plan: Plan, keys: usize) -> Result<Cluster> {
    let cluster = Cluster::start(plan.flags(&["--unsafe-no-fsync", "--quota-backend-bytes=8000000"])).await?;
    fill(&cluster, keys).await?;
    Ok(cluster)
}

async fn fill(cluster: &Cluster, keys: usize) -> Result<()> {
    let mut client = cluster.client(&[0]).await?;
    let mut written = 0;
    while client.put(format!("/big/{}", written % keys), vec![0; 120_000], None).await.is_ok() {
        written += 1;
        ensure!(written < 200, "the quota has no effect");
    }
    refuses_writes(cluster, 0, FULL).await
}

/// Runs the compaction that the advice prints, and then the command that resumes the writes.
async fn compact(cluster: &mut Cluster, effect: &str) -> Result<()> {
    let problem = raised(cluster, 0, Kind::QuotaReached, effect).await?;
    ensure!(problem.command.starts_with("cairn compact ") && problem.text.contains(&problem.command));
    ensure!(!problem.text.contains("elete"), "{problem:?}");
    assert_eq!(raised(cluster, 0, Kind::QuotaNearlyReached, effect).await?.command, problem.command);
    // `status` adds the flags of its own connection.
    let shown = paste(cluster, 0, "cairn status")?.out;
    let command = shown.split('`').find(|part| part.starts_with(&problem.command)).unwrap_or_default();
    ensure!(command.contains(&cluster.endpoint(0)), "{shown}");
    crate::commands::run(command)?.ok()?;
    let shown = paste(cluster, 0, "cairn status")?.out;
    ensure!(!shown.contains("delete keys"), "{shown}");
    resume(cluster).await
}

async fn resume(cluster: &mut Cluster) -> Result<()> {
    let problem = raised(cluster, 0, Kind::QuotaReached, "writes resume within a minute").await?;
    ensure!(!problem.text.contains("elete") && !problem.text.contains("raise"), "{problem:?}");
    // No member is down or runs etcd, so the advice has no conditions.
    ensure!(![" if ", "that member", "etcd"].iter().any(|words| problem.text.contains(words)), "{problem:?}");
    refuses_writes(cluster, 0, FULL).await?;
    paste(cluster, 0, &problem.command)?.ok()?;
    ended(cluster, Kind::QuotaReached).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_versions_are_compacted_by_the_printed_command() -> Result<()> {
    compact(&mut full(Plan::of(1), 1).await?, "MiB by removing all old versions").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_command_compacts_past_kept_history_and_tenant_floors() -> Result<()> {
    let flags = ["--unsafe-no-fsync", "--quota-backend-bytes=8000000", "--keep-history=1h"];
    let mut cluster = Cluster::start(Plan::of(1).flags(&flags)).await?;
    paste(&cluster, 0, "cairn tenant set shop --prefix /shop/ --quota 1MiB --user shop")?.ok()?;
    let is_kept =
        async || paste(&cluster, 0, "cairn status").ok().filter(|ran| !ran.out.contains("in effect"));
    tests::wait_for("history is kept", is_kept).await?;
    fill(&cluster, 1).await?;
    raised(&cluster, 0, Kind::TenantShortOfSpace, "tenant shop").await?;
    compact(&mut cluster, "as much kept history and tenant history as needed").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn current_keys_are_found_and_deleted_before_the_compaction() -> Result<()> {
    let mut cluster = full(Plan::of(1), 200).await?;
    let problem = raised(&cluster, 0, Kind::QuotaReached, "delete keys and compact").await?;
    ensure!(paste(&cluster, 0, &problem.command)?.ok()?.contains("/big/"));
    paste(&cluster, 0, "cairn del --prefix /big/")?.ok()?;
    compact(&mut cluster, "by removing all old versions").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_down_is_named_as_the_reason_why_writes_do_not_resume() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).quick_elections()).await?;
    let member_id = cluster.id(2);
    cluster.kill(2)?;
    let channel = tonic::transport::Channel::from_shared(cluster.endpoint(0))?.connect().await?;
    retry("the alarm is raised", async || {
        let action = AlarmAction::Activate.into();
        let alarm = AlarmType::Nospace.into();
        MaintenanceClient::new(channel.clone()).alarm(AlarmRequest { action, member_id, alarm }).await
    })
    .await?;
    let problem = raised(&cluster, 0, Kind::QuotaReached, "member m2 is down").await?;
    ensure!(!problem.text.contains("within a minute"), "{problem:?}");
    paste(&cluster, 0, &problem.command)?.ok()?;
    ended(&mut cluster, Kind::QuotaReached).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_without_a_member_is_reported_as_persistent() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(1)).await?;
    let channel = tonic::transport::Channel::from_shared(cluster.endpoint(0))?.connect().await?;
    let action = AlarmAction::Activate.into();
    let alarm = AlarmType::Nospace.into();
    MaintenanceClient::new(channel).alarm(AlarmRequest { action, member_id: 0, alarm }).await?;
    let problem = raised(&cluster, 0, Kind::QuotaReached, "It stays until").await?;
    paste(&cluster, 0, &problem.command)?.ok()?;
    ended(&mut cluster, Kind::QuotaReached).await
}

async fn restart_each(cluster: &mut Cluster, flag: &str) -> Result<()> {
    cluster.flags_mut().push(flag.to_owned());
    for index in cluster.indexes() {
        cluster.terminate(index).await?;
        cluster.restart(index).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advice_does_not_repeat_raising_an_already_raised_quota() -> Result<()> {
    let mut cluster = full(Plan::of(3), 200).await?;
    let problem = raised(&cluster, 0, Kind::QuotaReached, "raise --quota-backend-bytes").await?;
    ensure!(problem.text.contains("`cluster.env`, and run `cairn apply`"), "{problem:?}");
    restart_each(&mut cluster, "--quota-backend-bytes=16000000").await?;
    resume(&mut cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it waits for a minute"]
async fn the_alarm_ends_by_itself_after_the_quota_is_turned_off() -> Result<()> {
    let mut cluster = full(Plan::of(1), 200).await?;
    restart_each(&mut cluster, "--quota-backend-bytes=-1").await?;
    raised(&cluster, 0, Kind::QuotaReached, "writes resume within a minute").await?;
    let mut client = cluster.client(&[0]).await?;
    let minute = std::time::Duration::from_secs(60);
    wait_for_within(minute + tests::TIMEOUT, "writes resume", async || client.put("k", "", None).await.ok())
        .await?;
    wait_for_problem(&cluster.endpoint(0), "QuotaReached", false).await
}
