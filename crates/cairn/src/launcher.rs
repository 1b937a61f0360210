//! Implements [`server::Launcher`] for the real process, between the opening of its ports and the start of
//! its member.
//!
//! [`server::prepare`] decides which steps a start needs, such as finding the cluster, a repair or a restore.
//! This module does the steps that need the ports, the discovery settings or signal handlers.

use std::convert::Infallible;
use std::sync::mpsc::Sender;
use std::time::Duration;

use clock::Backoff;
use server::{ClusterState, StartError, Step, StepResult, Waiting};
use settings::config::{Config, url};
use settings::note::{Level, Note};

use crate::bootstrap::{self, Bootstrap, Found};
use crate::listeners::Ports;
use crate::offline::newest;
use crate::{logging, repair, systemd};

/// The delays before a step of the start is retried.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The longest pause between two checks while existing backups keep this machine from creating an empty
/// cluster. Each check looks for an operator's decision on how to start, and for other initial members that
/// already run.
const BACKUPS_INTERVAL: Duration = Duration::from_secs(5);

/// A process between the opening of its ports and the start of its member.
pub(crate) struct Launcher<'a> {
    config: &'a Config,
    /// `None` only while a step has borrowed the ports. A repair closes the client ports.
    ports: Option<Ports>,
    /// While this is set, systemd's start timeout is extended. It is set at the first step whose duration
    /// grows with the data.
    extension: Option<Sender<Infallible>>,
    backoff: Backoff,
}

impl<'a> Launcher<'a> {
    pub(crate) fn new(config: &'a Config, ports: Ports) -> Self {
        Launcher { config, ports: Some(ports), extension: None, backoff: BACKOFF }
    }

    pub(crate) fn take_ports(&mut self) -> Ports {
        self.ports.take().expect("the ports are open between two steps")
    }

    /// Responds on the peer ports while this process waits, since the other machines and liveness probes keep
    /// connecting.
    fn respond_to_probes(&self, member: &server::Config) -> Result<(), String> {
        let ports = server::Launcher::peer_listeners(self);
        let (join, ports) =
            bootstrap::join_settings(self.config, &member.duties.name, ports, member.peer_tls.clone())?;
        server::respond_to_probes(&join, ports).map(drop).map_err(|error| error.to_string())
    }

    /// Waits for the next delay of the backoff.
    async fn pause(&mut self) {
        tokio::time::sleep(self.backoff.next_delay()).await;
    }
}

