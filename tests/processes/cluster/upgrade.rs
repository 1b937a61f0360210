//! A rolling upgrade from the last release, and the way back.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use tests::{Cluster, Plan, System};

use crate::load::Load;

/// The writes that have to be acknowledged after each restart.
const WRITES: u64 = 50;

/// Every mix of the two releases runs under load, with each member stopped once cleanly and killed once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it needs the last release in CAIRN_RELEASED_BIN"]
async fn members_are_upgraded_and_downgraded_one_at_a_time_under_load() -> Result<()> {
    let released =
        PathBuf::from(std::env::var_os("CAIRN_RELEASED_BIN").context("CAIRN_RELEASED_BIN is not set")?);
    let mut cluster = Cluster::prepare(Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) })?;
    for index in cluster.indexes() {
        cluster.set_binary(index, Some(released.clone()));
        cluster.start_member(index)?;
    }
    cluster.ready().await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    load.progress(WRITES).await?;
    for (binary, kills) in [(None, false), (Some(released), true), (None, true)] {
        for index in cluster.indexes() {
            match kills {
                true => cluster.kill(index)?,
                false => cluster.terminate(index).await?,
            }
            cluster.set_binary(index, binary.clone());
            cluster.restart(index).await?;
            load.progress(WRITES).await.with_context(|| cluster.log_tails())?;
        }
    }
    load.finish(&cluster, &[0, 1, 2]).await.map(drop)
}
