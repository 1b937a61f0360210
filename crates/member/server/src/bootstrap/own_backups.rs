//! Checks `--backup-url` before a member creates a cluster. If backups of a cluster with the same initial
//! members exist, the disks were probably lost, and an empty start would hide that.

use std::pin::Pin;
use std::time::Duration;

use backup::{Member, on_thread};
use controllers::joining::check_backups;
use controllers::membership::ids::cluster_id;
use controllers::start::StepResult;
use tokio::time::timeout;

use super::StartError;
use super::first_start::initial_members;
use crate::config::Config;
use crate::controller_host::PeerClient;

/// How long one check waits for the backups. After that wait, the other initial members are queried, since
/// they may already run the cluster.
const READ_WAIT: Duration = Duration::from_secs(5);

/// A running read of the backups. Its result describes the cluster's earlier backups, or is None without any.
type Read = Pin<Box<dyn Future<Output = Result<Option<String>, backup::Error>> + Send>>;

/// The checks of one start. A read of a slow location continues from one check to the next.
#[derive(Default)]
pub(crate) struct OwnBackups {
    /// The unfinished read, and the ID of the cluster that it is for.
    read: Option<(u64, Read)>,
}

impl OwnBackups {
    /// Decides whether this member may create the cluster of the initial members in `config`. It may not if
    /// that cluster has backups, or if they cannot be read and `--ignore-unreadable-backups` is not set. The
    /// exception is a member that starts late, when the other initial members already run the cluster.
    pub(crate) async fn check(&mut self, config: &Config) -> Result<StepResult, StartError> {
        let initial_members = initial_members(&config.duties.initial_cluster, &config.cluster_token)
            .map_err(|error| StartError::Cluster(error.to_string()))?;
        let cluster = cluster_id(&Vec::from_iter(initial_members.keys().copied()));
        let mut read = self.read(config, cluster, initial_members.values().map(Member::from).collect()).await;
        if let Err(error) = &read
            && config.ignore_unreadable_backups
        {
            tracing::warn!(
                error = error.to_string(),
                "cannot check --backup-url for earlier backups of this cluster"
            );
            read = Ok(None);
        }
        let others = initial_members.values().filter(|initial| initial.name != config.duties.name);
        let urls = Vec::from_iter(others.flat_map(|initial| initial.peer_urls.clone()));
        let network = PeerClient::of(config);
        Ok(check_backups(read, cluster, &urls, &network).await)
    }

    /// Continues or starts the read of the backups of `cluster`, and waits for at most [`READ_WAIT`].
    async fn read(
        &mut self,
        config: &Config,
        cluster: u64,
        initial_members: Vec<Member>,
    ) -> Result<Option<String>, backup::Error> {
        let store = config.backup.as_ref().expect("only a member with backups takes this step").store();
        let mut read = match self.read.take() {
            Some((of, unfinished)) if of == cluster => unfinished,
            _ => Box::pin(on_thread(async move || {
                backup::own_backups(&store, cluster, &initial_members).await
            })),
        };
        match timeout(READ_WAIT, &mut read).await {
            Ok(result) => result,
            Err(_) => {
                self.read = Some((cluster, read));
                Err(backup::Error::local("it has not responded yet"))
            }
        }
    }
}
