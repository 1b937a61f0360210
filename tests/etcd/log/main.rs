//! After the same entry, a member of Cairn has the same members, users, roles, leases, alarms and keys as a
//! member of etcd.
//!
//! The conformance suite compares responses, so it never sees an entry that etcd logs and then refuses. This
//! one sends generated requests to one cluster of both servers, and compares the whole state of its members
//! after each.
//!
//! `CAIRN_TEST_HISTORIES` names the histories by their releases of etcd, which `scripts/install/etcd` has
//! installed. `3.4.16+3.5.37` begins on the first and is upgraded to the second. `SEED` and `SEEDS` choose
//! the seeds of each, and `CAIRN_TEST_REQUESTS` their length.
#![allow(clippy::unwrap_used)]

mod generate;
mod history;
mod state;
mod wire;

use anyhow::{Context as _, Result};
use etcd_client::Permission;
use tests::Server;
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

/// Members that took over etcd's data keep its order of the permissions. So a grant may not depend on that
/// order, even without etcd.
#[tokio::test]
async fn a_grant_to_a_large_role_replaces_a_permission_at_any_position() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let mut client = tests::connect(&[server.endpoint()], tests::TIMEOUT).await?;
    client.role_add("large").await?;
    for end in 'c'..='o' {
        client.role_grant_permission("large", Permission::read("a").with_range_end(end.to_string())).await?;
    }
    for end in ["o", "c"] {
        let wider = Permission::read_write("a").with_range_end(end);
        client.role_grant_permission("large", wider.clone()).await?;
        let mut permissions = client.role_get("large").await?.permissions();
        permissions.retain(|one| one.range_end() == end.as_bytes());
        assert_eq!(permissions, [wider]);
    }
    Ok(())
}