impl server::Launcher for Launcher<'_> {
    fn search(&mut self, member: &mut server::Config) -> Result<StepResult, StartError> {
        let ports = self.take_ports();
        let found =
            bootstrap::find(self.config, &member.duties.name, &ports.listeners.peer, member.peer_tls.clone());
        self.ports = Some(ports);
        Ok(match found.map_err(StartError::Cluster)? {
            Found::Cluster(cluster) => adopt_cluster(self.config, cluster, member),
            Found::Moved(urls) => {
                tracing::warn!(
                    to = urls.join(","),
                    "the cluster has moved to other machines; this machine starts as a replica of the \
                     cluster"
                );
                StepResult::Moved(urls)
            }
        })
    }

    fn repair(&mut self, member: &mut server::Config) -> Result<StepResult, StartError> {
        // `rejoin` asks the cluster for the repair, and closes the ports. If the repair is granted, `granted`
        // has the members of the cluster, which this machine then joins without data.
        let granted = repair::rejoin(member, self.take_ports()).map_err(StartError::Cluster)?;
        self.ports = Some(Ports::open(self.config).map_err(StartError::Cluster)?);
        let Some(cluster) = granted else { return Ok(StepResult::RepairBlocked) };
        Ok(adopt_cluster(
            self.config,
            bootstrap::of_cluster(self.config, cluster).map_err(StartError::Cluster)?,
            member,
        ))
    }

    /// Tries once to restore the newest backup, and pauses after a failure. Returns `Some` only if there are
    /// no backups.
    fn restore(&mut self, member: &server::Config) -> Result<Option<StepResult>, StartError> {
        let attempt = async {
            self.respond_to_probes(member)?;
            match newest::restore(member.clone()).await {
                Ok(true) => {}
                Ok(false) => {
                    tracing::info!("there are no backups to restore");
                    return Ok(Some(StepResult::NoBackups));
                }
                Err(reason) => {
                    let hint = "fix the reported problem, or run `cairn restore` on this machine and choose \
                        the backup with --cluster, --timeline or --at";
                    tracing::warn!(reason, hint, "waiting to restore the newest backup");
                    self.pause().await;
                }
            }
            Ok::<_, String>(None)
        };
        // `bootstrap::wait` blocks on a future until it completes, or until SIGINT or SIGTERM cancels it.
        bootstrap::wait(attempt).flatten().map_err(StartError::Cluster)
    }

    fn await_cluster(&mut self, member: &server::Config) -> Result<(), StartError> {
        let reason = "no machine has the cluster's data, and --initial-cluster-state=existing forbids \
            creating an empty cluster. Mount the data disks or restore a backup; to create a new cluster, \
            remove that flag";
        tracing::warn!(reason, "waiting for the cluster");
        let pause = async {
            self.respond_to_probes(member)?;
            self.pause().await;
            Ok(())
        };
        bootstrap::wait(pause).flatten().map_err(StartError::Cluster)
    }

    fn await_backups(&mut self, member: &server::Config, what: &str, reason: &str) -> Result<(), StartError> {
        tracing::warn!(reason, "waiting for {what}");
        let pause = async {
            self.respond_to_probes(member)?;
            tokio::time::sleep(self.backoff.next_delay_within(BACKUPS_INTERVAL)).await;
            Ok(())
        };
        bootstrap::wait(pause).flatten().map_err(StartError::Cluster)
    }

    fn peer_listeners(&self) -> &[tls::Listener] {
        &self.ports.as_ref().expect("the ports are open between two steps").listeners.peer
    }

    fn wait(&mut self, step: Waiting<'_>) -> Result<(), StartError> {
        bootstrap::wait(step).map_err(StartError::Cluster)?
    }

    fn begin(&mut self, step: Step) {
        match step {
            Step::Resume => {
                bootstrap::warn_ignored_discovery(
                    self.config,
                    &self.config.member.wal_dir().to_string_lossy(),
                );
            }
            Step::Search
            | Step::SearchAsSuccessor
            | Step::AwaitCluster
            | Step::ReadBackups
            | Step::AwaitRestore
            | Step::AwaitBackups
            | Step::Bootstrap
            | Step::Join
            | Step::Follow
            | Step::Refuse(_) => {}
            // The duration of all other steps grows with the data.
            _ => _ = self.extension.get_or_insert_with(systemd::extend_start_timeout),
        }
    }
}

/// Copies the cluster that was found into the settings of a new member, and logs it.
fn adopt_cluster(config: &Config, cluster: Bootstrap, member: &mut server::Config) -> StepResult {
    let Bootstrap { members, state, initial_cluster, token, server_name } = cluster;
    let message = match state {
        // If backups are configured, or the flags name an existing cluster, the start may still restore a
        // backup or wait instead of creating a cluster. So the message does not announce a new cluster.
        ClusterState::New if member.backup.is_some() || config.member.cluster_state != state => {
            "found no cluster to join"
        }
        ClusterState::New => "beginning a new cluster",
        ClusterState::Existing => "joining an existing cluster",
    };
    logging::note(
        &Note::new(Level::Info, message)
            .text("name", &member.duties.name)
            .text("initial-cluster", &initial_cluster)
            .text("token", &token),
    );
    member.cluster_state = state;
    member.cluster_token = token;
    member.duties.initial_cluster =
        members.iter().map(|(name, urls)| (name.clone(), url::strings(urls))).collect();
    if let Some(urls) = member.duties.initial_cluster.get(&member.duties.name) {
        member.duties.peer_urls.clone_from(urls);
    }
    // With SRV discovery, the peers' certificates must contain this name instead of their own hosts.
    if let Some(name) = server_name {
        member.peer_tls = member.peer_tls.clone().expecting(name);
    }
    state.into()
}
