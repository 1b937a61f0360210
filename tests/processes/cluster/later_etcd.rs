//! Members of the latest etcd join clusters that Cairn leads.

use anyhow::Result;
use tests::support::retry;
use tests::{Cluster, Plan, System};

use crate::members::{fill, snapshots_received};
use crate::mixed::wait_for_same_members;

/// Members of etcd 3.6 and 3.7 refuse writes while they are more than 5000 entries behind.
const MORE_THAN_ETCD_MAY_LACK: usize = 5_200;

/// The log begins with requests of the v2 API, which members of 3.5 write and members of 3.7 cannot apply.
/// Nobody writes while the new member joins, so no entry follows its snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_later_etcd_joins_a_quiet_cluster_that_began_with_an_older_one() -> Result<()> {
    let mut cluster = Cluster::start(Plan { systems: vec![System::Etcd], ..Plan::of(0) }).await?;
    fill(&cluster, &[0], MORE_THAN_ETCD_MAY_LACK, 10).await?;
    // The second voter of a cluster asks the first about a downgrade before it starts. Without a quorum the
    // first cannot respond, so the start lasts for a request timeout, which grows with the election timeout.
    cluster.flags_mut().push("--election-timeout=1000".to_owned());
    let heir = cluster.add(System::Cairn, false).await?;
    cluster.start_member(heir)?;
    cluster.ready().await?;
    cluster.make_leader(heir).await?;
    cluster.remove(0).await?;
    cluster.ended(0).await?;

    let joining = cluster.add(System::LaterEtcd, false).await?;
    cluster.start_member(joining)?;
    cluster.leader_of(&[heir, joining]).await?;
    let mut client = cluster.client(&[joining]).await?;
    retry("the new member accepts a write", async || client.put("through", "the new member", None).await)
        .await?;
    assert!(snapshots_received(&cluster, joining)? > 0, "{}", cluster.log_tails());
    assert!(!cluster.log(joining).contains("legacy v2"), "{}", cluster.log_tails());
    wait_for_same_members(&cluster, &[heir, joining]).await?;
    cluster.wait_for_same_data(&[heir, joining]).await?;
    Ok(())
}
