//! `--rejoin-token`: the data directories of removed members, as a StatefulSet keeps and reuses them.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use etcd_client::Client;
use tempfile::TempDir;
use tests::{Port, Server, wait_for};

use crate::join::{has_the_data, machine_with, voters};

/// The machines `a`, which creates the cluster alone, and `b`.
struct Machines {
    directory: TempDir,
    ports: [Port; 2],
}

impl Machines {
    fn new() -> Result<Machines> {
        Ok(Machines { directory: TempDir::new()?, ports: [Port::reserve()?, Port::reserve()?] })
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    async fn start_a(&self) -> Result<Server> {
        machine_with(self.path(), "a", &self.ports[0], &self.ports[0].url(), &["--cluster-size=1"], "").await
    }

    async fn start_b(&self, token: &str) -> Result<Server> {
        let join = self.ports.each_ref().map(Port::url).join(",");
        machine_with(self.path(), "b", &self.ports[1], &join, &[&format!("--rejoin-token={token}")], "").await
    }

    async fn b_stays_removed(&self, token: &str) -> Result<()> {
        let error = self.start_b(token).await.err().with_context(|| format!("b serves with {token:?}"))?;
        ensure!(format!("{error:#}").contains("permanently removed"), "{error:#}");
        Ok(())
    }

    /// The names in the data directory of `b`.
    fn files_of_b(&self) -> Result<Vec<String>> {
        let entries = std::fs::read_dir(self.path().join("b"))?;
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let mut names = names.collect::<Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }
}

async fn remove(client: &mut Client, id: u64) -> Result<()> {
    // The cluster refuses until its connections are stable.
    wait_for("the removal", async || client.member_remove(id).await.ok()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_joins_again_only_with_another_token() -> Result<()> {
    let machines = Machines::new()?;
    let a = machines.start_a().await?;
    let b = machines.start_b("first").await?;
    let mut client = a.client().await?;
    let removed = voters(&mut client, &["a", "b"]).await?[1];
    remove(&mut client, removed).await?;
    b.fails().await?;
    client.put("k", "v", None).await?;

    machines.b_stays_removed("first").await?;
    machines.b_stays_removed("").await?;
    let b = machines.start_b("second").await?;
    let successor = voters(&mut client, &["a", "b"]).await?[1];
    ensure!(successor != removed);
    has_the_data(&b).await?;
    ensure!(machines.files_of_b()? == ["member"], "{:?}", machines.files_of_b()?);

    // A new pod of a member remains that member, and the next removal holds for that pod.
    drop(b);
    let b = machines.start_b("third").await?;
    ensure!(voters(&mut client, &["a", "b"]).await?[1] == successor);
    remove(&mut client, successor).await?;
    b.fails().await?;
    machines.b_stays_removed("third").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_a_removed_member_stay_while_they_may_be_the_last_copy() -> Result<()> {
    let machines = Machines::new()?;
    let a = machines.start_a().await?;
    let b = machines.start_b("first").await?;
    let mut client = a.client().await?;
    let removed = voters(&mut client, &["a", "b"]).await?[1];
    remove(&mut client, removed).await?;
    b.fails().await?;

    drop(a);
    std::fs::remove_dir_all(machines.path().join("a"))?;
    machines.b_stays_removed("second").await?;
    ensure!(machines.files_of_b()? == ["member"]);

    // This cluster has the ID of the first one, and none of its data.
    let a = machines.start_a().await?;
    let _b = machines.start_b("second").await?;
    voters(&mut a.client().await?, &["a", "b"]).await?;
    ensure!(machines.path().join(format!("b/member-removed-{removed:x}/cairn.redb")).exists());
    Ok(())
}
