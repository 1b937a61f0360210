//! The runbooks for standbys, on machines that keep their flags.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use datadir::DataDir;
use tempfile::TempDir;
use tests::{Port, Server, wait_for};

use crate::join::{Waiting, has_the_data, machine_with, voters};

const SECRET: &str = "the-secret-of-both-regions";

/// The machines of `--join`, and the standby, which has their settings.
const NAMES: [&str; 3] = ["a", "b", "standby"];

struct Regions {
    directory: TempDir,
    ports: [Port; 3],
}

impl Regions {
    /// Returns once both members know the standby.
    async fn new() -> Result<(Regions, [Server; 3])> {
        let ports = [Port::reserve()?, Port::reserve()?, Port::reserve()?];
        let regions = Regions { directory: TempDir::new()?, ports };
        let (a, b) = tokio::try_join!(regions.start(0, None), regions.start(1, None))?;
        a.client().await?.put("k", "v", None).await?;
        let standby = regions.start(2, Some(0)).await?;
        let knows = |name| regions.directory.path().join(name).join("member/standbys").exists();
        wait_for("the standby has reported", async || (knows("a") && knows("b")).then_some(())).await?;
        Ok((regions, [a, b, standby]))
    }

    fn join(&self) -> String {
        format!("{},{}", self.ports[0].url(), self.ports[1].url())
    }

    async fn start(&self, at: usize, source: Option<usize>) -> Result<Server> {
        let source = source.map(|source| format!("--replica-of={}", self.ports[source].url()));
        let flags = Vec::from_iter(source.as_deref());
        machine_with(self.directory.path(), NAMES[at], &self.ports[at], &self.join(), &flags, SECRET).await
    }

    fn boot(&self, at: usize) -> Result<Waiting> {
        Waiting::start(
            &self.directory.path().join(NAMES[at]),
            NAMES[at],
            &self.ports[at],
            &self.join(),
            SECRET,
        )
    }

    async fn start_empty(&self, at: usize, source: Option<usize>) -> Result<Server> {
        std::fs::remove_dir_all(self.directory.path().join(NAMES[at]))?;
        self.start(at, source).await
    }
}

fn promote(server: &Server, flags: &[&str]) -> Result<()> {
    let mut command = Command::new(tests::binary());
    let done =
        command.args(["replica", "promote", "--endpoints", &server.endpoint()]).args(flags).output()?;
    ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    Ok(())
}

/// Waits until a write at `member` can be read at `replica`.
async fn follows(replica: &Server, member: &Server, key: &str) -> Result<()> {
    wait_for("a write", async || member.client().await.ok()?.put(key, "", None).await.ok()).await?;
    let read =
        async || replica.client().await.ok()?.get(key, None).await.ok().filter(|read| read.count() == 1);
    wait_for("it follows", read).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_region_fails_over_and_regains_its_voters_after_a_move() -> Result<()> {
    let (regions, [a, b, standby]) = Regions::new().await?;
    drop((a, b));
    promote(&standby, &["--failover"])?;
    let first = regions.boot(0)?;
    first.says("To use this cluster instead, start its other members")?;
    let second = regions.boot(1)?;
    second.says("refusing reads, writes and watches")?;
    drop((first, second));

    let (a, b) = tokio::try_join!(regions.start_empty(0, Some(2)), regions.start_empty(1, Some(2)))?;
    // As after an upgrade from 0.2.0, whose replicas did not note what they first followed.
    drop(b);
    let dir = DataDir::new(&regions.directory.path().join("b"), None);
    dir.update(|state| state.role.replica.as_mut().map(|record| record.first_incarnation = None))?
        .context("it is a replica")?;
    let b = regions.start(1, Some(2)).await?;
    promote(&a, &["--planned"])?;
    let before = voters(&mut a.client().await?, &["a", "b"]).await?;
    follows(&standby, &b, "back").await?;
    // Its flags still name the standby.
    drop(b);
    let b = regions.start(1, Some(2)).await?;
    ensure!(voters(&mut b.client().await?, &["a", "b"]).await? == before);
    has_the_data(&b).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_for_a_drill_and_a_missing_standby_block_no_start() -> Result<()> {
    let (regions, [a, b, standby]) = Regions::new().await?;
    promote(&standby, &["--force"])?;
    drop((a, b));
    let members = tokio::try_join!(regions.start(0, None), regions.start(1, None))?;
    drop((members, standby));
    let (a, b) = tokio::try_join!(regions.start(0, None), regions.start(1, None))?;
    follows(&a, &b, "again").await
}

#[tokio::test(flavor = "multi_thread")]
async fn old_members_that_are_emptied_after_a_move_follow_the_cluster() -> Result<()> {
    let (regions, [a, b, standby]) = Regions::new().await?;
    promote(&standby, &["--planned"])?;
    follows(&b, &standby, "moved").await?;
    drop(a);
    let a = regions.start_empty(0, None).await?;
    drop(b);
    let b = regions.start_empty(1, None).await?;
    follows(&a, &standby, "one").await?;
    follows(&b, &standby, "other").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_not_promoted_beside_its_restored_source() -> Result<()> {
    let (regions, [a, b, standby]) = Regions::new().await?;
    drop((a, b));
    std::fs::remove_dir_all(regions.directory.path().join("a"))?;
    crate::join::restore_on(regions.directory.path(), &["a"]).await?;
    let restored = regions.start(0, None).await?;
    let refusal = promote(&standby, &[]).unwrap_err().to_string();
    ensure!(refusal.contains("its cluster was restored"), "{refusal}");
    drop(restored);
    promote(&standby, &["--failover"])
}
