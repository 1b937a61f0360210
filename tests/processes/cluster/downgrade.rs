//! Downgrades that an operator requests at any member.

use anyhow::{Context as _, Result};
use api::etcdserverpb::downgrade_request::DowngradeAction::{self, Cancel, Enable, Validate};
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::{DowngradeRequest, StatusRequest};
use tests::support::get;
use tests::{Cluster, Plan, System, wait_for};
use tonic::transport::Channel;
use tonic::{Code, Status};

const NOW: &str = "3.7.0";
const BEFORE: &str = "3.6.0";

async fn maintenance(cluster: &Cluster, index: usize) -> Result<MaintenanceClient<Channel>> {
    let channel = Channel::from_shared(cluster.endpoint(index))?.connect().await?;
    Ok(MaintenanceClient::new(channel))
}

/// A member's answer: the cluster version, or the code and text of the error.
async fn ask(
    cluster: &Cluster,
    index: usize,
    action: DowngradeAction,
    version: &str,
) -> Result<Result<String, (Code, String)>> {
    let mut member = maintenance(cluster, index).await?;
    let request = DowngradeRequest { action: action.into(), version: version.to_owned() };
    let refusal = |status: Status| (status.code(), status.message().to_owned());
    Ok(member.downgrade(request).await.map(|answer| answer.into_inner().version).map_err(refusal))
}

/// The answer of a member at `/version`.
fn versions(endpoint: &str) -> Result<String> {
    let (_, port) = endpoint.rsplit_once(':').context("a port")?;
    Ok(get(port.parse()?, "/version")?.body)
}

/// Waits until every member has this cluster version and storage version, and reports whether a downgrade is
/// under way.
async fn speaks(cluster: &Cluster, version: &str, under_way: bool) -> Result<()> {
    let mut told = Vec::new();
    let same = wait_for("all members speak the version", async || {
        told.clear();
        for index in cluster.indexes() {
            let mut member = maintenance(cluster, index).await.ok()?;
            let status = member.status(StatusRequest::default()).await.ok()?.into_inner();
            let downgrade = status.downgrade_info.unwrap_or_default();
            let spoken = versions(&cluster.endpoint(index)).ok()?;
            told.push((status.version, status.storage_version, downgrade, spoken));
        }
        let speaks = format!(r#""etcdcluster":"{version}""#);
        let all = told.iter().all(|(own, stored, downgrade, spoken)| {
            let target = downgrade.target_version.as_str();
            let known = downgrade.enabled == under_way && (!under_way || target == version);
            own.starts_with("3.7.") && stored == version && known && spoken.contains(&speaks)
        });
        all.then_some(())
    });
    same.await.with_context(|| format!("{version}: {told:#?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_downgrade_is_validated_enabled_and_cancelled_at_any_member() -> Result<()> {
    let mut cluster = Cluster::start(Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) }).await?;
    speaks(&cluster, NOW, false).await?;
    let leader = cluster.leader().await?;
    let others = cluster.others(leader);
    let is = |version: &str| Ok(version.to_owned());
    let refused = |code, text: &str| Err((code, text.to_owned()));
    for index in cluster.indexes() {
        assert_eq!(ask(&cluster, index, Cancel, "").await?, is("3.7"), "there is nothing to cancel");
        let target = refused(Code::InvalidArgument, "etcdserver: invalid downgrade target version");
        assert_eq!(ask(&cluster, index, Validate, "3.5.0").await?, target);
        assert_eq!(ask(&cluster, index, Enable, NOW).await?, target);
        let format = refused(Code::InvalidArgument, "etcdserver: wrong downgrade target version format");
        assert_eq!(ask(&cluster, index, Enable, "old").await?, format);
        assert_eq!(ask(&cluster, index, Validate, BEFORE).await?, is("3.7"));
    }
    // The validation has changed nothing.
    speaks(&cluster, NOW, false).await?;

    assert_eq!(ask(&cluster, others[0], Enable, BEFORE).await?, is("3.7"));
    let again = refused(Code::FailedPrecondition, "etcdserver: cluster has a downgrade job in progress");
    let told = ask(&cluster, others[1], Enable, BEFORE).await?;
    // The leader may have lowered the version already.
    let done = refused(Code::InvalidArgument, "etcdserver: invalid downgrade target version");
    assert!(told == again || told == done, "{told:?}");
    speaks(&cluster, BEFORE, true).await?;
    // The next leader continues the downgrade, and so does a restarted member.
    cluster.kill(leader)?;
    cluster.leader_of(&others).await?;
    cluster.client(&others).await?.put("k", "v", None).await?;
    cluster.restart(leader).await?;
    speaks(&cluster, BEFORE, true).await?;

    assert_eq!(ask(&cluster, leader, Cancel, "").await?, is("3.6"));
    speaks(&cluster, NOW, false).await?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_downgrade_command_has_its_own_effect() -> Result<()> {
    let cluster = Cluster::start(Plan { systems: vec![System::Cairn], ..Plan::of(0) }).await?;
    speaks(&cluster, NOW, false).await?;
    let flags = format!("--command-timeout 1m --dial-timeout 1m --endpoints {}", cluster.endpoint(0));
    for (command, version) in [("validate 3.6", NOW), ("enable 3.6", BEFORE), ("cancel", NOW)] {
        crate::commands::run(&format!("cairn ctl downgrade {command} {flags}"))?.ok()?;
        speaks(&cluster, version, version == BEFORE).await?;
    }
    Ok(())
}
