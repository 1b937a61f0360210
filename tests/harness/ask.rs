//! Connections to members, and queries of their state.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, ConnectOptions, StatusResponse};

use testkit::TIMEOUT;

use crate::support::{get, retry};
use crate::wait::wait_for_within;

/// Waits until HashKV is the same at all these endpoints, and returns the revision that was compared.
///
/// # Errors
/// If they differ, or do not answer in time.
pub async fn wait_for_same_data(endpoints: &[String]) -> Result<i64> {
    let mut clients = Vec::new();
    for endpoint in endpoints {
        clients.push((endpoint, connect(std::slice::from_ref(endpoint), TIMEOUT).await?));
    }
    let (_, first) = clients.first_mut().context("at least one endpoint")?;
    let head = retry("the revision is read", async || first.get("?", None).await).await?;
    let revision = head.header().context("a header")?.revision();
    let mut last = BTreeMap::new();
    // A member may first have to receive a snapshot, which is sent in the background.
    let same = wait_for_within(3 * TIMEOUT, "all members have the same data", async || {
        for (endpoint, client) in &mut clients {
            let hashed = client.hash_kv(revision).await;
            let told = hashed.map(|hashed| (hashed.hash(), hashed.compact_version()));
            last.insert(endpoint.clone(), told.map_err(|error| error.to_string()));
        }
        let told: Vec<(u32, i64)> = last.values().filter_map(|told| told.as_ref().ok().copied()).collect();
        let (hash, compacted) = *told.first()?;
        // Members that have compacted to the same revision and differ will never agree.
        let parted = told.iter().any(|&(other, at)| at == compacted && other != hash);
        let same = told.len() == clients.len() && told.iter().all(|other| *other == (hash, compacted));
        (parted || same).then_some(same)
    });
    let same = same.await.with_context(|| format!("at revision {revision}: {last:x?}"))?;
    ensure!(same, "members part ways at revision {revision}: {last:x?}");
    Ok(revision)
}

/// Waits until the metrics of the member at an endpoint report the problem of this name, or until they do
/// not.
///
/// # Errors
/// If that does not happen in time.
pub async fn wait_for_problem(endpoint: &str, name: &str, is_reported: bool) -> Result<()> {
    let port = endpoint.rsplit_once(':').context("a port")?.1.parse()?;
    retry(&format!("{name} is reported: {is_reported}"), async || {
        let page = get(port, "/metrics")?.body;
        let samples = page.lines().filter_map(|line| line.strip_prefix("cairn_problem{name=\""));
        let names = Vec::from_iter(samples.filter_map(|rest| rest.strip_suffix(" 1")?.split('"').next()));
        ensure!(names.contains(&name) == is_reported, "it reports {names:?}");
        Ok(())
    })
    .await
}

/// A client of some endpoints.
///
/// # Errors
/// If it cannot connect to the first.
pub async fn connect(endpoints: &[String], limit: Duration) -> Result<Client> {
    connect_as(None, endpoints, limit).await
}

/// As [`connect`], with this name and password if authentication is on.
///
/// # Errors
/// As [`connect`], or if the password is refused.
pub async fn connect_as(user: Option<(&str, &str)>, endpoints: &[String], limit: Duration) -> Result<Client> {
    let options = ConnectOptions::new().with_connect_timeout(limit).with_timeout(limit);
    if let Some((name, password)) = user {
        let known = options.clone().with_user(name, password);
        match Client::connect(endpoints, Some(known)).await {
            Err(error) if error.to_string().contains("authentication is not enabled") => {}
            connected => return Ok(connected?),
        }
    }
    Ok(Client::connect(endpoints, Some(options)).await?)
}

/// The status of the member at an endpoint, if it responds within ten seconds.
pub async fn status(endpoint: &str) -> Option<StatusResponse> {
    let limit = Duration::from_secs(10);
    let asked = async { connect(&[endpoint.to_owned()], limit).await.ok()?.status().await.ok() };
    tokio::time::timeout(limit, asked).await.ok().flatten()
}

/// The index of the leader among these endpoints, and its term, if all members agree on both.
pub async fn agreed_leader(endpoints: &[String]) -> Option<(usize, u64)> {
    let mut told = Vec::new();
    for endpoint in endpoints {
        let status = status(endpoint).await?;
        told.push((status.header()?.member_id(), status.leader(), status.raft_term()));
    }
    testkit::agreed_leader(&told).map(|at| (at, told[at].2))
}
