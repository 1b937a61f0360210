//! After the same entry, a member of Cairn has the same members, users, roles, leases, alarms and keys as a member of etcd.
//!
//! The conformance suite compares responses, so it never sees an entry that etcd logs and then refuses. This one sends generated
//! requests to one cluster of both servers, and compares the whole state of its members after each.
//!
//! `CAIRN_TEST_HISTORIES` names the histories by their releases of etcd, which `scripts/install/etcd` has installed. `3.4.16+3.5.37`
//! begins on the first and is upgraded to the second. `SEED` and `SEEDS` choose the seeds of each, and `CAIRN_TEST_REQUESTS` their length.
#![allow(clippy::unwrap_used)]

mod generate;
mod history;
mod state;
mod wire;

use anyhow::{Context as _, Result};
use tests::support::count;

use crate::history::{Etcd, History};

#[tokio::test]
#[ignore = "needs etcd"]
async fn members_have_the_state_of_etcd_after_the_same_entries() -> Result<()> {
    let histories = match std::env::var("CAIRN_TEST_HISTORIES") {
        Ok(named) => {
            Vec::from_iter(named.split_whitespace().map(|one| one.split('+').map(Etcd::installed).collect()))
        }
        Err(_) => [tests::cluster_etcd_directory(), tests::etcd_directory()]
            .map(|directory| Ok(vec![Etcd::at(directory.context("CAIRN_ETCD_BIN_DIR is not set")?)?]))
            .into(),
    };
    let histories: Vec<Vec<Etcd>> = histories.into_iter().collect::<Result<_>>()?;
    let requests = count("CAIRN_TEST_REQUESTS", 200);
    for seed in testkit::seeds::of(0..10) {
        for releases in &histories {
            let name = Vec::from_iter(releases.iter().map(ToString::to_string)).join("+");
            let figures = History::run(releases, seed, requests).await;
            println!(
                "{name}, seed {seed}: {}",
                figures.with_context(|| format!("CAIRN_TEST_HISTORIES={name} SEED={seed}"))?
            );
        }
    }
    Ok(())
}
