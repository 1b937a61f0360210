//! How the secret that members share comes into a running cluster, is changed, and leaves it again. A member
//! that does not have it yet speaks as etcd does.

use anyhow::{Context as _, Result, ensure};
use tests::support::request;
use tests::{Cluster, Plan, System, wait_for};

const OLD: &str = "the-secret-of-last-year";
const NEW: &str = "the-secret-of-this-year";

/// The line that a member logs once it hears nobody else.
const CLOSED: &str = "all members share a secret";

/// Restarts one member after the other with this content of the file, and uses the cluster after each: a
/// write and the renewal of a lease at every member, since the leader gets renewals from the others.
async fn restart_all(cluster: &mut Cluster, secret: &str) -> Result<()> {
    std::fs::write(cluster.directory().join("secret"), format!("{secret}\r\n"))?;
    for index in cluster.indexes() {
        cluster.terminate(index).await?;
        cluster.restart(index).await?;
        let mut client = cluster.client(&[index]).await?;
        let lease = client.lease_grant(600, None).await?.id();
        for at in cluster.indexes() {
            let mut client = cluster.client(&[at]).await?;
            client.put(format!("{index}-{at}"), secret, None).await?;
            let (mut keeper, mut renewed) = client.lease_keep_alive(lease).await?;
            keeper.keep_alive().await?;
            let answer = renewed.message().await?.context("an answer")?;
            ensure!(
                answer.ttl() > 0,
                "member {at} renews no lease after {index} has restarted with {secret}"
            );
        }
    }
    Ok(())
}

/// Waits until all members hear nobody else, for the `times`th time.
async fn until_closed(cluster: &Cluster, times: usize) -> Result<()> {
    for index in cluster.indexes() {
        let told = || cluster.log(index).lines().filter(|line| line.contains(CLOSED)).count();
        wait_for("nobody else is heard", async || (told() >= times).then_some(())).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_is_added_rotated_and_removed_without_downtime() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let file = cluster.directory().join("secret");
    cluster.flags_mut().push(format!("--cluster-secret-file={}", file.display()));
    restart_all(&mut cluster, OLD).await?;
    until_closed(&cluster, 1).await?;
    let stranger = |cluster: &Cluster| {
        let port = cluster.peer_endpoint(0).rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        request(port.unwrap_or(0), "POST", "/members/join").map(|answer| answer.status)
    };
    ensure!(stranger(&cluster)? == 401);

    restart_all(&mut cluster, &format!("{NEW},{OLD}")).await?;
    restart_all(&mut cluster, NEW).await?;
    ensure!(stranger(&cluster)? == 401);
    let streams = |index| cluster.log(index).contains("the request's signature is invalid");
    ensure!(!cluster.indexes().any(streams), "a member was refused");

    restart_all(&mut cluster, &format!("{NEW},unsigned")).await?;
    cluster.flags_mut().pop();
    restart_all(&mut cluster, "").await?;
    ensure!(stranger(&cluster)? != 401, "the port is open again");
    // The next one is introduced like the first.
    cluster.flags_mut().push(format!("--cluster-secret-file={}", file.display()));
    restart_all(&mut cluster, NEW).await?;
    until_closed(&cluster, 2).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_requires_signatures_although_another_member_is_down() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("secret");
    std::fs::write(&file, OLD)?;
    let mut cluster =
        Cluster::start(Plan::of(3).flags(&[&format!("--cluster-secret-file={}", file.display())])).await?;
    until_closed(&cluster, 1).await?;
    let new = cluster.add(System::Cairn, true).await?;
    cluster.kill(2)?;
    let stranger = |cluster: &Cluster, index| {
        let port = cluster.peer_endpoint(index).rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        request(port?, "POST", "/raft").ok().map(|answer| answer.status)
    };
    cluster.start_member(new)?;
    let first = wait_for("the new member responds", async || stranger(&cluster, new)).await?;
    ensure!(first == 401, "its first response to a stranger is {first}");

    // A member that has lost the requirement, as with an old disk image, adopts it from the others.
    cluster.kill(1)?;
    let note = cluster.data_directory(1).join("member/secret-is-demanded");
    std::fs::remove_file(&note)?;
    cluster.start_member(1)?;
    wait_for("it stores the requirement", async || note.exists().then_some(())).await?;
    ensure!(stranger(&cluster, 1) == Some(401));
    Ok(())
}
