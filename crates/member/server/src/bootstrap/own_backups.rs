//! Reads the backups before a member founds a cluster.

use std::time::Duration;

use backup::{Member, on_thread};
use duties::joining::EmptyStart;
use duties::membership::ids::cluster_id;
use duties::start::Answer;
use tokio::time::timeout;

use super::StartError;
use super::first_start::founders;
use crate::config::Config;
use crate::duty_host::PeerClient;

/// The time limits for the list of clusters, and for their manifests in a bucket that has responded.
const LIMITS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(30));

/// Whether the founders in `config` have backups that no running member continues.
pub(crate) async fn check(config: &Config, start: &mut EmptyStart) -> Result<Answer, StartError> {
    let store = config.backup.as_ref().expect("only a member with backups takes this step").store();
    let founders =
        founders(&config.duties.initial_cluster, &config.cluster_token).map_err(StartError::Cluster)?;
    let cluster = cluster_id(&Vec::from_iter(founders.keys().copied()));
    let read = read(store, cluster, founders.values().map(Member::from).collect()).await;
    if let Err(error) = &read {
        tracing::warn!(error, "cannot check --backup-url for earlier backups of this cluster");
    }
    let others = founders.values().filter(|founder| founder.name != config.duties.name);
    let urls = Vec::from_iter(others.flat_map(|founder| founder.peer_urls.clone()));
    Ok(start.answer(read, cluster, &urls, &PeerClient::new(&config.peer_tls, &config.duties.secret)).await)
}

async fn read(store: backup::Store, cluster: u64, founders: Vec<Member>) -> Result<Option<String>, String> {
    let archives = within(LIMITS.0, async move || store.all().await).await?;
    within(LIMITS.1, async move || backup::own_backups(&archives, cluster, &founders).await).await
}

async fn within<T: Send + 'static>(
    limit: Duration,
    work: impl AsyncFnOnce() -> Result<T, backup::Error> + Send + 'static,
) -> Result<T, String> {
    let result =
        timeout(limit, on_thread(work)).await.map_err(|_| format!("no response within {limit:?}"))?;
    result.map_err(|error| error.to_string())
}
